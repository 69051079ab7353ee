//! Which manager an annotated function uses when it names none.

use std::sync::OnceLock;

use crate::{LockError, LockManager};

/// The installed manager, followed by that of each forked child. It is no mutex, because a fork
/// could copy one while it is locked.
static INSTALLED: OnceLock<Box<Installed>> = OnceLock::new();

struct Installed {
    manager: LockManager,
    of_child: OnceLock<Box<Installed>>,
}

fn latest() -> Option<&'static Installed> {
    std::iter::successors(INSTALLED.get(), |installed| installed.of_child.get())
        .last()
        .map(Box::as_ref)
}

tokio::task_local! {
    static SCOPED: LockManager;
}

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
    slot.set(Box::new(installed))
        .map_err(|_| LockError::AlreadyInstalled)
}

pub(crate) fn scope<F: Future>(manager: LockManager, future: F) -> impl Future<Output = F::Output> {
    SCOPED.scope(manager, future)
}

pub(crate) fn sync_scope<T>(manager: Option<LockManager>, work: impl FnOnce() -> T) -> T {
    match manager {
        Some(manager) => SCOPED.sync_scope(manager, work),
        None => work(),
    }
}

/// The manager in scope, else the installed one.
pub(crate) fn manager() -> Result<LockManager, LockError> {
    SCOPED.try_with(Clone::clone).or_else(|_| {
        latest()
            .map(|installed| installed.manager.clone())
            .ok_or(LockError::NotInstalled)
    })
}
