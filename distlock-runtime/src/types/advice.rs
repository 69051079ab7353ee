//! The phrases with which messages name a method or a setting.
//!
//! The `distlock` command has other names for these than the library has, and shows the library's
//! errors, findings and log. A message therefore interpolates an [`Advice`], and the command supplies
//! its own wording for each one.

use std::fmt;
use std::sync::OnceLock;

/// The wording of a program whose users don't call the library. It is a global because messages are
/// also built where no lock manager is at hand, such as in `Display`.
static WORDING: OnceLock<fn(Advice) -> &'static str> = OnceLock::new();

/// Something that a message tells its reader to do or to set.
#[derive(Clone, Copy, Debug)]
pub enum Advice {
    /// Wait for a busy lock.
    SetWait,
    /// Record whether an in-doubt key's work was done.
    ResolveOrForgetDoubt,
    /// Like `ResolveOrForgetDoubt`, but explains which of the two applies when.
    DecideDoubt,
    /// Clear a key that is in doubt.
    ForgetDoubt,
    /// Keep later calls from leaving their keys in doubt.
    PreventDoubt,
    /// Stop scheduling a job in this process.
    StopJob,
    /// Resume a paused job.
    ResumeJob,
    /// Remove a job from the store.
    RemoveJob,
    /// Create or repair the tables.
    Migrate,
    /// The setting for PostgreSQL's schema.
    Schema,
    /// The setting for the trusted certificate authorities.
    RootCertificates,
    /// The setting for the client's certificate.
    ClientCertificate,
    /// The setting for how often replicas poll for triggers.
    TriggerPoll,
}

impl Advice {
    /// Sets the wording of all messages in this process. Only the first call has an effect.
    pub fn set_wording(wording: fn(Advice) -> &'static str) {
        let _ = WORDING.set(wording);
    }

    fn in_code(self) -> &'static str {
        match self {
            Advice::SetWait => "set `wait`",
            Advice::ResolveOrForgetDoubt => "call `resolve` or `forget_doubt`",
            Advice::DecideDoubt => {
                "run `distlock resolve` if so, or `distlock forget --in-doubt` if not (in code, \
                 `resolve` or `forget_doubt`)"
            }
            Advice::ForgetDoubt => "call `forget_doubt`",
            Advice::PreventDoubt => "For future calls, use `recover`, and `definite` for errors",
            Advice::StopJob => "call `stop_job`",
            Advice::ResumeJob => "call `resume_job`",
            Advice::RemoveJob => "call `remove_job`",
            Advice::Migrate => "call `LockManager::migrate`",
            Advice::Schema => "`.schema()` on the builder",
            Advice::RootCertificates => "`root_certificates`",
            Advice::ClientCertificate => "`client_certificate`",
            Advice::TriggerPoll => "`trigger_poll`",
        }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let worded = WORDING.get().map(|wording| wording(*self));
        f.write_str(worded.unwrap_or_else(|| self.in_code()))
    }
}
