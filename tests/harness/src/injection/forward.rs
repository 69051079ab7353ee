//! A macro for tests that wrap a store. It generates `distlock::store::Store` methods that delegate
//! to the wrapped store.

/// Inside an `impl Store` block, `forward_store!(inner: check, ping)` generates the listed methods
/// and forwards them to the `inner` field.
///
/// The caller must import the types used in the methods' signatures, because this crate doesn't
/// depend on distlock.
#[macro_export]
#[rustfmt::skip]
macro_rules! forward_store {
    ($inner:tt: $($method:ident),+) => { $($crate::forward_store!(@$method $inner);)+ };
    (@acquire $inner:tt) => {
        fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> { self.$inner.acquire(locks) }
    };
    (@renew $inner:tt) => {
        fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> { self.$inner.renew(locks, answer) }
    };
    (@release $inner:tt) => {
        fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> { self.$inner.release(locks, answer) }
    };
    (@result $inner:tt) => {
        fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> { self.$inner.result(lock) }
    };
    (@check $inner:tt) => {
        fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> { self.$inner.check(lock) }
    };
    (@connect $inner:tt) => { fn connect(&self) -> Boxed<'_, Result<(), StoreError>> { self.$inner.connect() } };
    (@disconnect $inner:tt) => { fn disconnect(&self) -> Boxed<'_, ()> { self.$inner.disconnect() } };
    (@capabilities $inner:tt) => {
        fn capabilities(&self, key: &str) -> distlock::store::Capabilities<'_> { self.$inner.capabilities(key) }
    };
    // A wrapper that passes on every request unchanged can forward this hidden method. distlock then
    // sends it the same requests as it would send to the inner store.
    (@usable_capabilities $inner:tt) => {
        fn usable_capabilities(&self, key: &str) -> distlock::store::Capabilities<'_> { self.$inner.usable_capabilities(key) }
    };
    (@ping $inner:tt) => {
        fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> { self.$inner.ping(lock) }
    };
    (@migrate $inner:tt) => { fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> { self.$inner.migrate() } };
    (@fencing_token $inner:tt) => {
        fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
            self.$inner.fencing_token(lock)
        }
    };
    (@forget $inner:tt) => {
        fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> { self.$inner.forget(lock) }
    };
    (@replace_result $inner:tt) => {
        fn replace_result<'a>(
            &'a self,
            lock: Lock<'a>,
            old: Option<&'a str>,
            new: &'a str,
            keep: Duration,
        ) -> Boxed<'a, Result<Option<String>, StoreError>> {
            self.$inner.replace_result(lock, old, new, keep)
        }
    };
    (@status $inner:tt) => {
        fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
            self.$inner.status(lock)
        }
    };
    (@list $inner:tt) => {
        fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> { self.$inner.list(prefix, timeout) }
    };
    (@list_results $inner:tt) => {
        fn list_results<'a>(&'a self, prefix: &'a str, suffix: &'a str, timeout: Duration) -> Pages<'a, String> {
            self.$inner.list_results(prefix, suffix, timeout)
        }
    };
    (@revoke_token $inner:tt) => {
        fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
            self.$inner.revoke_token(lock)
        }
    };
    (@transfer $inner:tt) => {
        fn transfer<'a>(&'a self, from: &'a str, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
            self.$inner.transfer(from, lock)
        }
    };
    (@diagnose $inner:tt) => {
        fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> { self.$inner.diagnose(timeout) }
    };
    (@run_in_background $inner:tt) => {
        fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> { self.$inner.run_in_background(lost) }
    };
}
