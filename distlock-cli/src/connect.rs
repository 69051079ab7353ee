//! Builds a lock manager from the command-line options.
//!
//! The library reads the environment variables, and each option overrides the corresponding
//! variable.

use std::path::PathBuf;

use distlock::{LockManager, LockManagerBuilder, ServerCheck};

use crate::arguments::{Store, prefix_setting, unquoted};
use crate::failure::{Failure, USAGE, note};
use crate::output::Output;
use crate::quoting::quoted;
use crate::target::Target;

impl Store {
    /// Connects to the store. With `migrate`, creates its tables first, so that connecting doesn't
    /// warn that they are missing.
    pub(crate) async fn connect(&self, output: Output, migrate: bool) -> Result<Target, Failure> {
        let mut builder = self.builder()?;
        if migrate {
            builder = builder.migrate(true);
        }

        let locks = builder.build().await?;
        let setting = self
            .prefix
            .clone()
            .or_else(|| variable("DISTLOCK_STORE_PREFIX"));

        Ok(Target {
            locks,
            prefix: LockManager::prefix_in_use(&self.url()?, setting.as_deref()),
            options: self.options(),
            has_url_option: self.url.is_some(),
            output,
        })
    }

    /// Returns the options that another command needs to reach the same keys, except for `--url`.
    /// Each one starts with a space.
    fn options(&self) -> String {
        let path = |file: &Option<PathBuf>| file.as_ref().map(|it| it.display().to_string());
        let given = [
            ("store-prefix", self.prefix.clone()),
            ("replica-acks", self.replica_acks.map(|it| it.to_string())),
            ("cacert", path(&self.cacert)),
            ("cert", path(&self.cert)),
            ("cert-key", path(&self.cert_key)),
        ];

        let option =
            |(name, value): (_, Option<String>)| Some(format!(" --{name}={}", quoted(&value?)));
        given.into_iter().filter_map(option).collect()
    }

    /// Returns the store's URL from `--url` or `DISTLOCK_URL`.
    pub(crate) fn url(&self) -> Result<String, Failure> {
        let unset = || {
            Failure::with(
                USAGE,
                "no store is configured; pass `--url redis://host` or set DISTLOCK_URL",
            )
        };

        self.url
            .clone()
            .or_else(|| variable("DISTLOCK_URL"))
            .filter(|url| !url.trim().is_empty())
            .ok_or_else(unset)
    }

    /// Returns a builder configured from the environment, with command-line options taking
    /// precedence.
    pub(crate) fn builder(&self) -> Result<LockManagerBuilder, Failure> {
        let mut builder = LockManager::builder().url(self.url()?).env();

        // `doctor` reports the replicas. Other subcommands shouldn't query them on each run.
        builder = builder.skip_check(ServerCheck::Replication);

        if let Some(prefix) = &self.prefix {
            if prefix.is_empty() {
                note(
                    "warning: `--store-prefix` is empty, so this command won't share locks with \
                     services that use the default prefix `lock:`",
                );
            }

            // Set the prefix in two ways. Passing it to `config()` makes the library warn about a
            // suspicious prefix, and passing it to `prefix()` overrides the environment variable.
            let as_text = prefix_setting(prefix).map_err(|why| Failure::with(USAGE, why))?;
            builder = builder.config(as_text).prefix(prefix);
        }

        if let Some(acks) = self.replica_acks {
            builder = builder.replica_acks(acks);
        }
        if let Some(owner) = &self.owner {
            builder = builder.owner(owner);
        }
        if let Some(timeout) = self.timeout {
            builder = builder.connect_timeout(timeout).command_timeout(timeout);
        }
        if let Some(file) = &self.cacert {
            builder = builder.root_certificates_file(file);
        }

        if self.cert.is_none() && self.cert_key.is_none() {
            return Ok(builder);
        }

        // The builder needs both files in one call. If only one was passed as an option, read the
        // other path from its environment variable.
        let file = |option: &Option<PathBuf>, name| {
            option.clone().or_else(|| variable(name).map(PathBuf::from))
        };
        match file(&self.cert, "DISTLOCK_CERT").zip(file(&self.cert_key, "DISTLOCK_CERT_KEY")) {
            Some((certificate, key)) => Ok(builder.client_certificate_files(certificate, key)),
            None => Err(Failure::with(
                USAGE,
                "`--cert` and `--cert-key` must be used together, but only one of them is set",
            )),
        }
    }
}

/// Reads an environment variable, and strips surrounding quotes and whitespace. An empty value is
/// treated as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .map(|text| unquoted(&text).to_owned())
        .filter(|text| !text.is_empty())
}
