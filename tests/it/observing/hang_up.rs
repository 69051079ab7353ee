//! Tests that events go to the right logger after a client disconnects. This covers both the events
//! of the client's request and the events of the rest of the program.

use distlock::http::FinishLayer;
use distlock::{LockError, LockManager, once};
use harness::eventually::eventually;
use harness::process::Child;
use rstest::rstest;
use tower::{Layer, ServiceExt, service_fn};
use tracing::dispatcher::{set_default, set_global_default};
use tracing::{Dispatch, info};
use tracing_bunyan_formatter::{BunyanFormattingLayer, JsonStorageLayer};
use tracing_subscriber::layer::SubscriberExt;

use crate::calls::{Body, keep_callsites_enabled};
use crate::fixture::LONG;

const OF_REQUEST: &str = "the card is charged";
const OF_PROGRAM: &str = "the program goes on";
const OF_INTERRUPTION: &str = "the Tokio runtime shut down";
const END: &str = "the end of the log";

#[once(key = "order", global, skip(body), idempotent = "24h")]
async fn pay(body: &Body) -> Result<(), LockError> {
    body.clone().future(Ok::<_, LockError>(())).await?;
    info!("{OF_REQUEST}");
    Ok(())
}

/// Runs as a child process in which a client disconnects during its payment. The first argument
/// names the logger. The second says whether the `payment` or the `runtime` finishes first.
pub(crate) fn serve(arguments: &[&str]) {
    let scoped = set_up(arguments[0]);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();

    runtime.block_on(async {
        let (locks, body) = (LockManager::in_memory(), Body::default());
        let handler = service_fn(|body: Body| async move { pay(&body).await });
        let request = FinishLayer::new().layer(handler).oneshot(body.clone());

        let scope = scoped.as_ref().map(set_default);
        body.drop_midway(locks.scope(request)).await;
        drop(scope);

        if arguments[1] == "payment" {
            body.finish();
            locks.shutdown(LONG).await;
        }
    });
    drop(runtime);

    info!("{OF_PROGRAM}");
    // Print an end marker to the same stream as the log. Once the test sees the marker, it has read
    // the whole log.
    eprintln!("{END}");
}

/// Installs the global logger. Returns the subscriber that applies only to the request, if any.
fn set_up(logger: &str) -> Option<Dispatch> {
    let subscriber = || {
        let bunyan = BunyanFormattingLayer::new("shop".to_owned(), std::io::stderr);
        Dispatch::new(
            tracing_subscriber::registry()
                .with(JsonStorageLayer)
                .with(bunyan),
        )
    };

    match logger {
        "env_logger" => {
            env_logger::builder().parse_filters("info").init();
            None
        }
        "global" => {
            set_global_default(subscriber()).unwrap();
            None
        }
        "scoped" => {
            keep_callsites_enabled();
            Some(subscriber())
        }
        "global, and a muted request" => {
            keep_callsites_enabled();
            set_global_default(subscriber()).unwrap();
            Some(Dispatch::none())
        }
        _ => panic!("no logger `{logger}`"),
    }
}

#[rstest]
#[case("env_logger", "payment", &[OF_REQUEST, OF_PROGRAM])]
#[case("env_logger", "runtime", &[OF_INTERRUPTION, OF_PROGRAM])]
#[case("global", "payment", &[OF_REQUEST, OF_PROGRAM])]
#[case("global", "runtime", &[OF_INTERRUPTION, OF_PROGRAM])]
#[case("scoped", "payment", &[OF_REQUEST])]
#[case("scoped", "runtime", &[OF_INTERRUPTION])]
#[case("global, and a muted request", "payment", &[OF_PROGRAM])]
#[tokio::test]
async fn events_still_go_to_the_right_logger_after_a_disconnect(
    #[case] logger: &str,
    #[case] ends_first: &str,
    #[case] expected: &[&str],
) {
    let child = Child::spawn("observing: hang up", &[logger, ends_first]).await;
    assert!(child.wait().await.status.success(), "{}", child.output());
    eventually(END, async || child.output().contains(END)).await;

    let output = child.output();
    let mut logged = vec![OF_REQUEST, OF_INTERRUPTION, OF_PROGRAM];
    logged.retain(|text| output.contains(text));
    assert_eq!(logged, expected, "{output}");
}
