//! Which parameters the compiler asks about. `I` stands for `idempotent = "7d"`.

use crate::check::rules::tests::{errors, expand};

/// Each function, and the names that it doesn't account for.
const UNSTATED: &[(&str, &str)] = &[
    (
        "#[lock(key = key_of(order), I)] fn pay(order: &Order) {}",
        "order",
    ),
    (
        r#"#[lock(key = key!("a:<order.id>")?, I)] fn pay(order: &Order) {}"#,
        "order",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn pay(id: u64, cents: u64) {}"#,
        "cents",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn pay(id: u64, cart: Cart, plan: Plan, sum: Cents) {}"#,
        "cart plan sum",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn pay(id: u64, body: Value, raw: &[u8], term: Duration) {}"#,
        "body raw term",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn statement(id: u64, ctx: &Context, api_key: &str) {}"#,
        "ctx api_key",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn ship(State(app): State<App>, Path(id): Path<u64>) {}"#,
        "app",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn pay(Json(Refund { id, sum }): Json<Refund>) {}"#,
        "sum",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] fn pay(id: u64, #[cfg(test)] tip: u8) {}"#,
        "tip",
    ),
    (
        r#"#[lock(key = "a:<order.id>", I)] fn pay(order: &Order) {}"#,
        "order",
    ),
    (
        "#[lock(key = order.key(), I)] fn pay(order: &Order) {}",
        "order",
    ),
    (
        r#"#[lock(key = "a:<id>", I, fingerprint = ())] fn pay(id: u64, cents: u64) {}"#,
        "cents",
    ),
    (
        r#"#[lock(key = "a:<id>", I, ttl = ttl, manager = of(shop))] fn pay(id: u8, ttl: T, shop: u8) {}"#,
        "ttl shop",
    ),
    (
        r#"#[lock(key = "a:<id>", I)] #[distributed_lock(key = "b:<to>")] fn pay(id: u8, to: u8) {}"#,
        "to",
    ),
    (
        r#"#[lock(key = "a:<id>")] #[once(key = "b:<to>", I)] fn pay(&self, id: u8, to: u8) {}"#,
        "self",
    ),
    (
        r#"#[once(key = "a:<id>", I, fingerprint = tip)] fn pay(id: u64, tip: u8, cart: Cart) {}"#,
        "cart",
    ),
    (
        r#"#[once(key = "a:<id>", I)] fn pay(&self, id: u64) { self.tenant }"#,
        "self",
    ),
    (
        r#"#[once(key = "a:<self.id>", I)] fn pay(self: Arc<Self>) { self.total }"#,
        "self",
    ),
    (
        r#"#[once(key = "a:<id>", I, manager = self.locks)] fn pay(&self, id: u64) {}"#,
        "self",
    ),
    (
        r#"#[once(key = "a:<id>", I, manager = self)] fn pay(&self, id: u64) {}"#,
        "self",
    ),
];

const STATED: &[&str] = &[
    "#[lock(key = key_of(shop, id), I)] fn pay(shop: &str, id: u64) {}",
    "#[lock(keys = &sorted_ids, I)] fn pay(sorted_ids: BTreeSet<Id>) {}",
    r#"#[lock(key = "a:<id>")] fn pay(&self, id: u64, cents: u64) {}"#,
    r#"#[lock(key = "a:<id>:{day:?}", I)] fn pay(id: u64, day: Day, _unused: u8, _: u8) {}"#,
    r#"#[lock(key = format!("a:{id}"), I, manager = &locks)] fn pay(id: u64, locks: LockManager) {}"#,
    r#"#[lock(keys = ["a:<from>", "a:<to>"], I, fingerprint = cents)] fn pay(from: u8, to: u8, cents: u8) {}"#,
    r#"#[lock(key = "a:<order.id>", I, fingerprint = order.cents)] fn pay(order: Order) {}"#,
    r#"#[lock(key = "a:<order.id>", I, skip(self, order, r#type))] fn pay(&self, order: Order, r#type: u8) {}"#,
    r#"#[once(key = "a:<order.id>", I)] fn pay(order: Order, cart: Cart) {}"#,
    r#"#[once(key = "a:<self>", I)] fn pay(self) {}"#,
    r#"#[once(key = "a:<self.id>", I, fingerprint = self.cents)] fn pay(self) {}"#,
];

#[test]
fn each_unstated_parameter_has_its_own_error() {
    for (code, expected) in UNSTATED {
        let errors = errors(&expand(code, ""));
        let names: Vec<_> = errors
            .iter()
            .filter_map(|it| it.split('`').nth(1))
            .collect();
        assert_eq!(names.join(" "), *expected, "{code}");
    }
}

#[test]
fn stated_parameters_are_accepted() {
    for code in STATED {
        assert_eq!(errors(&expand(code, "")), [""; 0], "{code}");
    }
}

/// The generated code determines what is stored, so a deployed function keeps its results.
#[test]
fn skipping_the_parameters_removes_the_errors_and_changes_no_code() {
    let is_of_top_attribute = |(code, _): &&(&str, &str)| !code.contains("] #[once");
    for (code, names) in UNSTATED.iter().filter(is_of_top_attribute) {
        let rejected = expand(code, "").to_string();
        let skipped = expand(code, &format!("skip({}),", names.replace(' ', ",")));

        assert_eq!(errors(&skipped), [""; 0], "{code}");
        assert!(rejected.ends_with(&skipped.to_string()), "{code}");
    }
}
