//! Prints a key as a single shell word that yields exactly that key when pasted into a command.
//!
//! | Key | Printed as |
//! |---|---|
//! | An ordinary key | `order:42` |
//! | A key with characters that a shell would interpret | `'order:42;true'` |
//! | A key with invisible characters | `"$(printf 'a\tb')"`, because dash has no `$'..'` |
//! | A key that quotes can't protect | `"$(printf '\377-key\377')"` |
//!
//! The last form wraps the key in two *markers*. They stop a leading `-` from being parsed as an
//! option, and stop the shell from stripping a trailing newline. They also tell `distlock` that any
//! whitespace or quotes around the key are intentional. The marker is a byte that never occurs in
//! UTF-8, so an ordinary key can't be mistaken for a wrapped key.

use std::ffi::OsStr;
use std::fmt::Write as _;

use crate::escape::{escaped, is_invisible};

const MARKER: u8 = 0o377;

/// The byte that represents NUL in a key that is wrapped in `MARKER` bytes, because a command-line
/// argument can't contain NUL. Like `MARKER`, it never occurs in UTF-8.
const NUL: u8 = 0o376;

/// Returns `key` as one word for `sh` or `bash`. The word contains no invisible characters.
pub(crate) fn quoted(key: &str) -> String {
    if needs_markers(key) {
        let format = printf_format(key);
        format!(r#""$(printf '\{MARKER:o}{format}\{MARKER:o}')""#)
    } else if key.contains(is_invisible) {
        format!(r#""$(printf '{}')""#, printf_format(key))
    } else if is_ordinary(key) {
        key.to_owned()
    } else {
        format!("'{}'", key.replace('\'', r"'\''"))
    }
}

/// Returns a command for `sh` or `bash` that prints `text`, and contains no invisible characters.
/// `printf` is built into the shell, so the limit on the size of a program's arguments doesn't apply.
pub(crate) fn printing(text: &str) -> String {
    if text.contains(is_invisible) {
        format!("printf -- '{}'", printf_format(text))
    } else {
        format!("printf %s '{}'", text.replace('\'', r"'\''"))
    }
}

/// Decodes an argument that isn't valid UTF-8 as a key wrapped in `MARKER` bytes.
pub(crate) fn unmarked(argument: &OsStr) -> Result<String, &'static str> {
    const INVALID: &str = "the key is not valid UTF-8";
    let [MARKER, key @ .., MARKER] = argument.as_encoded_bytes() else {
        return Err(INVALID);
    };

    let bytes = key.iter().map(|&byte| if byte == NUL { 0 } else { byte });
    String::from_utf8(bytes.collect()).map_err(|_| INVALID)
}

/// Returns whether `c` is visible, and has no special meaning in the middle of a shell word.
pub(crate) fn is_plain(c: char) -> bool {
    if c.is_ascii() {
        c.is_ascii_alphanumeric() || "_-.,:/@%+=#".contains(c)
    } else {
        !is_invisible(c)
    }
}

/// Returns whether `key` needs markers. Without them, either the shell couldn't pass it intact, or
/// `distlock` would parse it as an option or reject it as a scripting mistake.
fn needs_markers(key: &str) -> bool {
    let is_enclosed = |quote: char| key.starts_with(quote) && key.ends_with(quote);
    key.starts_with('-')
        || key != key.trim()
        || key.contains(['\0', '\r', '\u{feff}'])
        || is_enclosed('"')
        || is_enclosed('\'')
}

fn is_ordinary(key: &str) -> bool {
    // Quote a key that starts with a combining mark, which `escape_debug` detects. The mark has no
    // width, so the user couldn't otherwise select it to copy the key.
    let starts_well = |first: char| first != '#' && first.escape_debug().len() == 1;
    key.starts_with(starts_well) && key.chars().all(is_plain)
}

/// Returns a format string that makes `printf` print `key`.
///
/// Even punctuation is written in octal, because some versions of bash expand `!` or miscount
/// quotes inside `"$(..)"`.
fn printf_format(key: &str) -> String {
    let needs_escape = |c: char| c == '%' || !(c == ' ' || is_plain(c));
    escaped(key, needs_escape, |format, c| match c {
        '\t' | '\n' | '\r' => format.extend(c.escape_default()),
        '%' => format.push_str("%%"),
        '\0' => _ = write!(format, "\\{NUL:o}"),
        _ => {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                _ = write!(format, "\\{byte:03o}");
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_keys_are_not_quoted() {
        for key in [
            "order:42",
            "mail:a+b@c.org",
            "a/b-c_d.e",
            "p:x%3Ay",
            "user#7,page=2",
            "müller",
            "mu\u{308}ller",
            "注文:42",
        ] {
            assert_eq!(quoted(key), key);
        }
    }

    #[test]
    fn other_keys_use_the_simplest_form_that_works() {
        for (key, word) in [
            ("a b", "'a b'"),
            ("#7", "'#7'"),
            ("o'brien", r"'o'\''brien'"),
            (r"a\tb", r"'a\tb'"),
            ("\u{301}", "'\u{301}'"),
            ("a\tb", r#""$(printf 'a\tb')""#),
            ("a\u{200b}5%", r#""$(printf 'a\342\200\2135%%')""#),
            ("-v", r#""$(printf '\377-v\377')""#),
            ("a\0\n", r#""$(printf '\377a\376\n\377')""#),
        ] {
            assert_eq!(quoted(key), word);
        }
    }

    #[cfg(unix)]
    mod shells {
        use std::os::unix::ffi::OsStrExt;
        use std::process::Command;
        use std::{env, fs, io};

        use clap::Parser;

        use super::*;
        use crate::arguments::{self, Arguments};

        const CHARACTERS: &str = "an07ü日 '\"\\`$!~#%&*?()[]{},;<>|=:^-\0\u{1}\t\n\r\u{1b}\u{7f}\
                                  \u{81}\u{85}\u{a0}\u{301}\u{200b}\u{202e}\u{3164}\u{feff}";

        const PHRASES: [&str; 8] = [
            "$(touch x)",
            "`touch x`",
            "$HOME",
            "{a,b}",
            "a=~",
            "!!",
            "%s",
            "--json",
        ];

        #[test]
        fn a_printed_key_survives_a_round_trip_through_a_shell() -> io::Result<()> {
            let keys = random_keys();
            let words: Vec<_> = keys.iter().map(|key| quoted(key)).collect();
            assert!(!words.concat().contains(is_invisible));

            // These options make bash expand `!`, as it does in a terminal.
            let of_bash = evaluate("bash", "set -o history -o histexpand", &words)?;
            let of_sh = evaluate("sh", "", &words)?;

            assert_eq!((of_sh.len(), of_bash.len()), (keys.len(), keys.len()));
            for ((key, of_sh), of_bash) in keys.iter().zip(&of_sh).zip(&of_bash) {
                assert_eq!(of_sh, of_bash, "{key:?}");
                assert_eq!(key_of(of_sh).as_ref(), Some(key), "{}", quoted(key));
            }
            Ok(())
        }

        #[test]
        fn other_arguments_that_are_not_utf_8_are_rejected() {
            for argument in [&b"\xffa"[..], b"a\xff", b"\xff", b"\xfe", b"\xff\xfc\xff"] {
                assert_eq!(key_of(argument), None, "{argument:?}");
            }
        }

        /// Returns each character and phrase as a key, followed by random combinations of them.
        fn random_keys() -> Vec<String> {
            let characters = CHARACTERS.chars().map(String::from);
            let parts: Vec<_> = characters.chain(PHRASES.map(String::from)).collect();

            let mut random = fastrand::Rng::with_seed(1);
            let mut keys = parts.clone();
            for _ in 0..400 {
                let chosen = (0..random.usize(2..7)).filter_map(|_| random.choice(&parts));
                keys.push(chosen.map(String::as_str).collect());
            }
            keys
        }

        /// Runs `setup` in `shell`, and returns the arguments that the shell expands `words` to.
        fn evaluate(shell: &str, setup: &str, words: &[String]) -> io::Result<Vec<Vec<u8>>> {
            let folder = env::temp_dir().join(format!("distlock-keys-{}", std::process::id()));
            fs::create_dir_all(&folder)?;

            // The script's short name gives an unquoted `?` or `*` something to match.
            let lines = words.iter().map(|word| format!(r"printf '%s\0' {word}"));
            let script: Vec<_> = [setup.to_owned()].into_iter().chain(lines).collect();
            fs::write(folder.join("s"), script.join("\n"))?;

            let output = Command::new(shell)
                .arg("./s")
                .current_dir(&folder)
                .env("HOME", &folder)
                .env("HISTFILE", "")
                .output()?;
            let files = fs::read_dir(&folder)?.count();
            fs::remove_dir_all(&folder)?;
            assert!(output.status.success(), "{shell}: {output:?}");
            assert_eq!(files, 1, "{shell} has run part of a key");

            let printed = output.stdout.strip_suffix(b"\0").unwrap_or_default();
            Ok(printed.split(|byte| *byte == 0).map(Vec::from).collect())
        }

        /// Parses `argument` as the key of `pause`, which has the strictest checks.
        fn key_of(argument: &[u8]) -> Option<String> {
            let line = [&b"distlock"[..], b"pause", argument, b"--json"].map(OsStr::from_bytes);
            match Arguments::try_parse_from(line).ok()?.command {
                arguments::Command::Pause { key, .. } => Some(key),
                _ => None,
            }
        }
    }
}
