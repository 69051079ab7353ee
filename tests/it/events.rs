//! Captures log events with their level, their fields, and the span of their call.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::sync::{LazyLock, Mutex};
use std::time::Instant;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry};

use harness::eventually::eventually;

pub(crate) type Fields = HashMap<&'static str, String>;

/// An event that distlock logged, with the fields of its span.
#[derive(Clone, Debug)]
pub(crate) struct LoggedEvent {
    pub(crate) level: Level,
    pub(crate) fields: Fields,
    pub(crate) span: Fields,
    at: Instant,
}

/// A string that every password in the `secrets` tests contains. Percent-encoding doesn't change
/// this string.
pub(crate) const SECRET: &str = "s3cr3t";

/// All logged fields that contain `SECRET`, whatever their target and level.
static LEAKS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The captured events, indexed by level and lock key. Every thread of every test needs this mutex
/// in order to log, so the index is there to keep searches short.
static EVENTS: Mutex<BTreeMap<Level, HashMap<String, Vec<LoggedEvent>>>> =
    Mutex::new(BTreeMap::new());

/// The subscriber is global, because the watchdog logs on its own thread.
static SUBSCRIBER: LazyLock<()> = LazyLock::new(|| {
    tracing::subscriber::set_global_default(Registry::default().with(CaptureLayer)).unwrap();
});

struct CaptureLayer;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for CaptureLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = FieldVisitor::default();
        attributes.record(&mut fields);
        context.span(id).unwrap().extensions_mut().insert(fields);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = FieldVisitor::default();
        event.record(&mut fields);
        if event.metadata().target() != "distlock" {
            return;
        }
        let span = context
            .event_span(event)
            .and_then(|span| Some(span.extensions().get::<FieldVisitor>()?.0.clone()));
        let event = LoggedEvent {
            level: *event.metadata().level(),
            fields: fields.0,
            span: span.unwrap_or_default(),
            at: Instant::now(),
        };
        // Events that concern a server rather than a lock have no `key` field.
        let key = event.fields.get("key").cloned().unwrap_or_default();
        EVENTS
            .lock()
            .unwrap()
            .entry(event.level)
            .or_default()
            .entry(key)
            .or_default()
            .push(event);
    }
}

/// Starts capturing the log of the whole process. Later calls do nothing.
pub(crate) fn capture_logs() {
    LazyLock::force(&SUBSCRIBER);
}

/// Returns the formatted fields of each event at `level` in which any field contains `text`.
pub(crate) fn logs_containing(level: Level, text: &str) -> Vec<String> {
    let event = EVENTS.lock().unwrap();
    let about = |event: &&LoggedEvent| event.fields.values().any(|field| field.contains(text));
    event
        .get(&level)
        .into_iter()
        .flat_map(HashMap::values)
        .flatten()
        .filter(about)
        .map(|event| format!("{:?}", event.fields))
        .collect()
}

/// Returns the logged fields that contain `SECRET`.
pub(crate) fn leaked_secrets() -> Vec<String> {
    LEAKS.lock().unwrap().clone()
}

#[derive(Default)]
struct FieldVisitor(Fields);

impl Visit for FieldVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        if value.contains(SECRET) {
            LEAKS.lock().unwrap().push(format!("{field}: {value}"));
        }
        self.0.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Returns the events whose `key` and `result` fields have the given values, oldest first.
pub(crate) fn events_for(key: &str, result: &str) -> Vec<LoggedEvent> {
    let event = EVENTS.lock().unwrap();
    let has_result = |event: &&LoggedEvent| {
        event
            .fields
            .get("result")
            .is_some_and(|field| field == result)
    };
    let mut found: Vec<_> = event
        .values()
        .filter_map(|by_key| by_key.get(key))
        .flatten()
        .filter(has_result)
        .cloned()
        .collect();
    found.sort_by_key(|event| event.at);
    found
}

/// Waits for an event and returns it. Asserts that the event has the given level, and has the
/// fields that every event must have.
pub(crate) async fn expect_event(key: &str, result: &str, level: Level) -> LoggedEvent {
    eventually(&format!("the event `{result}` about `{key}`"), async || {
        !events_for(key, result).is_empty()
    })
    .await;
    let event = events_for(key, result).remove(0);
    assert_eq!(event.level, level, "{event:?}");
    assert_eq!(event.fields["token"].len(), 36, "{event:?}");
    assert!(
        event.fields.contains_key("ttl") && event.fields.contains_key("attempt"),
        "{event:?}"
    );
    // Check that the span doesn't include the key. Spans are exported, and a key may contain
    // personal data.
    assert!(!event.span.contains_key("key"), "{event:?}");
    event
}
