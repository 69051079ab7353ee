//! Lists the test cases. Each case has a budget: the number of extra `recursion_limit` levels that
//! it may need, compared with a plain function.

/// The budget for a case that uses a single distlock function, attribute or layer.
const ONE: u32 = 16;
/// The budget for a case that nests two distlock calls, such as a job that calls a locked function.
const TWO: u32 = 28;
const THREE_LOCKS: u32 = 40;
/// This budget keeps six nested locks around a reqwest call within the compiler's default limit of
/// 128.
const SIX_LOCKS: u32 = 56;

/// Runs a case, and returns the size of its future.
type Run = fn(crate::app::App) -> (usize, tokio::task::JoinHandle<()>);

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) extra_levels: u32,
    pub(crate) spawn: Run,
}

macro_rules! cases {
    ($($name:ident: $extra_levels:expr,)*) => {
        pub(crate) const CASES: &[Case] = &[$(Case {
            name: stringify!($name),
            extra_levels: $extra_levels,
            spawn: |app| crate::running::spawn($name::run, app),
        },)*];
    };
}

mod at_most_once;
mod at_most_once_finishing;
mod at_most_once_finishing_or_else;
mod at_most_once_or_else;
mod at_most_once_recover;
mod crash;
mod crash_at_each_await;
mod credentials;
mod finish_layer;
mod finish_on_drop;
mod fire;
mod four_onces;
mod idempotency_layer;
mod idempotency_layer_at_most_once;
mod idempotency_layer_without_key;
mod idempotent;
mod idempotent_finishing;
mod idempotent_finishing_or_else;
mod idempotent_or_else;
mod lead;
mod lock;
mod lock_async_trait;
mod lock_blocking;
mod lock_finishing;
mod lock_idempotent;
mod lock_or_else;
mod lock_returning_future;
mod once;
mod once_borrowing;
mod once_recover;
mod plain;
mod recover;
mod request;
mod request_finishing;
mod request_finishing_or_else;
mod request_or_else;
mod schedule;
mod scheduled;
mod scheduled_method;
mod scheduled_with_lock;
mod scope;
mod six_locks;
mod spawn_blocking;
mod spawn_job;
mod stacked;
mod three_locks;
mod three_traced_locks;
mod track_replay;

cases! {
    at_most_once: ONE,
    at_most_once_finishing: ONE,
    at_most_once_finishing_or_else: ONE,
    at_most_once_or_else: ONE,
    at_most_once_recover: ONE,
    crash: TWO,
    crash_at_each_await: ONE,
    credentials: ONE,
    finish_layer: ONE,
    finish_on_drop: ONE,
    fire: TWO,
    four_onces: ONE,
    idempotency_layer: ONE,
    idempotency_layer_at_most_once: ONE,
    idempotency_layer_without_key: ONE,
    idempotent: ONE,
    idempotent_finishing: ONE,
    idempotent_finishing_or_else: ONE,
    idempotent_or_else: ONE,
    lead: ONE,
    lock: ONE,
    lock_async_trait: ONE,
    lock_blocking: ONE,
    lock_finishing: ONE,
    lock_idempotent: ONE,
    lock_or_else: ONE,
    lock_returning_future: ONE,
    once: ONE,
    once_borrowing: ONE,
    once_recover: ONE,
    plain: 0,
    recover: ONE,
    request: ONE,
    request_finishing: ONE,
    request_finishing_or_else: ONE,
    request_or_else: ONE,
    schedule: ONE,
    scheduled: ONE,
    scheduled_method: ONE,
    scheduled_with_lock: TWO,
    scope: ONE,
    six_locks: SIX_LOCKS,
    spawn_blocking: ONE,
    spawn_job: ONE,
    stacked: TWO,
    three_locks: THREE_LOCKS,
    three_traced_locks: THREE_LOCKS,
    track_replay: ONE,
}
