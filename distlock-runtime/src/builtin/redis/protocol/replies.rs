//! Splits a stream of RESP bytes into replies and parses them.

use std::str::FromStr;

use redis::{RedisError, Value, parse_redis_value};

/// Finds the end of a reply that may arrive in several parts. Nested values don't need a stack,
/// because each array or map just adds its elements to the number of values left to scan.
pub(crate) struct End {
    /// The number of bytes scanned or skipped. This includes the full length of a bulk string, even
    /// if its contents haven't arrived yet.
    length: usize,
    /// The number of values still to scan, including nested ones.
    values: usize,
}

impl End {
    pub(crate) const NEW: End = End {
        length: 0,
        values: 1,
    };

    /// Returns the length of the first reply in `bytes`, and resets the scanner.
    ///
    /// Returns `None` if the reply is incomplete. The next call resumes the scan, so its `bytes`
    /// must start at the same position.
    pub(crate) fn find(&mut self, bytes: &[u8]) -> Option<usize> {
        while self.values > 0 {
            let rest = bytes.get(self.length..)?;
            let end = rest.iter().position(|byte| *byte == b'\n')?;
            let (kind, line) = rest.get(..=end)?.split_first()?;

            self.length += line.len() + 1;
            self.values -= 1;

            // Nil has a length of -1, which doesn't parse as a `usize` and is treated as 0.
            let count = || number::<usize>(line).unwrap_or(0);
            match kind {
                b'$' | b'=' | b'!' if !line.starts_with(b"-") => {
                    self.length = self.length.saturating_add(count()).saturating_add(2);
                }
                b'*' | b'~' | b'>' => self.values = self.values.saturating_add(count()),
                b'%' => self.values = self.values.saturating_add(count().saturating_mul(2)),
                // Attributes are a map, followed by the value that they describe.
                b'|' => {
                    self.values = self
                        .values
                        .saturating_add(count().saturating_mul(2))
                        .saturating_add(1);
                }
                _ => {}
            }
        }

        (self.length <= bytes.len()).then(|| std::mem::replace(self, End::NEW).length)
    }
}

/// Parses a complete reply. Common replies take a fast path, and all other replies are parsed by
/// the `redis` crate.
pub(crate) fn parse(reply: &[u8]) -> Result<Value, RedisError> {
    let frequent = match reply {
        [b'*', lines @ ..] => scalars(lines).map(Value::Array),
        line => scalar(line),
    };

    frequent.map_or_else(|| parse_redis_value(reply), Ok)
}

/// Parses the length and the elements of an array of scalars, which is the usual reply to a batch.
fn scalars(array: &[u8]) -> Option<Vec<Value>> {
    let mut lines = array.split_inclusive(|byte| *byte == b'\n');
    let count: usize = number(lines.next()?)?;

    let mut values = Vec::with_capacity(count.min(array.len()));
    for line in lines {
        values.push(scalar(line)?);
    }
    Some(values)
}

/// Parses `OK`, nil or an integer. Returns `None` for anything else.
fn scalar(line: &[u8]) -> Option<Value> {
    match line {
        b"+OK\r\n" => Some(Value::Okay),
        b"$-1\r\n" | b"_\r\n" => Some(Value::Nil),
        b":1\r\n" => Some(Value::Int(1)),
        [b':', line @ ..] => number(line).map(Value::Int),
        _ => None,
    }
}

fn number<T: FromStr>(line: &[u8]) -> Option<T> {
    str::from_utf8(line)
        .ok()?
        .strip_suffix("\r\n")?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replies of each kind, for comparison with the `redis` crate's parser.
    const REPLIES: &[&str] = &[
        "+OK\r\n",
        "+PONG\r\n",
        "-ERR no\r\n",
        ":1\r\n",
        ":-12\r\n",
        "$-1\r\n",
        "$0\r\n\r\n",
        "$4\r\na\r\nb\r\n",
        "*-1\r\n",
        "*0\r\n",
        "*4\r\n:1\r\n$-1\r\n_\r\n:-20\r\n",
        "*2\r\n:1\r\n$2\r\n:1\r\n",
        "*2\r\n*1\r\n:1\r\n:1\r\n",
        "*2\r\n$1\r\na\r\n*1\r\n:7\r\n",
        "_\r\n",
        "#t\r\n",
        ",1.5\r\n",
        "(12345678901234567890\r\n",
        "!6\r\nERR no\r\n",
        "=7\r\ntxt:a\nb\r\n",
        "~1\r\n+a\r\n",
        "%1\r\n+a\r\n*1\r\n:1\r\n",
        "|1\r\n+a\r\n:1\r\n:2\r\n",
        ">2\r\n+invalidate\r\n:1\r\n",
    ];

    #[test]
    fn a_reply_ends_where_the_next_one_begins() {
        for reply in REPLIES {
            for next in REPLIES {
                let both = [reply.as_bytes(), next.as_bytes()].concat();
                let mut end = End::NEW;
                assert_eq!(
                    end.find(&both),
                    Some(reply.len()),
                    "{reply:?} before {next:?}"
                );
            }
        }
    }

    #[test]
    fn a_reply_is_incomplete_until_its_last_byte() {
        let mut end = End::NEW;
        for reply in REPLIES {
            for length in 0..reply.len() {
                assert_eq!(
                    end.find(&reply.as_bytes()[..length]),
                    None,
                    "{length} bytes of {reply:?}"
                );
            }
            assert_eq!(end.find(reply.as_bytes()), Some(reply.len()), "{reply:?}");
        }
    }

    #[test]
    fn a_malformed_line_is_an_error() {
        for line in [&b"\n"[..], b"*4\xf0\n", b"*1x\r\n", b":2\n"] {
            let mut end = End::NEW;
            assert_eq!(end.find(line), Some(line.len()), "{line:?}");
            assert!(parse(line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn replies_are_parsed_like_in_the_redis_crate() {
        for reply in REPLIES {
            assert_eq!(
                parse(reply.as_bytes()).unwrap(),
                parse_redis_value(reply.as_bytes()).unwrap(),
                "{reply:?}"
            );
        }
    }
}
