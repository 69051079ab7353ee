//! The argument names, and the tables used to suggest a replacement for an unknown name.

use crate::parse::suggest;
use crate::parse::words::MODE;

/// The arguments of `#[distributed_lock]` and `#[once]`, each with an example value, in the order
/// of the documentation. Users copy these values from error messages, so none of them may turn a
/// protection off.
const ARGUMENTS: &[(&str, &str)] = &[
    ("key", "\"order:<id>\""),
    ("global", ""),
    ("keys", "[\"account:<from>\", \"account:<to>\"]"),
    ("ttl", "\"30s\""),
    ("retry", "3"),
    ("backoff", "\"50ms..800ms\""),
    ("wait", "\"5s\""),
    ("idempotent", "\"24h\""),
    ("name", "\"pay\""),
    ("fingerprint", "amount"),
    ("skip", ""),
    ("at_most_once", ""),
    ("definite", "PayError::Declined"),
    ("recover", "find_charge(id)"),
    ("settle", "\"2m\""),
    ("keep_doubt", "\"365d\""),
    ("watchdog", "true"),
    ("min_hold", "\"1s\""),
    ("max_hold", "\"5m\""),
    ("on_lost", "cancel"),
    ("on_drop", "finish"),
    ("release", "background"),
    ("or_else", "|error| .."),
    ("lease", "lease"),
    ("fencing_token", "token"),
    ("mode", "write"),
    ("permits", "3"),
    ("reentrant", "true"),
    ("blocking", ""),
    ("allow", ""),
    ("manager", "self.locks"),
    ("crate", "my::distlock"),
];

/// The arguments of `#[scheduled]`. Those with an empty example use the one in [`ARGUMENTS`].
const JOB_ARGUMENTS: &[(&str, &str)] = &[
    ("key", ""),
    ("every", "\"1h\""),
    ("cron", "\"0 2 * * *\""),
    ("tz", "\"Europe/Berlin\""),
    ("start_within", "\"4h\""),
    ("attempts", "3"),
    ("due", "due"),
    ("ttl", ""),
    ("max_hold", ""),
    ("on_lost", ""),
    ("lease", ""),
    ("fencing_token", ""),
    ("or_else", ""),
    ("manager", ""),
    ("crate", ""),
];

const JOB_ALIASES: &[(&str, &[&str])] = &[
    ("key", &["name", "id", "job"]),
    ("every", &["interval", "period", "fixed_rate", "rate"]),
    ("cron", &["schedule", "at", "expression"]),
    ("tz", &["zone", "timezone", "time_zone"]),
    ("start_within", &["wait", "starting_deadline", "misfire"]),
    ("attempts", &["tries", "max_attempts"]),
    ("max_hold", &["timeout", "lock_at_most_for"]),
];

const JOB_ADVICE: &[(&[&str], &str)] = &[
    (
        &["retry", "retries"],
        "use `attempts`, which also counts the first run, so one retry is `attempts = 2`",
    ),
    (
        &["deadline"],
        "use `start_within` for how late a run may start, or `max_hold` for how long it may take",
    ),
    (
        &["min_hold", "lock_at_least_for", "idempotent"],
        "a job already runs only once per scheduled time, so remove this argument",
    ),
    (
        &["allow"],
        "confirm a rule in the `#[once]` or `#[distributed_lock]` attribute that its error names",
    ),
    (
        &["global"],
        "a job's key doesn't need a placeholder, so remove this argument",
    ),
];

/// The argument names of one attribute, with its aliases and advice for unknown names.
pub(crate) struct Names {
    arguments: &'static [(&'static str, &'static str)],
    aliases: &'static [(&'static str, &'static [&'static str])],
    advice: &'static [(&'static [&'static str], &'static str)],
}

pub(crate) const LOCK: Names = Names {
    arguments: ARGUMENTS,
    aliases: ALIASES,
    advice: ADVICE,
};

pub(crate) const JOB: Names = Names {
    arguments: JOB_ARGUMENTS,
    aliases: JOB_ALIASES,
    advice: JOB_ADVICE,
};

/// The names that other libraries use for each argument. Aliases are only suggested, never
/// accepted.
const ALIASES: &[(&str, &[&str])] = &[
    ("key", &["id", "lock", "lock_name", "resource"]),
    ("ttl", &["lease_time", "ex", "px"]),
    ("retry", &["retries", "max_retries"]),
    (
        "backoff",
        &["delay", "retry_delay", "retry_interval", "sleep"],
    ),
    (
        "wait",
        &[
            "timeout",
            "fair",
            "queue",
            "wait_time",
            "wait_timeout",
            "acquire_timeout",
        ],
    ),
    (
        "watchdog",
        &["renew", "auto_renew", "renewal", "keep_alive", "heartbeat"],
    ),
    (
        "min_hold",
        &["lock_at_least_for", "at_least", "min_time", "cooldown"],
    ),
    ("max_hold", &["lock_at_most_for", "max_lease", "max_time"]),
    (
        "idempotent",
        &["idempotency", "dedup", "deduplicate", "remember", "cache"],
    ),
    ("fingerprint", &["payload", "request_hash", "hash"]),
    ("at_most_once", &["exactly_once", "only_once"]),
    ("recover", &["recovery", "reconcile", "on_doubt"]),
    (
        "on_drop",
        &["on_cancel", "on_disconnect", "detach", "shield", "spawn"],
    ),
    ("blocking", &["sync", "synchronous"]),
    ("release", &["unlock", "async_release"]),
    ("or_else", &["fallback", "on_error", "default"]),
    ("fencing_token", &["token", "fence", "fencing"]),
    (
        "manager",
        &["client", "redis", "pool", "connection", "backend"],
    ),
    (
        "mode",
        &["access", "kind", "lock_mode", "rw_lock", "rwlock"],
    ),
    (
        "permits",
        &[
            "concurrency",
            "max_concurrency",
            "max_holders",
            "semaphore",
            "slots",
        ],
    ),
];

/// Names that correspond to no single argument, each with advice on what to write.
const ADVICE: &[(&[&str], &str)] = &[
    (
        &["timeout", "deadline"],
        "use `ttl` for the lease duration, `wait` for how long to wait for the lock, or \
         `max_hold` for the maximum time to hold it",
    ),
    (
        &[
            "expire",
            "expires",
            "expiry",
            "expiration",
            "duration",
            "ex",
            "px",
        ],
        "use `ttl` for how long the lock stays held after a crash or, if the function saves its \
         result, `idempotent` for how long to keep that result",
    ),
    (
        &[
            "attempts",
            "tries",
            "max_attempts",
            "retries",
            "max_retries",
        ],
        "use `retry` for the number of additional attempts to acquire the lock. It never reruns a \
         function that has failed",
    ),
    (
        &["once", "idempotency_key"],
        "to run the work only once, use `#[once]`, and put the ID of the work in `key`",
    ),
    (
        &["limit"],
        "to let several calls hold the lock at the same time, set `permits`",
    ),
    (
        &["rate", "rate_limit"],
        "to set a rate limit of ten calls per second, for example, write \
         `permits = 10, min_hold = \"1s\"` and set `wait`",
    ),
    (
        &["prefix"],
        "write the prefix in the key, as in `key = \"shop:order:<id>\"`",
    ),
    (
        &["every", "interval", "schedule", "cron"],
        "to run a job on a schedule on only one replica, use `#[scheduled(key = \"report\", every \
         = \"1h\")]`",
    ),
    (
        &["skip_all"],
        "list only the parameters that don't affect the work, as in `skip(db, request_id)`",
    ),
    (
        &["skip_if_busy", "on_busy", "try_lock", "nowait"],
        "to skip a call when the lock is busy, write `wait = \"0s\"` and \
         `or_else = |error| if error.is_busy() { Ok(()) } else { Err(error.into()) }`",
    ),
];

impl Names {
    pub(crate) fn all(&self) -> impl Iterator<Item = &'static str> {
        self.arguments.iter().map(|(name, _)| *name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.all().any(|known| known == name)
    }

    /// Guesses which argument the user meant by `name`. Tries the aliases first, then the lock
    /// modes, and then the closest spelling.
    pub(crate) fn meant(&self, name: &str) -> Option<&'static str> {
        match self
            .aliases
            .iter()
            .find(|(_, others)| others.contains(&name))
        {
            Some((meant, _)) => Some(meant),
            None if self.has("mode") && MODE.canonical(name).is_some() => Some("mode"),
            None => suggest::nearest(name, self.all()),
        }
    }

    /// Returns the error message for the unknown argument `name`.
    pub(crate) fn unknown(&self, name: &str) -> String {
        if let Some((_, advice)) = self.advice.iter().find(|(names, _)| names.contains(&name)) {
            return format!("unknown argument `{name}`; {advice}");
        }

        let Some(meant) = self.meant(name) else {
            let list: Vec<_> = self.all().map(|name| format!("`{name}`")).collect();
            return format!(
                "unknown argument `{name}`; expected one of {}",
                list.join(", ")
            );
        };

        let value = MODE
            .canonical(name)
            .map_or_default(|mode| format!(" = {mode}"));
        format!("unknown argument `{name}`; did you mean `{meant}{value}`?")
    }
}

/// Returns an example value of an argument, for error messages.
pub(crate) fn example(name: &str) -> &'static str {
    let found = ARGUMENTS
        .iter()
        .chain(JOB_ARGUMENTS)
        .find(|(known, _)| *known == name);
    found.map_or("..", |(_, example)| example)
}

#[cfg(test)]
mod tests {
    use super::{JOB, LOCK, MODE};

    #[test]
    fn aliases_and_typos_suggest_the_right_argument() {
        let table = [
            ("timeout", Some("wait")),
            ("px", Some("ttl")),
            ("lease_time", Some("ttl")),
            ("retries", Some("retry")),
            ("resource", Some("key")),
            ("retry_interval", Some("backoff")),
            ("fair", Some("wait")),
            ("wachdog", Some("watchdog")),
            ("tll", Some("ttl")),
            ("retyr", Some("retry")),
            ("rwlock", Some("mode")),
            ("shared", Some("mode")),
            ("write", Some("mode")),
            ("semaphore", Some("permits")),
            ("permit", Some("permits")),
            ("colour", None),
        ];
        for (name, argument) in table {
            assert_eq!(LOCK.meant(name), argument, "for `{name}`");
        }
    }

    #[test]
    fn a_mode_used_as_an_argument_name_suggests_the_mode_argument() {
        assert_eq!(
            LOCK.unknown("shared"),
            "unknown argument `shared`; did you mean `mode = read`?"
        );
        assert_eq!(
            LOCK.unknown("rwlock"),
            "unknown argument `rwlock`; did you mean `mode`?"
        );
    }

    #[test]
    fn every_alias_maps_to_an_argument_and_is_not_one_itself() {
        for names in [LOCK, JOB] {
            for (argument, aliases) in names.aliases {
                assert!(names.has(argument), "`{argument}`");
                assert!(
                    !aliases.iter().any(|alias| names.has(alias)),
                    "of `{argument}`"
                );
                assert!(
                    !aliases.iter().any(|alias| MODE.canonical(alias).is_some()),
                    "of `{argument}`"
                );
            }
        }
    }
}
