//! Tests that rust-analyzer offers completions inside the attribute, and treats an annotated
//! function like a plain one.
//!
//! `§` marks the cursor.

mod client;

use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use self::client::Editor;
use crate::compiler::without_attributes;

const ITEMS: &str = include_str!("cases/editor_items.rs");
const FUNCTIONS: &str = include_str!("cases/editor_functions.rs");

/// The functions that the tests add an attribute to. `ATTRIBUTE` marks where it is inserted.
const METHOD: &str = "impl Shop { ATTRIBUTE
    async fn pay(&self, order: Order) -> Result<u64, PayError> { Ok(1) } }";
const OTHER_SHAPES: [&str; 5] = [
    "ATTRIBUTE fn pay(order: Order) -> impl Future<Output = ()> { async {} }",
    "ATTRIBUTE #[tracing::instrument(skip_all)] async fn pay(order: Order) {}",
    "ATTRIBUTE #[distributed_lock(key = 1 + 1)] async fn pay(order: Order) {}",
    "#[distributed_lock(key = 1 + 1)] ATTRIBUTE async fn pay(order: Order) {}",
    "#[async_trait::async_trait] impl Refunds for Shop { ATTRIBUTE
    async fn refund(&self, order: Order) -> Result<u64, PayError> { Ok(1) } }",
];

/// Partially typed attributes, each with a completion that must be offered.
const COMPLETIONS: &[(&str, &str)] = &[
    (
        r#"distributed_lock(key = "a:<order.number>", fenc§)"#,
        "fencing_token",
    ),
    ("distributed_lock(key = order.number, §)", "ttl"),
    ("distributed_lock(§, key = order.number)", "ttl"),
    (r#"distributed_lock(wai§ = "1s")"#, "wait"),
    ("distributed_lock(mod§)", "mode"),
    ("once(fenc§)", "fencing_token"),
    ("scheduled(fenc§)", "fencing_token"),
    ("distributed_lock(on_lost = fi§)", "finish"),
    ("scheduled(on_lost = fi§)", "finish"),
    ("once(recover = find_§)", "find_charge"),
    ("once(recover = find_charge(order.§))", "number"),
    ("once(definite = PayError::§)", "Declined"),
    (
        "once(definite = PayError::De§, key = order.number)",
        "Declined",
    ),
    ("once(definite = error if error.§)", "is_declined"),
    ("once(skip(or§))", "order"),
    ("once(skip(§))", "order"),
    ("once(key = order.number, idem§)", "idempotent"),
    ("once(allow(§))", "job_is_replayed"),
    ("once(allow(key_is_unordered, job§))", "job_is_replayed"),
    ("once(fingerprint = (order.number, order.§))", "cents"),
    ("distributed_lock(key = §)", "order"),
    ("distributed_lock(key = order.§)", "number"),
    ("distributed_lock(key = order.nu§)", "number"),
    (r#"distributed_lock(key = order.§, ttl = "1s")"#, "number"),
    (r#"distributed_lock(keys = ["a", order.§])"#, "number"),
    ("distributed_lock(manager = self.§)", "locks"),
    ("distributed_lock(wait = CONS§)", "CONSTANT_WAIT"),
    (
        "distributed_lock(key = order.number, wait = CONS§)",
        "CONSTANT_WAIT",
    ),
    ("distributed_lock(or_else = |error| error.§)", "is_busy"),
    ("scheduled(every = CONS§)", "CONSTANT_WAIT"),
    ("scheduled(manager = self.§)", "locks"),
];

/// Returns the rust-analyzer server, which the tests share because it is slow to start. The server
/// exits when its input is closed at the end of the test run.
fn editor() -> MutexGuard<'static, Editor> {
    static EDITOR: LazyLock<Mutex<Editor>> = LazyLock::new(|| Mutex::new(Editor::start()));
    EDITOR.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces the file's text with `ITEMS` followed by `code`, and returns the cursor's offset.
fn type_in(editor: &mut Editor, code: &str) -> usize {
    let text = format!("{ITEMS}{code}");
    editor.write(&text.replace('§', ""));
    text.find('§').unwrap_or_default()
}

/// Returns the completions for `attribute`, in alphabetical order.
fn offered(attribute: &str, function: &str) -> Vec<String> {
    let mut editor = editor();
    let code = function.replace("ATTRIBUTE", &format!("#[{attribute}]"));
    let cursor = type_in(&mut editor, &code);

    let mut names = editor.completions(cursor);
    names.sort();
    names
}

#[test]
#[ignore = "needs rust-analyzer"]
fn completions_are_offered_for_partially_typed_arguments() {
    let mut missing = COMPLETIONS.to_vec();
    missing.retain(|(attribute, name)| !offered(attribute, METHOD).iter().any(|it| it == name));
    assert!(missing.is_empty(), "not offered: {missing:#?}");
}

#[test]
#[ignore = "needs rust-analyzer"]
fn completions_are_offered_on_every_kind_of_function() {
    for function in OTHER_SHAPES {
        for (attribute, name) in [
            ("once(fenc§)", "fencing_token"),
            ("once(key = order.§)", "cents"),
        ] {
            let names = offered(attribute, function);
            assert!(
                names.iter().any(|it| it == name),
                "`{attribute}` on `{function}`: {names:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs rust-analyzer"]
fn only_valid_argument_names_and_values_are_offered() {
    let table = [
        (
            r#"scheduled(key = "report", §)"#,
            "attempts cron due every fencing_token lease manager max_hold on_lost or_else \
             start_within ttl tz",
        ),
        ("distributed_lock(on_lost = §)", "cancel finish"),
        ("distributed_lock(on_drop = §)", "cancel finish"),
        ("distributed_lock(release = §)", "background confirmed"),
        ("distributed_lock(mode = §)", "exclusive read write"),
        ("once(mode = §)", "exclusive write"),
    ];
    for (attribute, names) in table {
        assert_eq!(
            offered(attribute, METHOD).join(" "),
            names,
            "in `{attribute}`"
        );
    }

    let of_once = offered("once(§)", METHOD);
    let mut only_of_lock = offered("distributed_lock(§)", METHOD);
    only_of_lock.retain(|name| !of_once.contains(name));
    assert_eq!(only_of_lock, ["min_hold", "permits"]);
}

#[test]
#[ignore = "needs rust-analyzer"]
fn completions_are_offered_for_variables_that_the_attribute_declares() {
    let attribute = r#"scheduled(key = "a", every = "1h", lease = a, fencing_token = b, due = c)"#;
    for (variable, method) in [("a", "ensure_held"), ("b", "get"), ("c", "elapsed")] {
        let names = offered(
            attribute,
            &format!("ATTRIBUTE async fn job() {{ {variable}.§ }}"),
        );
        assert!(
            names.iter().any(|it| it == method),
            "`{method}` isn't in {names:?}"
        );
    }
}

#[test]
#[ignore = "needs rust-analyzer"]
fn hover_text_is_the_same_with_and_without_the_attribute() {
    let mut editor = editor();
    let plain = without_attributes(FUNCTIONS);
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let starts_word =
        |at: &usize| plain[*at..].starts_with(is_word) && !plain[..*at].ends_with(is_word);
    let words: Vec<_> = (0..plain.len()).filter(starts_word).collect();

    let [expected, actual] = [&plain, FUNCTIONS].map(|code| {
        type_in(&mut editor, code);
        let hovers = words.iter().map(|at| editor.hover(ITEMS.len() + at));
        hovers.collect::<Vec<_>>()
    });

    assert!(expected.iter().any(|hover| hover.contains("order: Order")));
    let mut differences = Vec::new();
    for ((at, expected), actual) in words.iter().zip(expected).zip(actual) {
        if actual != expected {
            let place = plain[*at..].lines().next().unwrap();
            differences.push(format!(
                "at `{place}`: {actual:.300} in place of {expected:.300}"
            ));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
#[ignore = "needs rust-analyzer"]
fn renaming_a_parameter_updates_the_attribute() {
    let mut editor = editor();
    let code = "#[once(key = order.number, skip(order), idempotent = CONSTANT_WAIT)]
        async fn pay(§order: Order) -> Result<u64, PayError> { Ok(order.cents) }";

    let cursor = type_in(&mut editor, code);

    assert_eq!(editor.renamed_places(cursor), 4);
}

#[test]
#[ignore = "needs rust-analyzer"]
fn the_editor_reports_a_misspelled_argument_and_no_false_errors() {
    let mut editor = editor();
    let mistake = "#[distributed_lock(key = id, wiat = 1)] async fn wrong(id: u64) {}";

    type_in(&mut editor, &format!("{FUNCTIONS}{mistake}"));

    assert_eq!(
        editor.diagnostics(),
        ["unknown argument `wiat`; did you mean `wait`?"]
    );
}
