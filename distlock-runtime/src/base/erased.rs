//! Helpers that erase types, so that the code behind them is only compiled once.
//!
//! The compiler copies an `async fn` into each codegen unit that polls it, along with its drop
//! glue and everything it awaits. Combinators such as `select` and `timeout` have their own
//! codegen units, so cold code only passes [`boxed`] futures to them.
//!
//! Tasks, `FuturesUnordered` and sorting are also compiled separately for each type. The runtime
//! therefore uses these helpers, and those in `task.rs`, instead of `Box::pin`,
//! `futures_util::future::join_all` and `slice::sort`. Each helper costs an allocation and a
//! virtual call.

use std::cmp::Ordering;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// Boxes a future, and erases its type.
///
/// Unlike `Box::pin`, this is never inlined. The future is therefore compiled in this module's
/// codegen unit, where all boxed futures share one copy of each function that they await.
#[inline(never)]
pub(crate) fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// Runs futures concurrently. They start in the order given, and their outputs are returned in the
/// same order.
pub(crate) fn join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item = impl Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    let mut all = Vec::new();
    for future in futures {
        all.push(boxed(future));
    }
    boxed(join_boxed(all))
}

async fn join_boxed<T: Send>(mut futures: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    // Most requests have a single key, so skip the `FuturesUnordered` if there is only one future.
    if let [only] = futures.as_mut_slice() {
        return vec![only.await];
    }

    let mut slots = Vec::new();
    slots.resize_with(futures.len(), || None);

    let mut running = FuturesUnordered::new();
    for (future, slot) in futures.into_iter().zip(&mut slots) {
        running.push(boxed(future.map(|output| *slot = Some(output))));
    }
    while running.next().await.is_some() {}
    drop(running);

    let mut outputs = Vec::with_capacity(slots.len());
    for slot in slots {
        outputs.extend(slot);
    }
    outputs
}

/// Sorts `items` by `compare`. The sort is stable.
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let by_index = |one: usize, other: usize| match (items.get(one), items.get(other)) {
        (Some(one), Some(other)) => compare(one, other),
        _ => Ordering::Equal,
    };

    for (one, other) in sorting_swaps(items.len(), &by_index) {
        items.swap(one, other);
    }
}

/// Like [`sort_by`], but compares the keys that `key` extracts.
pub(crate) fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |one, other| key(one).cmp(&key(other)));
}

/// Returns the swaps that sort `count` items. `compare` takes the indexes of two items.
fn sorting_swaps(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    if (1..count).all(|index| compare(index - 1, index).is_le()) {
        return Vec::new();
    }

    // For each position, the index of the item that belongs there.
    let mut sources: Vec<usize> = (0..count).collect();
    sources.sort_by(|one, other| compare(*one, *other));

    // Follow each cycle of the permutation. Once a position has the right item, point its entry in
    // `sources` at itself, so that the cycle isn't followed twice.
    let mut swaps = Vec::new();
    for start in 0..count {
        let mut position = start;
        while let Some(source) = sources.get_mut(position) {
            let source = std::mem::replace(source, position);
            if source == start {
                break;
            }
            swaps.push((position, source));
            position = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::{join_all, sort_by_key};

    #[test]
    fn the_sort_matches_the_standard_library() {
        let mut random = fastrand::Rng::with_seed(1);
        for count in 0..200 {
            let mut ours: Vec<_> = (0..count).map(|index| (random.u8(..20), index)).collect();
            let mut standard = ours.clone();

            sort_by_key(&mut ours, |item| item.0);
            standard.sort_by_key(|item| item.0);
            assert_eq!(ours, standard);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn joined_futures_run_concurrently_and_keep_their_order() {
        for seconds in [&[][..], &[2], &[3, 1, 2]] {
            let begin = Instant::now();
            let outputs = join_all(seconds.iter().map(async |seconds| {
                sleep(Duration::from_secs(*seconds)).await;
                *seconds
            }));

            assert_eq!(outputs.await, seconds);
            assert_eq!(
                begin.elapsed().as_secs(),
                seconds.first().copied().unwrap_or(0)
            );
        }
    }
}
