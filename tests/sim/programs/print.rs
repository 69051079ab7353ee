//! Shows a program as the Rust code that a user would have written.
//!
//! Functions that nothing calls are left out, and so are most arguments that have no effect.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::program::{
    Ending, FOREVER, Function, GuardEnd, Invocation, Level, Lookup, Parameter, Program, Step, TTL,
    Template,
};
use crate::Backoff;

impl Display for Program {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let tasks = self.tasks.iter().filter(|task| !task.steps.is_empty()).map(|task| {
            let (id, amount) = (task.arguments.id, task.arguments.amount);
            let (process, start) = (task.process, task.start);
            let steps = self.block(&task.steps, 0);
            format!("// In process {process} after {start:?}, with id = {id}, amount = {amount}\nspawn(async {steps});\n")
        });
        let mut text: String = tasks.collect();

        for (index, function) in self.functions.iter().enumerate().rev() {
            if text.contains(&format!("{}(", self.name(index))) {
                text.insert_str(0, &self.function(index, function));
            }
        }
        writeln!(f, "// The default `ttl` is {TTL:?}.\n{text}")?;

        for (at, fault) in &self.faults {
            writeln!(f, "// After {at:?}: {fault:?}")?;
        }
        for (applies, remark) in [
            (self.is_lossy, "The network loses and delays messages"),
            (self.has_batches, "Requests are batched"),
            (self.has_separate_marks, "Marks need their own requests"),
        ] {
            if applies {
                writeln!(f, "// {remark}.")?;
            }
        }
        for pause in &self.retries {
            writeln!(f, "// Then every request is retried after {pause:?}.")?;
        }
        Ok(())
    }
}

impl Program {
    fn name(&self, index: usize) -> String {
        let role = ["inner", "middle", "outer"][index];
        format!("{role}_{}", self.functions[index].row.name)
    }

    fn function(&self, index: usize, function: &Function) -> String {
        let attributes: String = function
            .levels
            .iter()
            .map(|it| self.attribute(it))
            .collect();
        let builder = if function.uses_builder {
            "// Called through `LockRequest::run`, with these options:\n"
        } else {
            ""
        };
        let keyword = if function.row.is_blocking() {
            "fn"
        } else {
            "async fn"
        };

        let (name, body) = (self.name(index), self.block(&function.steps, 0));
        format!(
            "{builder}{attributes}{keyword} {name}(id: u32, amount: u32) -> Result<Value, Error> {body}\n\n"
        )
    }

    fn block(&self, steps: &[Step], depth: usize) -> String {
        let indent = "    ".repeat(depth);
        let line = |step| format!("{indent}    {}\n", self.step(step, depth + 1));
        format!(
            "{{\n{}{indent}}}",
            steps.iter().map(line).collect::<String>()
        )
    }

    fn step(&self, step: &Step, depth: usize) -> String {
        let block = |steps| self.block(steps, depth);
        match step {
            Step::Sleep(time) => format!("sleep({time:?}).await;"),
            Step::Effect => "charge();".to_owned(),
            Step::Call(call) => format!("{}.await;", self.invocation(*call)),
            Step::Timeout(time, steps) => {
                format!("timeout({time:?}, async {}).await;", block(steps))
            }
            Step::Join(left, right) => {
                format!("join!(async {}, async {});", block(left), block(right))
            }
            Step::FinishOnDrop(steps) => {
                format!("finish_on_drop(then_commit(async {})).await;", block(steps))
            }
            Step::Spawn(steps) => format!("spawn(async {});", block(steps)),
            Step::Move(time, call) => format!(
                "poll_then_spawn({time:?}, {}).await;",
                self.invocation(*call)
            ),
            Step::Interrupt(moment, call) => {
                format!("drop_when({moment:?}, {}).await;", self.invocation(*call))
            }
            Step::Blocking(steps) => format!("lease.spawn_blocking(|| {}).await;", block(steps)),
            Step::Guard(guard) => {
                let wait = if guard.is_interrupted {
                    "now_or_never()"
                } else {
                    "await"
                };
                let end = match guard.end {
                    GuardEnd::Drop => "drop(guard)".to_owned(),
                    GuardEnd::Release => format!("guard.release().{wait}"),
                    GuardEnd::Suspend(time) => format!("ticket = guard.suspend({time:?}).{wait}"),
                };
                let (key, mode, wait, work) = (guard.key, guard.mode, guard.wait, guard.work);
                format!(
                    "let guard = locks.lock({key}).mode({mode:?}).wait({wait:?}).acquire().await; sleep({work:?}).await; {end};"
                )
            }
            Step::Resume(work) => {
                format!("locks.lock(key).resume(ticket).run(sleep({work:?})).await;")
            }
            Step::Extend(time) => format!("locks.extend(key, ticket, {time:?}).await;"),
            Step::Operator(command, key) => format!("operator({command:?}, {key}).await;"),
            Step::Shutdown(deadline, exits) => {
                let exit = if *exits { " exit();" } else { "" };
                format!("locks.shutdown({deadline:?}).await;{exit}")
            }
        }
    }

    fn invocation(&self, Invocation { function, ending }: Invocation) -> String {
        let name = self.name(function);
        match ending {
            Ending::Succeeds => format!("{name}(id, amount)"),
            _ => format!("{name}(id, amount /* {ending:?} */)"),
        }
    }

    fn attribute(&self, level: &Level) -> String {
        let show = |word: &String| match word.as_str() {
            "recover" => Some(format!("recover = {}", self.lookup(level))),
            _ => argument(level, word),
        };

        let (name, words) = level.attribute.0.split_first().unwrap();
        let arguments: Vec<_> = words.iter().filter_map(show).collect();
        format!("#[{name}({})]\n", arguments.join(", "))
    }

    fn lookup(&self, level: &Level) -> String {
        let rest = match level.lookup {
            Lookup::Answers => "find_charge()".to_owned(),
            Lookup::Fails => "Err(..)".to_owned(),
            Lookup::Panics => "panic!()".to_owned(),
            Lookup::Calls(call) => format!("{}.await; find_charge()", self.invocation(call)),
        };
        format!("async {{ sleep({:?}).await; {rest} }}", level.lookup_time)
    }
}

/// Shows one argument, unless its value is the same as leaving it out.
fn argument(level: &Level, word: &str) -> Option<String> {
    let time = |time: Duration| format!("\"{time:?}\"");
    let unless = |value: Duration, default| (value != default).then(|| time(value));

    let value = match word {
        "key" => level.key.to_string(),
        "keys" => format!("[{}, {}]", level.key, level.other_key),
        "ttl" => unless(level.ttl, TTL)?,
        "wait" => time(level.wait),
        "retry" => level.retry.to_string(),
        "backoff" => (level.backoff != Backoff::default()).then(|| "\"300ms..2s\"".to_owned())?,
        "idempotent" => time(level.idempotent),
        "settle" => time(level.settle),
        "keep_doubt" => time(level.keep_doubt),
        "min_hold" => unless(level.min_hold, Duration::ZERO)?,
        "max_hold" => unless(level.max_hold, FOREVER)?,
        "watchdog" => (!level.watchdog).then(|| "false".to_owned())?,
        "reentrant" => (!level.reentrant).then(|| "false".to_owned())?,
        "permits" => level.permits.to_string(),
        "or_else" => level.has_fallback.then(|| "|_| Ok(FALLBACK)".to_owned())?,
        "manager" => (level.manager > 0).then(|| "second_manager".to_owned())?,
        "definite" => "Error::Declined".to_owned(),
        "fingerprint" => "amount".to_owned(),
        "skip" => return Some("skip(amount)".to_owned()),
        "global" | "name" | "lease" => return None,
        _ => return Some(word.replace('=', " = ")),
    };
    Some(format!("{word} = {value}"))
}

impl Display for Template {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let parameter = match self.parameter {
            None => "",
            Some(Parameter::Id) => ":<id>",
            Some(Parameter::Amount) => "/<amount>",
            Some(Parameter::Neighbour) => ":<amount>",
        };
        write!(f, "\"{}{parameter}\"", self.prefix)
    }
}
