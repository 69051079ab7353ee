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
    static SCOPED: Scope;
}

/// The lock manager that a task has in scope.
#[derive(Clone)]
pub(crate) struct Scope {
    manager: LockManager,
    /// Whether the application has chosen it for the calls inside. `spawn_job` only supplies a
    /// default, like an installed lock manager.
    is_chosen: bool,
}

impl Scope {
    /// Returns the default for the calls in a job that `manager` has spawned.
    #[cfg(feature = "idempotent")]
    pub(crate) fn of_job(manager: LockManager) -> Scope {
        Scope {
            manager,
            is_chosen: false,
        }
    }

    pub(crate) fn around<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        record_use_of_scope();
        SCOPED.scope(self, future)
    }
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
    let scope = Scope {
        manager,
        is_chosen: true,
    };
    scope.around(future)
}

/// Runs `work` in `scope`. If `scope` is `None`, just runs `work`.
pub(crate) fn sync_scope<T>(scope: Option<Scope>, work: impl FnOnce() -> T) -> T {
    match scope {
        Some(scope) => SCOPED.sync_scope(scope, work),
        None => work(),
    }
}

/// Returns the task's scope.
pub(crate) fn scoped() -> Option<Scope> {
    SCOPED.try_with(Clone::clone).ok()
}

/// Returns the engine for an annotated function. `named` is the attribute's `manager` argument.
pub(crate) fn engine_for(
    named: Option<LockManager>,
    saves_result: bool,
) -> Result<Arc<Engine>, LockError> {
    let engine = match named {
        Some(named) => named.engine,
        None => unnamed_engine(saves_result)?,
    };
    Ok(intercepted(engine))
}

fn unnamed_engine(saves_result: bool) -> Result<Arc<Engine>, LockError> {
    let default = match (scoped(), latest()) {
        // A test utility such as `TestStore::crash` put this lock manager in scope. That scope
        // wouldn't exist in production, so prefer the lock manager of the enclosing locked
        // function, as we would there.
        (Some(scope), _) if is_of_test_tool(&scope.manager) => {
            return Ok(of_caller().unwrap_or(scope.manager.engine));
        }
        (Some(scope), _) if scope.is_chosen => return Ok(scope.manager.engine),
        (Some(scope), _) => scope.manager.engine,
        (None, Some(installed)) => installed.manager.engine.clone(),
        (None, None) => return of_caller().ok_or(LockError::NotInstalled),
    };

    let is_foreign = |lease: &Lease| lease.request().engine != default.number;
    if saves_result && leases().iter().any(is_foreign) {
        return Err(invalid(
            "manager",
            "this function would save its result with the default lock manager (the installed \
             one, or the one that spawned its job), but its caller holds a lock of another lock \
             manager, so two tenants could share one result. Choose one with `manager = ..` on \
             this function, or with `LockManager::scope` around the call. Results that were saved \
             earlier are only found with the default lock manager",
        ));
    }

    Ok(default)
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
