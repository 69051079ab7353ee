//! The operator's commands that take any key, and so have to know whether that is a job's.

mod revoke;
mod forget;
