//! The options whose values are keywords, such as `on_lost = finish`, `release = background` and
//! `mode = read`.
//!
//! A keyword never refers to a variable.

use syn::Expr;

use crate::parse::literal::Literal;
use crate::parse::suggest;

/// A keyword. It stands for a variant of `OnLost`, `OnDrop`, `Release` or `Mode`.
#[derive(Clone, Copy, PartialEq)]
#[cfg_attr(test, derive(Debug))]
pub(crate) enum Word {
    Cancel,
    Finish,
    Confirmed,
    Background,
    Exclusive,
    Read,
    Write,
}

/// The keywords of one option.
pub(crate) struct Words {
    pub(crate) option: &'static str,
    /// The list of keywords, formatted for error messages.
    listed: &'static str,
    /// Each keyword, its variant and its aliases. If the user writes an alias, the error suggests
    /// the keyword.
    known: &'static [(&'static str, Word, &'static [&'static str])],
}

pub(crate) const ON_LOST: Words = Words {
    option: "on_lost",
    listed: "`cancel` or `finish`",
    known: &[("cancel", Word::Cancel, &[]), ("finish", Word::Finish, &[])],
};

pub(crate) const ON_DROP: Words = Words {
    option: "on_drop",
    listed: "`cancel` or `finish`",
    known: &[
        ("cancel", Word::Cancel, &["abort", "stop"]),
        ("finish", Word::Finish, &["complete", "detach", "spawn"]),
    ],
};

pub(crate) const RELEASE: Words = Words {
    option: "release",
    listed: "`confirmed` or `background`",
    known: &[
        (
            "confirmed",
            Word::Confirmed,
            &["wait", "sync", "blocking", "foreground"],
        ),
        (
            "background",
            Word::Background,
            &["async", "detached", "spawn", "no_wait"],
        ),
    ],
};

pub(crate) const MODE: Words = Words {
    option: "mode",
    listed: "`exclusive`, `read` or `write`",
    known: &[
        (
            "exclusive",
            Word::Exclusive,
            &["mutex", "single", "unique", "x"],
        ),
        (
            "read",
            Word::Read,
            &[
                "reader",
                "readers",
                "readonly",
                "read_only",
                "share",
                "shared",
                "r",
            ],
        ),
        // `rw` and `read_write` mean the exclusive side of a read-write lock.
        (
            "write",
            Word::Write,
            &["writer", "writers", "readwrite", "read_write", "rw", "w"],
        ),
    ],
};

impl Words {
    pub(crate) fn all(&self) -> impl Iterator<Item = &'static str> {
        self.known.iter().map(|(word, ..)| *word)
    }

    /// Parses the option's value. The error suggests a keyword if the value resembles one.
    pub(crate) fn parse(&self, value: &Expr) -> Result<Word, String> {
        let path = match value {
            Expr::Path(path) => Some(&path.path),
            _ => None,
        };
        let found = self
            .known
            .iter()
            .find(|(word, ..)| path.is_some_and(|path| path.is_ident(word)));
        if let Some((_, word, _)) = found {
            return Ok(*word);
        }

        // For the suggestion, also recognize the runtime's `OnLost::Finish`, and a quoted keyword.
        let last = path
            .and_then(|path| path.segments.last())
            .map(|last| last.ident.to_string());
        let text = Literal::of(value).and_then(|literal| literal.text());
        let written = last.or(text).unwrap_or_default().to_lowercase();

        let Self { option, listed, .. } = self;
        let meant = self
            .canonical(&written)
            .or_else(|| suggest::nearest(&written, self.all()));
        Err(match meant {
            Some(meant) => {
                format!("`{option}` must be {listed}; did you mean `{option} = {meant}`?")
            }
            None => format!("`{option}` must be {listed}"),
        })
    }

    /// Returns the keyword for `name`, which may be the keyword itself or an alias.
    pub(crate) fn canonical(&self, name: &str) -> Option<&'static str> {
        let canonical = self
            .known
            .iter()
            .find(|(word, _, aliases)| *word == name || aliases.contains(&name));
        canonical.map(|(word, ..)| *word)
    }
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::{MODE, ON_LOST, RELEASE, Word};

    #[test]
    fn each_keyword_is_parsed() {
        assert_eq!(ON_LOST.parse(&parse_quote!(cancel)), Ok(Word::Cancel));
        assert_eq!(ON_LOST.parse(&parse_quote!(finish)), Ok(Word::Finish));
        assert_eq!(RELEASE.parse(&parse_quote!(confirmed)), Ok(Word::Confirmed));
        assert_eq!(
            RELEASE.parse(&parse_quote!(background)),
            Ok(Word::Background)
        );
        assert_eq!(MODE.parse(&parse_quote!(exclusive)), Ok(Word::Exclusive));
        assert_eq!(MODE.parse(&parse_quote!(read)), Ok(Word::Read));
        assert_eq!(MODE.parse(&parse_quote!(write)), Ok(Word::Write));
    }

    #[test]
    fn other_spellings_of_a_mode_suggest_the_right_one() {
        let table: [(syn::Expr, _); 12] = [
            (parse_quote!("read"), "read"),
            (parse_quote!(Mode::Read), "read"),
            (parse_quote!(distlock::Mode::Exclusive), "exclusive"),
            (parse_quote!(READ), "read"),
            (parse_quote!(raed), "read"),
            (parse_quote!(shared), "read"),
            (parse_quote!("Shared"), "read"),
            (parse_quote!(reader), "read"),
            (parse_quote!(writer), "write"),
            (parse_quote!(rw), "write"),
            (parse_quote!(exlusive), "exclusive"),
            (parse_quote!(mutex), "exclusive"),
        ];
        for (written, meant) in table {
            let message = format!(
                "`mode` must be `exclusive`, `read` or `write`; did you mean `mode = {meant}`?"
            );
            assert_eq!(MODE.parse(&written), Err(message));
        }
    }

    #[test]
    fn unrelated_values_produce_no_suggestion() {
        for written in [
            parse_quote!(3),
            parse_quote!(true),
            parse_quote!(upgradable),
            parse_quote!(mode),
            parse_quote!(f()),
        ] {
            assert_eq!(
                MODE.parse(&written),
                Err("`mode` must be `exclusive`, `read` or `write`".to_owned())
            );
        }
    }
}
