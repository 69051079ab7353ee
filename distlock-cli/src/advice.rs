//! The command's names for the library's methods and settings.

use distlock::__private::Advice;

/// Returns the wording of a piece of advice in the library's messages.
pub(crate) fn wording(advice: Advice) -> &'static str {
    match advice {
        Advice::SetWait => "use `--wait`",
        Advice::ResolveOrForgetDoubt => "run `distlock resolve` or `distlock forget --in-doubt`",
        Advice::DecideDoubt => {
            "run `distlock resolve` if so, or `distlock forget --in-doubt` if not"
        }
        Advice::ForgetDoubt => "pass `--in-doubt`",
        Advice::PreventDoubt => "For future runs, use `--definite` for exit codes",
        Advice::StopJob => "stop the replica",
        Advice::ResumeJob => "use `distlock resume`",
        Advice::RemoveJob => "run `distlock remove-job`",
        Advice::Migrate => "run `distlock migrate`",
        Advice::Schema => "`?schema=` in the URL",
        Advice::RootCertificates => "`--cacert`",
        Advice::ClientCertificate => "`--cert`",
        // The job's replicas may be services or commands.
        Advice::TriggerPoll => "`trigger_poll` or `--trigger-poll`",
    }
}

/// Returns the command's name for the option in a `LockError::InvalidOption`.
pub(crate) fn option(option: &str) -> &str {
    match option {
        "client_certificate" => "--cert",
        "client_key" => "--cert-key",
        "command_timeout" => "--timeout",
        "keep_doubt" => "--keep-doubt",
        "mode" => "--read",
        "replica_acks" => "--replica-acks",
        "root_certificates" => "--cacert",
        "start_within" => "--start-within",
        "time" => "--for",
        "trigger_poll" => "--trigger-poll",
        _ => option,
    }
}
