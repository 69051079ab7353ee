//! Operator commands that accept any key, and therefore need to know whether it belongs to a job.

mod revoke;
mod forget;
#[cfg(feature = "idempotent")]
mod live_records;
