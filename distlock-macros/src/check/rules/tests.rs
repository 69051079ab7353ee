//! Functions on both sides of each rule. `I` stands for `idempotent = "7d"`.

#![allow(clippy::unwrap_used)]

use proc_macro2::TokenStream;

use super::names;
use crate::attribute::attribute;
use crate::kind::Kind;

/// Ordinary, correct functions, which must compile without any confirmation.
const ORDINARY: &[&str] = &[
    // Transactions
    r#"#[lock(key = "account:<id>")] fn book(id: u64, transaction: &Transaction) {}"#,
    r#"#[lock(key = "account:<tx.account>")] fn book(tx: &mut Transaction<'_>) { add(tx.amount) }"#,
    r#"#[lock(key = "payment:<tx.hash>", I, skip(tx))] fn book(tx: &Transaction<'_>) { send(tx) }"#,
    r#"#[once(key = "payment:<id>", I)] fn book(id: u64, tx: &Transaction<'_>) { send(tx) }"#,
    r#"#[lock(key = "order:<id>", I, skip(tx))] fn pay(id: u64, tx: Transaction<'_>) { tx.commit() }"#,
    r#"#[lock(key = "order:<id>", I, skip(tx), lease = lease)] fn pay(id: u64, tx: &mut Transaction<'_>) {}"#,
    r#"#[lock(key = "mail:<id>", min_hold = "1h")] fn remind(id: u64, tx: &mut Transaction<'_>) {}"#,
    // Keys
    "#[once(keys = sorted_vec, I)] fn reserve(sorted_vec: Vec<String>) {}",
    "#[once(keys = once(order).chain(skus), I)] fn reserve(order: &str, skus: Vec<&str>) {}",
    "#[once(keys = account_keys(from, to), I)] fn transfer(from: u64, to: u64) {}",
    "#[once(keys = &ids, I)] fn reserve(ids: BTreeSet<u64>) {}",
    "#[once(keys = cart.keys(), I)] fn reserve(cart: BTreeMap<String, u32>) {}",
    "#[once(keys = sorted(&ids), I)] fn reserve(ids: HashSet<u64>) {}",
    "#[once(keys = vec![a, &of[a]], I)] fn pay(a: &str, of: HashMap<String, String>) {}",
    "#[lock(keys = &ids)] fn reserve(ids: HashSet<u64>) {}",
    "#[once(key = order_of(&headers), I)] fn pay(headers: HashMap<String, String>) {}",
    r#"#[once(key = "digest:<user>:{Utc::now().date_naive()}", I)] fn mail(user: u64) {}"#,
    r#"#[once(key = "digest:{Utc::now().with_timezone(&TZ).date_naive()}", I)] fn mail() {}"#,
    r#"#[once(key = "digest:{(Utc::now() - Days::new(1)).date_naive()}", I)] fn mail() {}"#,
    r#"#[once(key = format!("a:{}", Utc::now().format("%Y-%m-%d %H")), I)] fn mail() {}"#,
    r#"#[once(key = format!("a:{}", Utc::now().timestamp() / 3600), I)] fn mail() {}"#,
    "#[once(key = start_of_week(SystemTime::now()), I)] fn mail() {}",
    "#[once(key = key.unwrap_or_else(|| Uuid::new_v4()), I)] fn pay(key: Option<Uuid>) {}",
    r#"#[once(key = "report:<now>", I)] fn report(now: u64) {}"#,
    // Jobs
    r#"#[once(key = name(at), I)] #[scheduled(key = "a", every = "1h", due = at)] fn job() {}"#,
    r#"#[once(key = "a:{today()}", I)] #[scheduled(key = "a", every = "1h")] fn job() {}"#,
    // Waiting
    r#"#[lock(key = "a:<id>", retry = 3)] #[distributed_lock(key = "b:<id>", wait = "5s")]
       fn ship(id: u64) {}"#,
    r#"#[lock(key = "a:<id>", retry = 3, wait = "0s")] fn ship(id: u64) {}"#,
    r#"#[lock(key = "a:<id>", retry = 100, wait = "5s")] fn ship(id: u64) {}"#,
    r#"#[lock(key = "a:<id>", retry = 3, backoff = "1s..2s", wait = "5s")] fn ship(id: u64) {}"#,
];

/// Each rule, with functions that break only that rule.
const WRONG: &[(&str, &[&str])] = &[
    (
        "result_survives_rollback",
        &[
            r#"#[lock(key = "order:<id>", I, skip(tx))] fn pay(id: u64, tx: &Transaction<'_>) { tx.query() }"#,
            r#"#[once(key = "order:<id>", I, skip(tx))] fn pay(id: u64, tx: &mut PgTransaction<'_>) {}"#,
        ],
    ),
    (
        "recovery_survives_rollback",
        &[
            r#"#[once(key = "a:<id>", I, skip(tx), lease = lease, recover = find(tx), settle = "1m")]
               fn pay(id: u64, tx: &mut Transaction<'_>) {}"#,
        ],
    ),
    (
        "lock_is_released_before_commit",
        &[
            r#"#[lock(key = "order:<id>")] fn pay(id: u64, tx: &mut Transaction<'_, Postgres>) {}"#,
            "#[lock(key = owner(tx).await?)] fn pay(tx: &mut Transaction<'_, Postgres>) {}",
        ],
    ),
    (
        "job_is_replayed",
        &[
            r#"#[once(key = "a", I)] #[scheduled(key = "a", every = "1h", due = due)] fn job() {}"#,
            r#"#[once(key = t.id(), I)] #[scheduled(key = "a", every = "1h")] fn job(t: Tenant) {}"#,
        ],
    ),
    (
        "manager_is_missing",
        &[
            "#[lock(key = a, I, skip(t))] #[distributed_lock(key = a, manager = t)] fn pay(t: M, a: &str) {}",
        ],
    ),
    (
        "first_key_may_vary",
        &[
            "#[once(keys = &ids, I)] fn reserve(ids: HashSet<u64>) {}",
            "#[once(keys = stock_keys(skus)?, I)] fn reserve(skus: &[String]) {}",
            "#[once(keys = stock_keys(&cart), I)] fn reserve(cart: HashMap<String, u32>) {}",
            "#[once(keys = cart.items.keys(), I)] fn reserve(cart: Cart) {}",
            "#[once(keys = ids.iter().collect::<HashSet<_>>(), I)] fn reserve(ids: Vec<u64>) {}",
        ],
    ),
    (
        "key_is_unordered",
        &[
            r#"#[once(key = "batch:{ids:?}", I)] fn reserve(ids: HashMap<u8, u8>) {}"#,
            "#[once(key = join(&ids), I)] fn reserve(ids: HashSet<u64>) {}",
            "#[once(key = serde_json::to_string(&ids)?, I)] fn reserve(ids: HashMap<u8, u8>) {}",
        ],
    ),
    (
        "key_differs_in_each_call",
        &[
            r#"#[once(key = "order:<id>:{SystemTime::now():?}", I)] fn pay(id: u64) {}"#,
            r#"#[once(key = format!("{day}:{}", Utc::now().timestamp()), I)] fn pay(day: u8) {}"#,
            r#"#[once(key = Utc::now().format("%F %H:%M:%S"), I)] fn pay() {}"#,
            r#"#[once(key = format!("{}:{}", today(), Uuid::new_v4()), I)] fn pay() {}"#,
            r#"#[once(key = "order:{Ulid::new()}", I)] fn pay() {}"#,
        ],
    ),
    (
        "retry_overrides_wait",
        &[
            r#"#[lock(key = "a", retry = 3, wait = "5s")] fn ship() {}"#,
            r#"#[lock(key = "a", retry = 0, wait = WAIT)] fn ship() {}"#,
            r#"#[lock(key = "a", retry = 100, backoff = "1ms..2ms", wait = "5s")] fn ship() {}"#,
        ],
    ),
];

#[test]
fn ordinary_functions_need_no_confirmation() {
    let mut rejected = ORDINARY.to_vec();
    rejected.retain(|code| !errors(&expand(code, "")).is_empty());
    assert!(rejected.is_empty(), "{rejected:#?}");
}

#[test]
fn each_wrong_function_breaks_its_rule() {
    assert!(names().all(|name| WRONG.iter().any(|(rule, _)| *rule == name)));

    for (rule, functions) in WRONG {
        for code in *functions {
            let errors = errors(&expand(code, ""));
            let names_rule = |error: &String| error.contains(&format!("`allow({rule})`"));
            assert!(
                errors.len() == 1 && errors.iter().all(names_rule),
                "{code}: {errors:#?}"
            );
        }
    }
}

#[test]
fn a_rule_is_confirmed_only_by_its_own_name() {
    for (rule, functions) in WRONG {
        for (code, allowed) in functions
            .iter()
            .flat_map(|it| names().map(move |name| (it, name)))
        {
            let expanded = expand(code, &format!("allow({allowed}),"));
            let is_needless = expanded.to_string().contains("rule_does_not_apply");

            assert_eq!(
                errors(&expanded).is_empty(),
                allowed == *rule,
                "{allowed}: {code}"
            );
            assert_eq!(is_needless, allowed != *rule, "{allowed}: {code}");
        }
    }
}

/// The generated code determines what is stored, so a confirmation can't change a call's identity.
#[test]
fn a_confirmation_removes_the_error_and_changes_no_code() {
    for (rule, functions) in WRONG {
        for code in *functions {
            let rejected = expand(code, "").to_string();
            let confirmed = expand(code, &format!("allow({rule}),")).to_string();
            assert!(rejected.ends_with(&confirmed), "{code}");
        }
    }
}

#[test]
fn a_confirmation_applies_only_to_its_own_attribute() {
    let lower = r#"#[distributed_lock(key = "b", retry = 3, wait = "5s")] fn ship() {}"#;
    let code = format!(r#"#[lock(key = "a", retry = 3, wait = "5s")] {lower}"#);
    assert_eq!(errors(&expand(&code, "")).len(), 2);
    assert_eq!(
        errors(&expand(&code, "allow(retry_overrides_wait),")).len(),
        1
    );
}

#[test]
fn a_missing_window_or_an_invalid_value_hides_no_broken_rule() {
    let code = r#"#[once(key = "a:<self.id>", ttl = 3)] fn pay(&self) { self.cents }"#;
    assert_eq!(errors(&expand(code, "")).len(), 3);
}

#[test]
fn a_misspelled_name_breaks_no_rule() {
    for code in [
        r#"#[lock(key = "order:<idd>", I)] fn pay(id: u64) {}"#,
        r#"#[lock(key = "order:<id>", I, fingerprnt = cents)] fn pay(id: u64, cents: u64) {}"#,
        r#"#[lock(key = "order:<id>", I, allow(job_replayed))] fn pay(id: u64, cents: u64) {}"#,
        r#"#[once(key = "order:<id>", idempotnt = "7d")] fn pay(id: u64) {}"#,
    ] {
        assert_eq!(errors(&expand(code, "")).len(), 1, "{code}");
    }
}

/// Expands the first attribute of `code`, with `more` arguments before its own.
pub(in crate::check) fn expand(code: &str, more: &str) -> TokenStream {
    let code = code
        .replace(", I", r#", idempotent = "7d""#)
        .replace(" fn ", " async fn ");
    let (name, rest) = code.split_once('(').unwrap();
    let (arguments, item) = rest.split_once(")]").unwrap();

    let kind = if name == "#[once" {
        Kind::Once
    } else {
        Kind::Lock
    };
    let arguments = format!("{more}{arguments}").parse().unwrap();
    attribute(kind, arguments, item.parse().unwrap())
}

pub(in crate::check) fn errors(expanded: &TokenStream) -> Vec<String> {
    let code = expanded.to_string();
    let errors = code.split("compile_error !").skip(1);
    errors
        .map(|it| it.split("\" }").next().unwrap().to_owned())
        .collect()
}
