//! The paths of distlock's znodes. Its own begin with `%` and a lower-case letter, which no escaped
//! key does.

use std::fmt::Write;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use sha2::{Digest, Sha256};

use crate::error::{LockError, invalid};
use crate::store::is_listed;

const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'/');

/// A longer name is cut, and ends with a hash. All paths of a session must fit into one packet.
const MAX_NAME_BYTES: usize = 200;
const CUT: &str = "%~";

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) root: String,
}

impl Layout {
    pub(super) fn new(path: &str) -> Result<Layout, LockError> {
        let path = match path.trim_end_matches('/') {
            "" => "distlock",
            path => path,
        };
        let is_name = |name: &str| {
            !["", ".", ".."].contains(&name) && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if !path.split('/').all(is_name) || path.len() > MAX_NAME_BYTES {
            return Err(invalid(
                "url",
                "the path must be names of printable ASCII between single slashes, in at most 200 \
                 bytes",
            ));
        }
        Ok(Layout {
            root: format!("/{path}"),
        })
    }

    pub(super) fn parent(&self, key: &str) -> String {
        format!("{}/{}", self.root, name(key))
    }

    /// Curator orders by what follows `lock-`. The UUID keeps a name from coming back after its
    /// parent was deleted.
    pub(super) fn new_node(&self, key: &str) -> String {
        format!("{}/_c_{}-lock-", self.parent(key), crate::task::uuid())
    }

    pub(super) fn results(&self) -> String {
        format!("{}/%results", self.root)
    }

    /// Results are spread over 256 folders, so that each can be listed.
    pub(super) fn folder(&self, number: u8) -> String {
        format!("{}/{number:02x}", self.results())
    }

    /// The folder of a key's result.
    pub(super) fn folder_of(&self, key: &str) -> String {
        self.folder(Sha256::digest(key).first().copied().unwrap_or_default())
    }

    pub(super) fn result(&self, key: &str) -> String {
        // A list has to tell the key from the name. No session owns a result, so that name may be
        // long.
        format!(
            "{}/{}",
            self.folder_of(key),
            if is_listed(key) {
                escaped(key)
            } else {
                name(key)
            }
        )
    }

    pub(super) fn base(&self) -> String {
        format!("{}/%tokens", self.root)
    }
}

/// The data of a parent znode that distlock creates: the key if the name doesn't tell it, or else a
/// mark. A client can't tell a container from somebody's persistent znode in another way.
pub(super) fn parent_data(key: &str) -> &[u8] {
    // Each byte may be escaped as three.
    if 3 * key.len() > MAX_NAME_BYTES && name(key).contains(CUT) {
        key.as_bytes()
    } else {
        b"distlock"
    }
}

/// Returns `None` for a name that was cut.
pub(super) fn key_of(name: &str) -> Option<String> {
    (!name.contains(CUT)).then(|| percent_decode_str(name).decode_utf8_lossy().into_owned())
}

fn escaped(key: &str) -> String {
    let (dot, rest) = key
        .strip_prefix('.')
        .map_or(("", key), |rest| ("%2E", rest));
    format!("{dot}{}", utf8_percent_encode(rest, ESCAPED))
}

fn name(key: &str) -> String {
    let mut name = escaped(key);
    if name.len() > MAX_NAME_BYTES {
        name.truncate(100);
        name.push_str(CUT);
        for byte in Sha256::digest(key) {
            let _ = write!(name, "{byte:02x}");
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_become_single_names() {
        for (key, expected) in [
            ("order:42", "order:42"),
            ("a/b%", "a%2Fb%25"),
            ("..", "%2E."),
            ("ä\0\x7f", "%C3%A4%00%7F"),
        ] {
            assert_eq!(name(key), expected);
        }
        let [one, other] = ["a", "b"].map(|end| name(&format!("{:-<1023}{end}", "")));
        assert!(one != other && one.len() == 166);
    }
}
