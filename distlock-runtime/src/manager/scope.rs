//! Finds the lock manager for an annotated function that doesn't name one.
//!
//! In order of preference, this is the lock manager in the task's scope, the installed lock
//! manager, or the lock manager of the locked function that made the call. A call that saves a
//! result fails if the last two disagree, because neither is right for every program.

use std::sync::{Arc, OnceLock};

use crate::call::{Engine, leases};
use crate::types::error::{invalid, record_use_of_scope};
use crate::{Lease, LockError, LockManager};

/// An append-only list of installed lock managers. The first entry belongs to the original process,
/// and each forked child appends its own. We avoid a mutex, because a child that was forked while
/// the mutex was locked could never unlock it.
static INSTALLED: OnceLock<Box<Installed>> = OnceLock::new();

/// A node of the list in `INSTALLED`.
struct Installed {
    manager: LockManager,
    of_child: OnceLock<Box<Installed>>,
}

/// Returns the lock manager that was installed last.
fn latest() -> Option<&'static Installed> {
    std::iter::successors(INSTALLED.get(), |installed| installed.of_child.get())
        .last()
        .map(Box::as_ref)
}

tokio::task_local! {
    static SCOPED: LockManager;
}

/// A hook that lets a test utility inspect or replace the lock manager of each call.
#[cfg(all(feature = "test-util", feature = "idempotent"))]
#[derive(Clone)]
pub(crate) struct Interceptor {
    /// The lock manager that the test utility put in scope.
    pub(crate) own: LockManager,
    pub(crate) replace: Arc<dyn Fn(Arc<Engine>) -> Arc<Engine> + Send + Sync>,
}

#[cfg(all(feature = "test-util", feature = "idempotent"))]
tokio::task_local! {
    pub(crate) static INTERCEPTOR: Interceptor;
}

/// Installs `manager`, or fails if this process already installed a lock manager. In a forked
/// child, `manager` replaces the lock manager inherited from the parent.
pub(crate) fn install(manager: &LockManager) -> Result<(), LockError> {
    let slot = match latest() {
        None => &INSTALLED,
        Some(parent) if parent.manager.engine.watchdog.ensure_not_forked().is_err() => {
            &parent.of_child
        }
        Some(_) => return Err(LockError::AlreadyInstalled),
    };

    let installed = Installed {
        manager: manager.clone(),
        of_child: OnceLock::new(),
    };

    // `set` fails if another thread installed a lock manager after we called `latest`.
    slot.set(Box::new(installed))
        .map_err(|_| LockError::AlreadyInstalled)
}

pub(crate) fn scope<F: Future>(manager: LockManager, future: F) -> impl Future<Output = F::Output> {
    record_use_of_scope();
    SCOPED.scope(manager, future)
}

/// Runs `work` with `manager` in scope. If `manager` is `None`, just runs `work`.
pub(crate) fn sync_scope<T>(manager: Option<LockManager>, work: impl FnOnce() -> T) -> T {
    match manager {
        Some(manager) => SCOPED.sync_scope(manager, work),
        None => work(),
    }
}

/// Returns the lock manager in scope.
pub(crate) fn scoped() -> Option<LockManager> {
    SCOPED.try_with(Clone::clone).ok()
}

/// Returns the engine for an annotated function. `named` is the attribute's `manager` argument.
pub(crate) fn engine_for(
    named: Option<LockManager>,
    saves_result: bool,
) -> Result<Arc<Engine>, LockError> {
    let engine = match named {
        Some(named) => named.engine,
        None => match scoped() {
            // A test utility such as `TestStore::crash` put this lock manager in scope. That scope
            // wouldn't exist in production, so prefer the lock manager of the enclosing locked
            // function, as we would there.
            Some(scoped) if is_of_test_tool(&scoped) => of_caller().unwrap_or(scoped.engine),
            Some(scoped) => scoped.engine,
            None => installed_or_of_caller(saves_result)?,
        },
    };
    Ok(intercepted(engine))
}

/// Returns the engine for a function that has neither a `manager` argument nor a scope.
fn installed_or_of_caller(saves_result: bool) -> Result<Arc<Engine>, LockError> {
    let Some(installed) = latest() else {
        return of_caller().ok_or(LockError::NotInstalled);
    };

    let engine = &installed.manager.engine;
    let is_foreign = |lease: &Lease| lease.request().engine != engine.number;
    if saves_result && leases().iter().any(is_foreign) {
        return Err(invalid(
            "manager",
            "this function would save its result with the installed lock manager, but its caller \
             holds a lock of another lock manager, so two tenants could share one result. Choose \
             one with `manager = ..` on this function, or with `LockManager::scope` around the \
             call. Results that were saved earlier are only found with the installed lock manager",
        ));
    }

    Ok(engine.clone())
}

/// Returns the engine of the innermost locked function of this task.
fn of_caller() -> Option<Arc<Engine>> {
    Engine::of(Lease::current()?.request())
}

#[cfg(all(feature = "test-util", feature = "idempotent"))]
fn is_of_test_tool(manager: &LockManager) -> bool {
    INTERCEPTOR.try_with(|tool| Arc::ptr_eq(&tool.own.engine, &manager.engine)) == Ok(true)
}

#[cfg(not(all(feature = "test-util", feature = "idempotent")))]
fn is_of_test_tool(_: &LockManager) -> bool {
    false
}

/// Returns `engine`, or its replacement if a test utility is intercepting calls.
pub(crate) fn intercepted(engine: Arc<Engine>) -> Arc<Engine> {
    #[cfg(all(feature = "test-util", feature = "idempotent"))]
    if let Ok(replace) = INTERCEPTOR.try_with(|tool| tool.replace.clone()) {
        return replace(engine);
    }
    engine
}
