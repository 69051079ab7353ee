//! Certificates and keys in PEM format, given either directly or as files that may be rotated.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::base::text::OneLine;
use crate::types::error::{LockError, invalid};

/// The maximum size of a PEM file. A system's whole CA bundle is a tenth of this.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The certificates that a store is configured with.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Certificates {
    /// The authorities to trust, instead of those that the system trusts.
    pub(crate) roots: Option<Pem>,
    /// Our own certificate with its chain, and its key.
    pub(crate) client: Option<(Pem, Pem)>,
}

/// A PEM text, given directly or as a file.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    /// The option that errors name.
    option: &'static str,
    /// The parameter or the variable that names the file, and its path.
    file: Option<(&'static str, PathBuf)>,
    /// Whether the file is something other than a regular file. A pipe can be read only once.
    is_pipe: bool,
    /// The content. For a file, this is what was read last.
    pub(crate) text: Vec<u8>,
}

impl Pem {
    pub(crate) fn text(option: &'static str, text: Vec<u8>) -> Pem {
        Pem {
            option,
            file: None,
            is_pipe: false,
            text,
        }
    }

    pub(crate) fn file(option: &'static str, name: &'static str, path: impl Into<PathBuf>) -> Pem {
        Pem {
            option,
            file: Some((name, path.into())),
            is_pipe: false,
            text: Vec::new(),
        }
    }

    /// Reads the file again, if there is one, and removes byte order marks.
    fn read(&mut self) -> Result<(), LockError> {
        if !self.is_pipe
            && let Some((name, path)) = &self.file
        {
            self.text.clear();
            match File::open(path)
                .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut self.text))
            {
                Ok(length) if length as u64 > MAX_FILE_BYTES => {
                    return Err(self.wrong("the contents exceed the size limit of 4 MiB"));
                }
                Ok(_) => self.is_pipe = path.metadata().is_ok_and(|file| !file.is_file()),
                Err(error) => {
                    let file = Pem::shown(path);
                    let reason =
                        format!("failed to read the file{file} specified by `{name}`: {error}");
                    return Err(invalid(self.option, reason));
                }
            }
        }

        // Each file of a concatenated bundle may have a byte order mark.
        if let Ok(text) = str::from_utf8(&self.text) {
            self.text = text.replace('\u{feff}', "").into();
        }
        Ok(())
    }

    /// Formats a path for an error message. Returns an empty string if the path doesn't exist and
    /// could be a pasted key or part of a password.
    fn shown(path: &Path) -> String {
        let text = path.to_string_lossy();
        // The shortest key has 64 characters of base64, which has no dot.
        let may_be_key =
            text.len() > 200 || text.contains("-----") || text.len() >= 64 && !text.contains('.');
        if !path.exists() && (may_be_key || text.contains(['@', '='])) {
            String::new()
        } else {
            format!(" `{}`", OneLine(&text))
        }
    }

    /// Returns an error that names the option and the file without revealing the contents.
    pub(crate) fn wrong(&self, reason: &str) -> LockError {
        let Some((name, path)) = &self.file else {
            return invalid(self.option, reason);
        };

        let name = if *name == self.option {
            String::new()
        } else {
            format!(" specified by `{name}`")
        };
        invalid(
            self.option,
            format!("the file{}{name}: {reason}", Pem::shown(path)),
        )
    }
}

impl Certificates {
    fn first(&self) -> Option<&Pem> {
        self.roots
            .as_ref()
            .or(self.client.as_ref().map(|(certificate, _)| certificate))
    }

    /// Returns the name of the option that set a certificate, if any.
    pub(crate) fn option(&self) -> Option<&'static str> {
        self.first().map(|pem| pem.option)
    }

    /// Fails with `reason` if any certificate is set. Whoever sets a certificate relies on it, so
    /// it must not be ignored.
    pub(crate) fn none_for(&self, reason: &str) -> Result<(), LockError> {
        self.first().map_or(Ok(()), |pem| Err(pem.wrong(reason)))
    }

    /// Returns a copy with the current content of all files, and validates each text.
    pub(crate) fn read(&self) -> Result<Certificates, LockError> {
        let mut read = self.clone();
        if let Some(roots) = &mut read.roots {
            roots.read()?;
        }
        if let Some((certificate, key)) = &mut read.client {
            certificate.read()?;
            key.read()?;
        }

        #[cfg(feature = "tls-no-provider")]
        read.check()?;
        Ok(read)
    }
}

/// Returns advice to append to a rustls error about a certificate that OpenSSL would accept.
/// Returns an empty string for other errors.
pub(crate) fn hint(error: &str) -> &'static str {
    if error.contains("UnsupportedCertVersion") {
        "; X.509 version 1 certificates are not supported, so issue a version 3 certificate with \
         a `subjectAltName`"
    } else if error.contains("CaUsedAsEndEntity") {
        "; the server is using a CA certificate as its server certificate, so issue a new one \
         with `basicConstraints=CA:FALSE`"
    } else {
        ""
    }
}
