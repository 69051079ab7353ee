//! Finds the lock manager for an annotated function that names none: the one in the task's scope,
//! or else the installed one.

use std::sync::OnceLock;

use crate::{LockError, LockManager};

/// The head of an append-only list: the installed lock manager, then the one that each forked child
/// has installed. This isn't a mutex, because a fork could copy a mutex while it is locked.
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

/// Installs `manager`, unless this process has installed one. A lock manager that was inherited
/// through a fork is superseded.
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
    // Another thread may have installed a lock manager since `latest`.
    slot.set(Box::new(installed))
        .map_err(|_| LockError::AlreadyInstalled)
}

pub(crate) fn scope<F: Future>(manager: LockManager, future: F) -> impl Future<Output = F::Output> {
    SCOPED.scope(manager, future)
}

/// Runs `work` with `manager` in scope, if there is one.
pub(crate) fn sync_scope<T>(manager: Option<LockManager>, work: impl FnOnce() -> T) -> T {
    match manager {
        Some(manager) => SCOPED.sync_scope(manager, work),
        None => work(),
    }
}

/// Returns the lock manager in scope, or else the installed one.
pub(crate) fn manager() -> Result<LockManager, LockError> {
    SCOPED.try_with(Clone::clone).or_else(|_| {
        latest()
            .map(|installed| installed.manager.clone())
            .ok_or(LockError::NotInstalled)
    })
}
