//! Tests that the advice in the macros' errors and warnings leads to code that compiles.

use crate::compiler::{RUSTC, root};

const PRELUDE: &str = "
    #![deny(warnings)]
    #![allow(dead_code, unused_imports, unused_variables)]
    use std::collections::{BTreeSet, HashMap, HashSet};
    use distlock::{LockError, distributed_lock, once};
    struct Transaction<'a, Database = ()>(&'a Database);
    struct DatabaseTransaction;
    type Tx<'a> = Transaction<'a>;
";

/// Compiles a function with these attributes and parameters, and returns the diagnostics.
fn said(attributes: &str, parameters: &str) -> String {
    let function = format!("async fn f({parameters}) -> Result<(), LockError> {{ Ok(()) }}");
    RUSTC
        .library(&format!("{PRELUDE}{attributes}\n{function}"))
        .rendered()
}

/// Asserts that the function breaks a rule, with an error that contains `advice`. Also checks that
/// the confirmation in the error makes it compile, and that a lint level doesn't.
fn assert_rejects(attributes: &str, parameters: &str, advice: &str) {
    let text = said(&format!("{attributes} #[allow(deprecated)]"), parameters);
    assert!(text.contains(advice), "{attributes} {parameters}: {text}");

    let (_, rule) = text.split_once("add `allow(").unwrap();
    let (rule, _) = rule.split_once(')').unwrap();
    let confirmed = attributes.replacen("(key", &format!("(allow({rule}), key"), 1);
    assert_eq!(said(&confirmed, parameters), "");
}

fn lock(arguments: &str) -> String {
    format!(r#"#[distributed_lock(key = "k", global, {arguments})]"#)
}

#[test]
fn a_borrowed_transaction_parameter_is_rejected() {
    for parameter in [
        "tx: &mut Transaction<'_, u8>",
        "tx: &Transaction<'_>",
        "tx: &DatabaseTransaction",
        "tx: Option<&mut Tx<'_>>",
    ] {
        assert_rejects(&lock(""), parameter, "Move the attribute");
    }

    assert_eq!(said(&lock(""), "tx: Tx<'_>"), "");
    assert_eq!(said(&lock("lease = lease"), "tx: &mut Tx<'_>"), "");
    assert_eq!(said(&lock("permits = 2"), "tx: &mut Tx<'_>"), "");
}

#[test]
fn one_attributes_lease_covers_the_locks_of_the_others_but_not_their_results() {
    let (upper, transaction) = (lock("lease = lease"), "tx: &mut Tx<'_>");
    let lower = r#"#[distributed_lock(key = "seat", global)]"#;
    assert_eq!(said(&format!("{upper} {lower}"), transaction), "");

    let lower = r#"#[distributed_lock(key = "seat", global, idempotent = "1h", skip(tx))]"#;
    assert!(said(&format!("{upper} {lower}"), transaction).contains("after a rollback"));
}

#[test]
fn a_recover_that_uses_the_callers_transaction_without_the_lease_is_rejected() {
    let with_recover = |arguments: &str| {
        let find = "async fn find(_: impl Sized) -> Result<Option<()>, LockError> { Ok(None) }";
        let options = format!(r#"lease = lease, recover = find({arguments}), settle = "1m""#);
        format!(r#"{find} #[once(key = "k", global, idempotent = "1h", skip(tx), {options})]"#)
    };

    let transaction = "tx: &mut Tx<'_>";
    assert_rejects(&with_recover("&*tx"), transaction, "Pass the lease");
    assert_eq!(said(&with_recover("(&*tx, &lease)"), transaction), "");
    assert_eq!(said(&with_recover("7"), transaction), "");
}

#[test]
fn combining_retry_with_wait_is_rejected() {
    assert_rejects(&lock(r#"wait = "5s", retry = 3"#), "", "Remove `retry`");
    assert_rejects(&lock(r#"wait = "5s", retry = 0"#), "", "Remove `retry`");

    assert_eq!(said(&lock(r#"wait = "5s""#), ""), "");
    assert_eq!(said(&lock(r#"wait = "0s", retry = 0"#), ""), "");

    // With a zero `wait`, the macro must not suggest removing `retry`, because these calls would
    // then make only one attempt.
    assert_eq!(said(&lock(r#"wait = "0s", retry = 3"#), ""), "");
    assert_eq!(said(&lock(r#"wait = "0ms", retry = n"#), "n: u32"), "");
    for zero in ["ZERO", "from_secs(0)"] {
        let arguments = format!("wait = std::time::Duration::{zero}, retry = 3");
        assert_eq!(said(&lock(&arguments), ""), "");
    }
}

#[test]
fn building_a_once_key_from_a_hash_set_is_rejected() {
    let list = r#"#[once(keys = &ids, idempotent = "1h")]"#;
    assert_rejects(list, "ids: HashSet<u8>", "one key that identifies");
    assert_eq!(said(list, "ids: BTreeSet<u8>"), "");

    let whole = r#"#[once(key = "batch:{ids:?}", idempotent = "1h")]"#;
    assert_rejects(whole, "ids: HashSet<u8>", "`BTreeSet`");
    assert_eq!(said(whole, "ids: BTreeSet<u8>"), "");

    let entry = r#"#[once(key = ids[&1], idempotent = "1h")]"#;
    assert_eq!(said(entry, "ids: HashMap<u8, u8>"), "");
}

#[test]
fn a_parameter_is_rejected_only_in_the_builds_that_have_it() {
    let saving = lock(r#"idempotent = "1h""#);
    assert!(said(&saving, "#[cfg(true)] tx: u64").contains("add `tx` to `skip(..)`"));
    assert_eq!(said(&saving, "#[cfg(false)] tx: u64"), "");

    let skipping = lock(r#"idempotent = "1h", skip(tx)"#);
    for (attribute, parameter, advice) in [
        (&skipping, "tx: &mut Tx<'_>", "after a rollback"),
        (&lock(""), "tx: &mut Tx<'_>", "Move the attribute"),
    ] {
        assert_rejects(attribute, &format!("#[cfg(true)] {parameter}"), advice);
        assert_eq!(said(attribute, &format!("#[cfg(false)] {parameter}")), "");
    }

    // This must compile in both kinds of build, without a warning about either.
    assert_eq!(said(&skipping, "#[cfg(true)] tx: u64"), "");
    assert_eq!(said(&skipping, "#[cfg(false)] tx: u64"), "");
}

#[test]
fn the_window_that_the_error_for_once_suggests_compiles() {
    let (text, window) = (said("#[once(key = a)]", "a: u8"), r#"idempotent = "30d""#);
    assert!(text.contains(window) && !text.contains("24h"), "{text}");
    assert_eq!(said(&format!("#[once(key = a, {window})]"), "a: u8"), "");
}

#[test]
fn a_function_that_saves_its_result_must_return_a_result_under_any_name() {
    let check = |returned: &str| {
        RUSTC.library(&format!(
            r#"{PRELUDE}
            type Paid = Result<u8, LockError>;
            #[derive(serde::Serialize, serde::Deserialize)] struct PaymentResult;
            #[once(key = a, idempotent = "1h", or_else = |_| todo!())]
            async fn f(a: u8) {returned} {{ todo!() }}"#
        ))
    };

    for returned in ["", "-> u16", "-> bool", "-> Option<u8>", "-> PaymentResult"] {
        let text = check(returned).rendered();
        assert!(text.contains("must return a `Result`"), "{text}");
        assert!(text.contains("keep exactly this type inside"), "{text}");
    }
    assert!(!check("-> Paid").rendered().contains("must return"));
}

#[test]
fn the_fix_suggested_by_each_error_compiles() {
    for (wrong, advice, right) in [
        ("key = a, key = b", "`keys = [..]`", "keys = [a, b]"),
        (
            "key = a, idempotent = 24",
            r#""24h"` or"#,
            r#"key = a, idempotent = "24h""#,
        ),
        (
            r#"key = a, keep_doubt = "30""#,
            r#""30d"` or"#,
            r#"key = a, keep_doubt = "30d""#,
        ),
        (
            r#"key = a, expires = "1h""#,
            "`idempotent` for how long",
            r#"key = a, idempotent = "1h""#,
        ),
        (
            r#"key = "order""#,
            "one saved result",
            r#"key = "order:<a>""#,
        ),
        (
            "key = a, watchdog",
            "`watchdog = true`",
            "key = a, watchdog = true",
        ),
        (
            "key = a, retry = -1",
            "with `wait`",
            r#"key = a, wait = "1h""#,
        ),
        (
            r#"key = distlock::key!("k:<a>")"#,
            "add `?`",
            r#"key = distlock::key!("k:<a>")?"#,
        ),
        (
            r#"keys = vec!["k:<a>"]"#,
            r#"`distlock::key!("k:<a>")?.to_string()`"#,
            r#"keys = vec![distlock::key!("k:<a>")?.to_string()]"#,
        ),
        (
            r#"key = a, min_hold = "1h""#,
            r#"`idempotent = "1h"`"#,
            r#"key = a, idempotent = "1h""#,
        ),
        (
            "key = a, permits = 3",
            "a second attribute below",
            r#"key = a)] #[distributed_lock(key = "provider", global, wait = "30s", permits = 3"#,
        ),
    ] {
        let [wrong, right] = [wrong, right].map(|arguments| {
            let window = if arguments.contains("idempotent") {
                ""
            } else {
                r#"idempotent = "1h","#
            };
            said(&format!("#[once({window} {arguments})]"), "a: u8, b: u8")
        });
        assert!(wrong.contains(advice), "{wrong}");
        assert_eq!(right, "");
    }
}

/// The error doesn't suggest a zone, because a guess could easily be wrong. For example,
/// `Etc/GMT+8` is eight hours behind UTC, and the only zone named `San_Juan` is in Argentina.
#[test]
fn an_ambiguous_time_zone_is_rejected_with_advice_to_use_an_iana_name() {
    let job = |tz: &str| {
        let attribute =
            format!(r#"#[distlock::scheduled(key = "k", cron = "@daily", tz = "{tz}")]"#);
        said(&attribute, "")
    };

    for tz in ["GMT+8", "GMT-5", "UTC+8", "Etc/UTC+8", "San_Juan", "IST"] {
        let text = job(tz);
        assert!(text.contains("use an IANA name"), "{text}");
    }
    assert_eq!(job("Asia/Shanghai"), "");
    assert_eq!(job("Etc/GMT+8"), "");
}

#[test]
fn the_error_for_spawning_a_job_that_borrows_self_suggests_arc() {
    let service = |receiver: &str, start: &str| {
        let code = format!(
            r#"{PRELUDE}
            use std::sync::Arc;
            struct Service;
            impl Service {{
                #[distlock::scheduled(key = "k", every = "1h")]
                async fn report({receiver}) {{}}
            }}
            async fn start(locks: &distlock::LockManager) {{
                let service = Arc::new(Service);
                {start};
            }}
            fn main() {{}}"#
        );
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("main.rs");
        std::fs::write(&file, code).unwrap();

        // Compile from the repository's root. The error message quotes distlock's source code, and
        // the compiler looks for that code at a path relative to the workspace.
        RUSTC.program(root(), &file).rendered()
    };

    let spawn = "locks.spawn_job(service.report())";
    for receiver in ["&self", "&mut self"] {
        let text = service(receiver, spawn);
        assert!(text.contains("use `self: Arc<Self>`"), "{text}");
    }
    assert_eq!(service("self: Arc<Self>", spawn), "");
    assert_eq!(service("&self", "service.report().await"), "");
}

/// `tests/it/jobs/errors.rs` follows the advice for a lock.
#[test]
fn a_lock_below_a_schedule_is_rejected_with_advice_for_its_kind() {
    let job = r#"#[distlock::scheduled(key = "job", every = "1h")]"#;

    let text = said(&format!("{job} {}", lock("")), "");
    assert!(text.contains("put this attribute above"), "{text}");

    let once = r#"#[distlock::once(key = "k", global, idempotent = "1h")]"#;
    let text = said(&format!("{job} {once}"), "");
    assert!(text.contains("a separate `#[once]` function"), "{text}");
}

#[test]
fn a_saved_result_above_a_schedule_is_rejected() {
    let once = r#"#[distlock::once(key = "k", global, idempotent = "1h")]"#;
    let job = r#"#[distlock::scheduled(key = "job", every = "1h")]"#;
    assert_rejects(&format!("{once} {job}"), "", "without doing anything");
    assert_eq!(said(&format!("{} {job}", lock("")), ""), "");
}
