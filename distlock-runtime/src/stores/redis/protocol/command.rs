//! Commands in the protocol of Redis.

use redis::{Cmd, Value, parse_redis_value};

/// A command for a server.
///
/// It is cheaper than `redis::Cmd`, because each argument is written only once, in the protocol's form.
#[derive(Clone)]
pub(crate) struct Command {
    arguments: usize,
    /// The arguments in the protocol's form: each one follows its length.
    text: Vec<u8>,
    /// Set for a script that may be sent in a batch.
    pub(crate) batch: Option<&'static BatchScript>,
}

/// A script that does the work of another one for each member of a batch.
pub(crate) struct BatchScript {
    pub(crate) text: String,
    pub(crate) hash: String,
    pub(crate) is_release: bool,
    /// Whether it gets the key at this place of a member's command.
    pub(crate) has_key: fn(usize) -> bool,
    /// Whether the argument at this place may differ between members.
    pub(crate) is_own: fn(usize) -> bool,
}

/// Consecutive arguments of a command, each with its length.
#[derive(Clone)]
pub(crate) struct Arguments<'a>(&'a [u8]);

impl<'a> Iterator for Arguments<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let line = self.0.split_inclusive(|byte| *byte == b'\n').next()?;
        let (first, rest) = self.0.split_at_checked(line.len() + decimal(line) + 2)?;
        self.0 = rest;
        Some(first)
    }
}

fn decimal(text: &[u8]) -> usize {
    text.iter().filter(|byte| byte.is_ascii_digit()).fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))
}

impl Command {
    pub(crate) fn new(name: &str) -> Command {
        // A command for one lock usually fits in.
        Command { arguments: 0, text: Vec::with_capacity(320), batch: None }.arg(name)
    }

    pub(crate) fn arg(self, text: &str) -> Command {
        self.joined(&[text])
    }

    pub(crate) fn number(self, number: u64) -> Command {
        self.arg(itoa::Buffer::new().format(number))
    }

    /// Adds one argument that consists of several texts.
    pub(crate) fn joined(mut self, parts: &[&str]) -> Command {
        self.arguments += 1;
        write_count(b'$', parts.iter().map(|part| part.len()).sum(), &mut self.text);
        for part in parts {
            self.text.extend_from_slice(part.as_bytes());
        }
        self.text.extend_from_slice(b"\r\n");
        self
    }

    /// Adds one of the [`Arguments`] of another command.
    pub(crate) fn copied(mut self, argument: &[u8]) -> Command {
        self.arguments += 1;
        self.text.extend_from_slice(argument);
        self
    }

    pub(crate) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// The keys and the other arguments of a command that runs a script.
    pub(crate) fn of_script(&self) -> [Arguments<'_>; 2] {
        let mut others = Arguments(&self.text);
        let count = others.nth(2).and_then(|count| count.split(|byte| *byte == b'\n').nth(1)).map_or(0, decimal);
        let all = others.0;
        others.by_ref().take(count).for_each(drop);
        [Arguments(all.get(..all.len() - others.0.len()).unwrap_or_default()), others]
    }

    /// Appends what the server has to read.
    pub(crate) fn write_to(&self, out: &mut Vec<u8>) {
        write_count(b'*', self.arguments, out);
        out.extend_from_slice(&self.text);
    }

    /// The same command for the `redis` crate.
    pub(crate) fn for_redis(&self) -> Cmd {
        let (mut text, mut command) = (Vec::new(), Cmd::new());
        self.write_to(&mut text);
        if let Ok(Value::Array(arguments)) = parse_redis_value(&text) {
            for argument in arguments {
                if let Value::BulkString(argument) = argument {
                    command.arg(argument);
                }
            }
        }
        command
    }
}

fn write_count(kind: u8, count: usize, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::Command;

    #[test]
    fn a_command_is_written_as_the_redis_crate_writes_it() {
        let ours = Command::new("SET").joined(&["lock:{", "ä\r\n$", "}"]).arg("").number(u64::MAX);
        let theirs = redis::cmd("SET").arg("lock:{ä\r\n$}").arg("").arg(u64::MAX).get_packed_command();
        let mut text = Vec::new();
        ours.write_to(&mut text);
        assert_eq!(text, theirs);
        assert_eq!(ours.for_redis().get_packed_command(), theirs);
    }
}
