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

/// PEM data, given either directly or as a file.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    /// The name of the option to mention in errors.
    option: &'static str,
    /// The name of the parameter or environment variable that specified the file, and the file's
    /// path.
    file: Option<(&'static str, PathBuf)>,
    /// Whether the path refers to a pipe or another special file. Such a file isn't reloaded,
    /// because a pipe can be read only once.
    is_pipe: bool,
    /// The PEM data. For a file, these are the most recently read contents.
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
            && let Some((_, path)) = &self.file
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
                    let reason = format!("failed to read {}: {error}", self.described(path));
                    return Err(invalid(self.option, reason));
                }
            }
        }

        // Remove byte order marks everywhere, because each file in a concatenated bundle may start
        // with one.
        if let Ok(text) = str::from_utf8(&self.text) {
            self.text = text.replace('\u{feff}', "").into();
        }
        Ok(())
    }

    /// Formats a path for an error message. Returns an empty string if the path doesn't exist and
    /// could be a pasted key or part of a password.
    fn shown(path: &Path) -> String {
        let text = path.to_string_lossy();
        // Treat a long string without a dot as a possible private key. Even the shortest key takes
        // 64 characters in base64, and base64 never contains a dot.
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
        match &self.file {
            Some((_, path)) => invalid(self.option, format!("{}: {reason}", self.described(path))),
            None => invalid(self.option, reason),
        }
    }

    /// Describes the file, and what specified it unless that is the option that the error names.
    fn described(&self, path: &Path) -> String {
        let file = Pem::shown(path);
        match &self.file {
            Some((name, _)) if *name != self.option => {
                format!("the file{file} specified by `{name}`")
            }
            _ => format!("the file{file}"),
        }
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

    /// Fails with `reason` if any certificate is configured. A user who configures a certificate
    /// expects it to be used, so we must not silently ignore it.
    pub(crate) fn none_for(&self, reason: &str) -> Result<(), LockError> {
        self.first().map_or(Ok(()), |pem| Err(pem.wrong(reason)))
    }

    /// Reads all the files again, validates the PEM data, and returns an updated copy.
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

/// Returns advice to append to a rustls error about a certificate, or an empty string if we have
/// none.
pub(crate) fn hint(error: &str) -> &'static str {
    if error.contains("UnsupportedCertVersion") {
        "; X.509 version 1 certificates are not supported, so issue a version 3 certificate with \
         a `subjectAltName`"
    } else if error.contains("CaUsedAsEndEntity") {
        "; the server is using a CA certificate as its server certificate, so issue a new one \
         with `basicConstraints=CA:FALSE` and a `subjectAltName`"
    } else if error.contains("UnknownIssuer") {
        "; set `?cacert=` to the certificate of the CA that signed the server's certificate"
    } else if error.contains("not valid for name") {
        "; connect to a name in the certificate's `subjectAltName`, or issue a certificate that \
         names this host"
    } else {
        ""
    }
}
