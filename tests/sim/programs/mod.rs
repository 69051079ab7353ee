//! Generates whole programs, runs them under faults, and judges them by the manual.
//!
//! 1. `generate` turns a seed into a small program. Its functions are rows of `table`, which the real
//!    macros have compiled.
//! 2. `world` runs the program on simulated processes, and `interpret` runs each of its steps.
//! 3. `judge` checks each event against the sentences in `sim::search::manual`.
//! 4. After a failure, `sim::search` shrinks the program, and `print` shows it.
//!
//! `search` has the tests that do all this, and this file has the types that the parts share.
//! `tests/README.md` explains how to run more seeds and how to add an option.

mod program;
mod generate;
mod theme;
mod table;
mod functions;
mod world;
mod interpret;
mod builder;
mod manual_locks;
mod operator;
mod judge;
mod print;
mod search;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::program::{Arguments, Program};
use super::Process;
use crate::{LockError, LockManager};

type Returned = Result<Value, Error>;

/// A result, which says who made it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Value {
    Function(usize),
    Recover(usize),
    Fallback(usize),
    Operator,
}

#[derive(Debug)]
enum Error {
    Failed,
    Declined,
    Lock(LockError),
}

/// The number of a call. It is the parameter through which a compiled function finds its program.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Call(usize);

/// The surroundings of a list of steps.
#[derive(Clone)]
struct Scope {
    program: Arc<Program>,
    node: Arc<Node>,
    arguments: Arguments,
    /// The call whose function these steps belong to.
    caller: Option<Call>,
    /// Whether the steps belong to the caller's `recover`, and not to its function.
    is_lookup: bool,
    /// The number of the `finish_on_drop` future around these steps, unless something inside that
    /// future can drop them.
    finisher: Option<usize>,
    /// The number of the `finish_on_drop` future that polls these steps, if that is certain. Its
    /// handler commits their work.
    handler: Option<usize>,
    is_blocking: bool,
    /// Whether the task began after its lock manager had begun to shut down.
    began_in_shutdown: bool,
}

/// A process and its lock managers, which use the same store.
struct Node {
    process: Arc<Process>,
    managers: Vec<LockManager>,
}

impl Node {
    /// Returns the lock manager that is in scope.
    fn locks(&self) -> &LockManager {
        &self.managers[0]
    }
}
