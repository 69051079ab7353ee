//! Reads the code and the text of an error reply, which look different on Redis 6 if they come from
//! a script.
//!
//! Since version 7.0, a command that fails inside a script keeps its code. Redis 6 instead replies
//! with `ERR`, and puts the command's error behind one or two locations. To find out what an error
//! means, always use [`ErrorReply::of`] rather than the `redis` crate's `code` or `kind`.

use redis::RedisError;

/// What Redis 6 puts before the error of a script, followed by the script's name and `): `.
const SCRIPT_FAILED: &str = "Error running script (call to ";

/// What precedes a line number of a script.
const LOCATION: &str = "@user_script:";

/// The error that a command failed with, whether or not a script ran the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ErrorReply<'a> {
    /// The first word, such as `READONLY`. A proxy may send any word here.
    pub(crate) code: &'a str,
    pub(crate) text: &'a str,
}

impl<'a> ErrorReply<'a> {
    /// Returns the server's error, or `None` if `error` isn't a reply, such as a timeout.
    pub(crate) fn of(error: &'a RedisError) -> Option<ErrorReply<'a>> {
        let code = error.code()?;
        let text = error.detail().unwrap_or_default();

        let wrapped = match code {
            "ERR" => text
                .strip_prefix(SCRIPT_FAILED)
                .and_then(|text| text.split_once("): "))
                .map(|(_, error)| error),
            // The script has returned the error of a `redis.pcall`, which begins with a location.
            LOCATION => after_line_number(text),
            _ => None,
        };
        Some(wrapped.map_or(ErrorReply { code, text }, ErrorReply::in_script))
    }

    /// Parses an error such as `@user_script:1: @user_script: 1: -OOM command not allowed`.
    fn in_script(mut error: &'a str) -> ErrorReply<'a> {
        while let Some(rest) = error.strip_prefix(LOCATION).and_then(after_line_number) {
            error = rest;
        }

        // If the server refuses to run a command, the error keeps the protocol's leading dash.
        // Errors of Lua itself, and those about permissions, have no code at all.
        let error = error.trim_start_matches('-').trim_end();
        match error.split_once(' ') {
            Some((code, text)) if code.bytes().all(|byte| byte.is_ascii_uppercase()) => {
                ErrorReply { code, text }
            }
            _ => ErrorReply {
                code: "ERR",
                text: error,
            },
        }
    }
}

/// Returns the [code](ErrorReply::code) of a server's error.
pub(crate) fn code_of(error: &RedisError) -> Option<&str> {
    ErrorReply::of(error).map(|reply| reply.code)
}

/// Returns the line at which a script failed, counted from 1.
pub(crate) fn failed_line(error: &RedisError) -> Option<usize> {
    let (_, location) = error.detail()?.split_once(LOCATION)?;
    let mut numbers = location.split(|c: char| !c.is_ascii_digit());
    numbers.next()?.parse().ok()
}

fn after_line_number(text: &str) -> Option<&str> {
    text.split_once(": ").map(|(_, rest)| rest)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Parses an error line from a server.
    pub(crate) fn received(line: &str) -> RedisError {
        let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes());
        reply.and_then(redis::Value::extract_error).unwrap_err()
    }

    #[test]
    fn redis_6_script_errors_are_unwrapped() {
        for (wrapped, code, text) in [
            ("@user_script: 7: -OOM no memory.  ", "OOM", "no memory."),
            ("WRONGTYPE Operation", "WRONGTYPE", "Operation"),
            ("ERR not an integer", "ERR", "not an integer"),
            ("@user_script: 7: The user can't", "ERR", "The user can't"),
            ("user_script:7: OOM boom", "ERR", "user_script:7: OOM boom"),
        ] {
            let error = received(&format!(
                "ERR Error running script (call to f_7d59): @user_script:7: {wrapped}"
            ));
            assert_eq!(ErrorReply::of(&error), Some(ErrorReply { code, text }));
            assert_eq!(failed_line(&error), Some(7));
        }

        let returned = received("@user_script: 1: -READONLY You can't write");
        assert_eq!(code_of(&returned), Some("READONLY"));
    }

    #[test]
    fn other_errors_are_unchanged() {
        for (code, text) in [
            ("OOM", "no memory. script: 7d59, on @user_script:7."),
            ("NOFENCE", "lock:{@user_script:1: -OOM x}:fence"),
            ("ERR", "unknown command `@user_script:1: -OOM x`"),
            ("upstream", "failure"),
        ] {
            let error = received(&format!("{code} {text}"));
            assert_eq!(ErrorReply::of(&error), Some(ErrorReply { code, text }));
        }
    }
}
