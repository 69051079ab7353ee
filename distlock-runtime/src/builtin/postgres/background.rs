//! Background tasks that wake waiters and delete expired rows.

pub(super) mod notifications;
pub(super) mod transaction_watch;
pub(super) mod cleaning;
