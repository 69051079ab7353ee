//! Tests that work doesn't start if a missing permission would prevent the call from renewing its
//! lock, releasing it or saving its result.

use futures_util::{StreamExt, stream};

use super::*;

tests![work_does_not_start_if_a_required_permission_is_missing(
    Servers, Clock
)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Waiting,
    Idempotent,
    AtMostOnce,
}

async fn work_does_not_start_if_a_required_permission_is_missing(cx: &Context) {
    let mut kinds = vec![Kind::Plain, Kind::Waiting];
    if cx.has(Capability::Results) {
        kinds.extend([Kind::Idempotent, Kind::AtMostOnce]);
    }
    let (kinds, urls) = (&kinds, cx.servers().restrict(&cx.namespace).await);
    let count_calls = async |(number, (right, url)): (usize, &(String, String))| {
        // Testing a lazily connected lock manager is enough, because it runs the same permission
        // checks as one that connects up front.
        let locks = cx.builder_at(url).build_lazy().unwrap();
        let calls = kinds.iter().map(|kind| {
            let (locks, key) = (&locks, format!("k{number}-{kind:?}"));
            let request = move || locks.lock(&key).ttl(SHORT_TTL);
            works_or_never_starts(request, *kind, right)
        });
        let outcomes = join_all(calls).await;
        locks.shutdown(SHORT_TTL).await;
        outcomes.into_iter().filter(|works| *works).count()
    };
    let counts = stream::iter(urls.iter().enumerate()).map(count_calls);
    let counts: Vec<_> = counts.buffered(10).collect().await;
    cx.servers().unrestrict().await;
    assert!(
        counts[0] == kinds.len() && counts.contains(&0),
        "{counts:?}"
    );
}

/// Makes a call and returns whether its function started. If the function started, also checks that
/// the lock was renewed and released, and that any idempotent result was saved.
async fn works_or_never_starts(request: impl Fn() -> LockRequest, kind: Kind, right: &str) -> bool {
    let body = Body::default();
    let call = |work: Work<'static>| match kind {
        Kind::Plain => request().run(work).boxed(),
        Kind::Waiting => request().wait(SHORT_TTL).run(work).boxed(),
        Kind::Idempotent => pay(request(), work),
        Kind::AtMostOnce => request()
            .idempotent(TTL)
            .name("work")
            .at_most_once()
            .run(work)
            .boxed(),
    };
    let mut first = call(body.returns(1));
    tokio::select! {
        biased;
        () = body.started() => {}
        outcome = &mut first => {
            let error = outcome.unwrap_err();
            assert!(!error.is_transient(), "{kind:?} without {right}: {error}");
            return false;
        }
    }
    let outlast_the_ttl = async {
        sleep(SHORT_TTL).await;
        body.finish();
    };
    let (outcome, ()) = tokio::join!(first, outlast_the_ttl);
    assert!(
        matches!(outcome, Ok(1)),
        "{kind:?} without {right}: {outcome:?}"
    );
    // Make a second call, which only succeeds if the first one released the lock.
    let is_saved = matches!(kind, Kind::Idempotent | Kind::AtMostOnce);
    let second = call(returns(2)).await;
    assert_eq!(
        second.map_err(|error| error.to_string()),
        Ok(if is_saved { 1 } else { 2 }),
        "{kind:?} without {right}"
    );
    true
}
