//! Builds commands in RESP, the Redis wire format.

use redis::Cmd;

/// A command for a server.
///
/// This is cheaper than `redis::Cmd`, because each argument is written only once, directly in the
/// wire format.
#[derive(Clone)]
pub(crate) struct Command {
    /// The number of arguments, including the command's name.
    arguments: usize,
    /// The arguments, each encoded as a bulk string: `$<length>\r\n<bytes>\r\n`.
    text: Vec<u8>,
    /// Set for a script that may be sent in a batch.
    pub(crate) batch: Option<&'static BatchScript>,
    /// Whether this command can be held back so that batches are written ahead of it. Set for an
    /// acquisition with a plain `SET`.
    pub(crate) is_deferrable: bool,
}

/// A script that does the work of another script for each member of a batch.
pub(crate) struct BatchScript {
    pub(crate) text: String,
    pub(crate) hash: String,
    /// Whether the script releases locks. Such a batch is written before other open batches.
    pub(crate) is_release: bool,
    /// Returns whether the batch script needs a member's key at this index.
    pub(crate) has_key: fn(usize) -> bool,
    /// Returns whether the argument at this index may differ between members.
    pub(crate) is_own: fn(usize) -> bool,
}

/// An iterator over a command's arguments, which stay encoded as bulk strings.
#[derive(Clone)]
pub(crate) struct Arguments<'a>(&'a [u8]);

impl<'a> Iterator for Arguments<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (digits, length) = match *self.0 {
            [_, ones, b'\r', ..] => (1, usize::from(ones - b'0')),
            [_, tens, ones, b'\r', ..] => (2, usize::from(10 * (tens - b'0') + (ones - b'0'))),
            _ => decimal(self.0.get(1..)?),
        };

        let (first, rest) = self
            .0
            .split_at_checked("$\r\n\r\n".len() + digits + length)?;
        self.0 = rest;
        Some(first)
    }
}

/// Returns the bytes of an encoded argument, without the length prefix and line endings.
fn content(argument: &[u8]) -> Option<&[u8]> {
    argument
        .splitn(2, |byte| *byte == b'\n')
        .nth(1)?
        .strip_suffix(b"\r\n")
}

/// Returns the number of leading digits in `text`, and their value.
fn decimal(text: &[u8]) -> (usize, usize) {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold((0, 0), |(count, number), digit| {
        (count + 1, number * 10 + usize::from(digit - b'0'))
    })
}

impl Command {
    pub(crate) fn new(name: &str) -> Command {
        // This capacity is usually enough for one lock, even with a mark or a short result.
        Command::with_capacity(name, 1_000)
    }

    pub(crate) fn with_capacity(name: &str, bytes: usize) -> Command {
        Command {
            arguments: 0,
            text: Vec::with_capacity(bytes),
            batch: None,
            is_deferrable: false,
        }
        .arg(name)
    }

    #[inline]
    pub(crate) fn arg(self, text: &str) -> Command {
        self.joined(&[text])
    }

    pub(crate) fn number(self, number: u64) -> Command {
        self.arg(itoa::Buffer::new().format(number))
    }

    /// Adds the concatenation of `parts` as one argument.
    #[inline]
    pub(crate) fn joined(mut self, parts: &[&str]) -> Command {
        self.arguments += 1;
        write_count(
            b'$',
            parts.iter().map(|part| part.len()).sum(),
            &mut self.text,
        );

        for part in parts {
            self.text.extend_from_slice(part.as_bytes());
        }
        self.text.extend_from_slice(b"\r\n");
        self
    }

    /// Adds an encoded argument from the [`Arguments`] of another command.
    pub(crate) fn push(&mut self, argument: &[u8]) {
        self.arguments += 1;
        self.text.extend_from_slice(argument);
    }

    /// Returns the length of the encoded arguments.
    pub(crate) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Splits an `EVAL` or `EVALSHA` command. Returns the number of keys, and an iterator over the
    /// keys followed by the script's arguments.
    pub(crate) fn of_script(&self) -> (usize, Arguments<'_>) {
        let mut arguments = Arguments(&self.text);
        let count = arguments.nth(2).and_then(content);
        (decimal(count.unwrap_or_default()).1, arguments)
    }

    /// Appends the encoded command to `out`.
    pub(crate) fn write_to(&self, out: &mut Vec<u8>) {
        write_count(b'*', self.arguments, out);
        out.extend_from_slice(&self.text);
    }

    /// Converts the command to the `redis` crate's command type.
    pub(crate) fn for_redis(&self) -> Cmd {
        let mut command = Cmd::new();
        for argument in Arguments(&self.text) {
            command.arg(content(argument));
        }
        command
    }
}

/// Appends the header of an array (`*`) or of a bulk string (`$`).
#[inline]
fn write_count(kind: u8, count: usize, out: &mut Vec<u8>) {
    // Nearly all counts have one or two digits. Write these as fixed-size arrays, which avoids a
    // call to `memcpy`.
    match u8::try_from(count) {
        Ok(count @ ..10) => out.extend_from_slice(&[kind, b'0' + count, b'\r', b'\n']),
        Ok(count @ ..100) => {
            out.extend_from_slice(&[kind, b'0' + count / 10, b'0' + count % 10, b'\r', b'\n']);
        }
        _ => {
            out.push(kind);
            out.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Command;

    #[test]
    fn a_command_is_written_as_the_redis_crate_writes_it() {
        let ours = Command::new("SET")
            .joined(&["lock:{", "ä\r\n$", "}"])
            .arg("")
            .number(u64::MAX);
        let theirs = redis::cmd("SET")
            .arg("lock:{ä\r\n$}")
            .arg("")
            .arg(u64::MAX)
            .get_packed_command();
        let mut text = Vec::new();
        ours.write_to(&mut text);
        assert_eq!(text, theirs);
        assert_eq!(ours.for_redis().get_packed_command(), theirs);
    }

    #[test]
    fn arguments_of_any_length_are_read_back() {
        let texts: Vec<_> = (0..300).map(|length| "1".repeat(length)).collect();
        let command = texts.iter().fold(
            Command::new("EVAL").arg("return 1").number(12),
            |all, text| all.arg(text),
        );
        let (keys, arguments) = command.of_script();
        let expected: Vec<_> = texts
            .iter()
            .map(|text| format!("${}\r\n{text}\r\n", text.len()).into_bytes())
            .collect();
        assert_eq!(keys, 12);
        assert_eq!(arguments.collect::<Vec<_>>(), expected);
    }
}
