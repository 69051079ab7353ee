//! Tests that distlock reports mistakes in an application that would otherwise go unnoticed.

use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, Released, Renewed, Store, StoreError,
};
use distlock::{Backoff, LockError, LockManager, distributed_lock};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::{Layer, Registry};

use crate::calls::{Failure, keep_callsites_enabled};
use harness::process::{Child, emit};
use harness::server::Server;

/// Captures the level and text of each event that is logged on one test's thread.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<(Level, String)>>>);

impl<S: Subscriber> Layer<S> for Log {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(
            &mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
                write!(text, "{field}={value:?} ").unwrap();
            },
        );
        self.0
            .lock()
            .unwrap()
            .push((*event.metadata().level(), text));
    }
}

impl Log {
    fn begin() -> (Log, tracing::subscriber::DefaultGuard) {
        keep_callsites_enabled();
        let log = Log::default();
        let listening = tracing::subscriber::set_default(Registry::default().with(log.clone()));
        (log, listening)
    }

    /// Clears the log, and returns the messages that were logged at this level.
    fn take(&self, level: Level) -> Vec<String> {
        let told = std::mem::take(&mut *self.0.lock().unwrap());
        told.into_iter()
            .filter(|(at, _)| *at == level)
            .map(|(_, text)| text)
            .collect()
    }
}

#[distributed_lock(key = "mail:<id>", or_else = |_| false)]
async fn send_mail(id: &str) -> bool {
    true
}

#[distributed_lock(key = "letter:<id>", or_else = |_| false)]
async fn send_letter(id: &str) -> bool {
    true
}

#[tokio::test]
async fn calls_that_fail_because_the_manager_is_missing_or_shut_down_log_the_reason_once() {
    let (log, _listening) = Log::begin();
    assert!(
        !send_mail("1").await && !send_mail("2").await,
        "there is no manager"
    );
    let errors = log.take(Level::ERROR);
    assert!(
        matches!(errors.as_slice(), [one] if one.contains("send_mail") && one.contains("manager")),
        "{errors:?}"
    );

    let locks = LockManager::in_memory();
    assert!(locks.scope(send_mail("1")).await);
    locks.shutdown(Duration::ZERO).await;
    assert!(!locks.scope(send_mail("1")).await && !locks.scope(send_mail("2")).await);
    assert_eq!(locks.lock("k").lead(|_| async {}).await.unwrap(), None);
    let told = std::mem::take(&mut *log.0.lock().unwrap());
    let told: Vec<_> = told
        .iter()
        .filter(|(level, _)| *level <= Level::INFO)
        .collect();
    assert!(
        matches!(told.as_slice(), [(Level::INFO, one)] if one.contains("shutting down")),
        "{told:?}"
    );
}

#[tokio::test]
async fn every_call_whose_argument_produces_an_invalid_key_logs_a_warning() {
    let (log, _listening) = Log::begin();
    let locks = LockManager::in_memory();
    assert!(!locks.scope(send_letter("")).await && !locks.scope(send_letter(" ")).await);
    let warnings = log.take(Level::WARN);
    assert!(
        warnings.len() == 2 && warnings[0].contains("`<id>` is empty or blank"),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn a_memory_url_logs_a_warning_but_the_in_memory_constructor_does_not() {
    let (log, _listening) = Log::begin();
    LockManager::in_memory();
    assert_eq!(log.take(Level::WARN), Vec::<String>::new());
    LockManager::connect("memory://").await.unwrap();
    let warnings = log.take(Level::WARN);
    assert!(
        matches!(warnings.as_slice(), [one] if one.contains("aren't shared with other processes")),
        "{warnings:?}"
    );
}

/// The check runs in a child process, because this error is logged only once per process.
#[tokio::test]
async fn awaiting_a_finished_call_again_logs_an_error() {
    let child = Child::spawn("misuse: await twice", &[]).await;
    child.event("done").await;
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn await_twice(_: &[&str]) {
    let (log, _listening) = Log::begin();
    let locks = LockManager::in_memory();
    let mut call = Box::pin(locks.lock("k").run(async { Ok::<_, Failure>(()) }));
    call.as_mut().await.unwrap();
    let again =
        std::future::poll_fn(|cx| std::task::Poll::Ready(call.as_mut().poll(cx).is_pending()))
            .await;
    let errors = log.take(Level::ERROR);
    assert!(
        again && errors.len() == 1 && errors[0].contains("awaited again"),
        "{errors:?}"
    );
    emit("done", "");
}

#[tokio::test]
async fn keys_are_hidden_from_the_log_when_keys_in_events_is_off() {
    let (log, _listening) = Log::begin();
    let locks = LockManager::builder()
        .url("memory://")
        .keys_in_events(false)
        .build()
        .await
        .unwrap();
    let held = locks
        .lock("subscriber:bob@example.org")
        .acquire()
        .await
        .unwrap();
    locks
        .lock("subscriber:bob@example.org")
        .acquire()
        .await
        .unwrap_err();
    held.release().await.unwrap();
    let told = std::mem::take(&mut *log.0.lock().unwrap());
    assert!(
        told.iter()
            .any(|(_, text)| text.contains("refused") && text.contains("key=\"#")),
        "{told:?}"
    );
    assert!(
        !told.iter().any(|(_, text)| text.contains("bob")),
        "{told:?}"
    );
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn a_hidden_key_does_not_leak_into_the_log_through_a_server_error() {
    let (log, _listening) = Log::begin();
    let server = Server::start().await;
    let locks = crate::fixture::builder(server.url())
        .keys_in_events(false)
        .build()
        .await
        .unwrap();
    server
        .set("lock:{subscriber:bob@example.org}:fence", "no number")
        .await;
    locks
        .lock("subscriber:bob@example.org")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap_err();
    let told = std::mem::take(&mut *log.0.lock().unwrap());
    assert!(
        told.iter()
            .any(|(_, text)| text.contains("holds no fencing token")),
        "{told:?}"
    );
    assert!(
        !told.iter().any(|(_, text)| text.contains("bob")),
        "{told:?}"
    );
}

/// A store that fails every acquisition with an error that quotes the key verbatim.
#[derive(Debug)]
struct QuotesKeys;

impl Store for QuotesKeys {
    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move { Err(StoreError::permanent(format!("no row `{}`", locks[0].key))) })
    }

    fn renew<'a>(&'a self, _: &'a [Lock<'a>], _: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(async {})
    }

    fn release<'a>(&'a self, _: &'a [Lock<'a>], _: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async {})
    }
}

#[tokio::test]
async fn an_escaped_key_does_not_leak_into_the_log_through_a_store_error() {
    let (log, _listening) = Log::begin();
    let builder = LockManager::builder().store(QuotesKeys);
    let locks = builder.keys_in_events(false).build().await.unwrap();
    locks.lock("name:bob%20smith").acquire().await.unwrap_err();

    let told = std::mem::take(&mut *log.0.lock().unwrap());
    let mentions = |word| told.iter().any(|(_, text)| text.contains(word));
    assert!(mentions("no row") && !mentions("bob"), "{told:?}");
}

/// Keys are built from user input, so they must not be able to forge log lines or flood the log.
#[tokio::test]
async fn an_error_message_is_a_single_bounded_line_for_any_key() {
    let locks = LockManager::in_memory();
    let key = "a\nERROR forged";
    let nested = locks.lock(key).run(async {
        let refused = locks
            .lock(key)
            .reentrant(false)
            .run(async { Ok::<_, LockError>(()) })
            .await;
        Ok::<_, LockError>(refused.unwrap_err().to_string())
    });
    let text = nested.await.unwrap();
    assert!(
        text.contains("a\\nERROR forged") && !text.contains('\n'),
        "{text}"
    );

    for long in ["\u{7}".repeat(2_000_000), "x".repeat(2_000_000)] {
        let error = locks.scope(send(&long, "")).await.unwrap_err();
        assert!(
            error.is_invalid_key() && error.to_string().len() < 2_000,
            "{} bytes",
            error.to_string().len()
        );
    }
}

#[distributed_lock(key = "<long>/<blank>")]
async fn send(long: &str, blank: &str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "which-manager")]
async fn locked() -> Result<(), Failure> {
    emit("ran", "");
    Ok(())
}

/// Runs as a child process: makes calls before and after installing a manager, and checks that a
/// second installation is rejected.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn install_twice(_arguments: &[&str]) {
    match locked().await {
        Err(Failure::Lock(error @ LockError::NotInstalled)) => emit("not-installed", error),
        other => panic!("{other:?}"),
    }
    let first = LockManager::in_memory();
    first.install().unwrap();
    match LockManager::in_memory().install() {
        Err(error @ LockError::AlreadyInstalled) => emit("already-installed", error),
        other => panic!("{other:?}"),
    }
    let _held = first.lock("which-manager").acquire().await.unwrap();
    assert!(
        matches!(locked().await, Err(Failure::Lock(LockError::Busy { .. }))),
        "the first one does not stay"
    );
    LockManager::in_memory().scope(locked()).await.unwrap();
    emit("done", "");
}

/// The check runs in a child process, because the installed manager is global.
#[tokio::test]
async fn nothing_runs_without_a_manager_and_a_second_install_is_rejected() {
    let child = Child::spawn("misuse: install twice", &[""]).await;
    let text = child.event("not-installed").await;
    assert!(
        text.contains(".install()") && text.contains(".scope("),
        "how to mend it? {text}"
    );
    child.event("already-installed").await;
    child.event("done").await;
    let ran = child.output().matches("@ran").count();
    assert_eq!(
        ran, 1,
        "of three calls, the body runs in the one that gets its lock"
    );
}

#[tokio::test]
async fn setting_a_prefix_on_a_custom_store_warns_that_it_has_no_effect() {
    crate::events::capture_logs();
    LockManager::builder()
        .store(distlock::MemoryStore::new())
        .prefix("shop:")
        .build()
        .await
        .unwrap();
    assert_ne!(
        crate::events::logs_containing(Level::WARN, "`prefix` has no effect on a custom store"),
        [""; 0]
    );
}

#[test]
fn an_invalid_backoff_is_rejected() {
    let millis = Duration::from_millis;
    let wrong =
        [(0, 100), (100, 10), (1_000, 10)].map(|(first, longest)| (millis(first), millis(longest)));
    for (first, longest) in wrong
        .into_iter()
        .chain([(millis(1), Duration::MAX), (Duration::MAX, Duration::MAX)])
    {
        let error = Backoff::new(first, longest).expect_err("accepted");
        assert!(
            matches!(
                error,
                LockError::InvalidOption {
                    option: "backoff",
                    ..
                }
            ),
            "{error:?}"
        );
    }
    assert!(Backoff::new(millis(1), millis(1)).is_ok());
}
