//! Records the log: each event with its level, its fields, and the span of its call.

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

/// An event of ours, with the fields of the span that it happened in.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) level: Level,
    pub(crate) fields: Fields,
    pub(crate) span: Fields,
    at: Instant,
}

/// What every password in `secrets` has in it, percent-encoded or not.
pub(crate) const SECRET: &str = "s3cr3t";

/// Fields with a secret in them, of whatever target and level.
static LEAKS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// By level and key. All threads of all tests log through this mutex, so a search must not scan
/// their debug events.
static SEEN: Mutex<BTreeMap<Level, HashMap<String, Vec<Seen>>>> = Mutex::new(BTreeMap::new());

/// The watchdog has a thread of its own, so what it says can only be heard by the whole process.
static LISTENING: LazyLock<()> = LazyLock::new(|| {
    tracing::subscriber::set_global_default(Registry::default().with(Ear)).unwrap();
});

struct Ear;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Ear {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Reader::default();
        attributes.record(&mut fields);
        context.span(id).unwrap().extensions_mut().insert(fields);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Reader::default();
        event.record(&mut fields);
        if event.metadata().target() != "distlock" {
            return;
        }
        let span = context
            .event_span(event)
            .and_then(|span| Some(span.extensions().get::<Reader>()?.0.clone()));
        let seen = Seen {
            level: *event.metadata().level(),
            fields: fields.0,
            span: span.unwrap_or_default(),
            at: Instant::now(),
        };
        // What is said about a server has no key.
        let key = seen.fields.get("key").cloned().unwrap_or_default();
        SEEN.lock()
            .unwrap()
            .entry(seen.level)
            .or_default()
            .entry(key)
            .or_default()
            .push(seen);
    }
}

/// From now on, what is told is kept.
pub(crate) fn listen() {
    LazyLock::force(&LISTENING);
}

/// What was told at this level with this text in one of the fields, each with all its fields.
pub(crate) fn seen_with(level: Level, text: &str) -> Vec<String> {
    let seen = SEEN.lock().unwrap();
    let about = |seen: &&Seen| seen.fields.values().any(|field| field.contains(text));
    seen.get(&level)
        .into_iter()
        .flat_map(HashMap::values)
        .flatten()
        .filter(about)
        .map(|seen| format!("{:?}", seen.fields))
        .collect()
}

pub(crate) fn leaks() -> Vec<String> {
    LEAKS.lock().unwrap().clone()
}

#[derive(Default)]
struct Reader(Fields);

impl Visit for Reader {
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

/// The events about a key with this result so far, in their order.
pub(crate) fn told(key: &str, result: &str) -> Vec<Seen> {
    let seen = SEEN.lock().unwrap();
    let has_result = |seen: &&Seen| {
        seen.fields
            .get("result")
            .is_some_and(|field| field == result)
    };
    let mut found: Vec<_> = seen
        .values()
        .filter_map(|by_key| by_key.get(key))
        .flatten()
        .filter(has_result)
        .cloned()
        .collect();
    found.sort_by_key(|seen| seen.at);
    found
}

/// Waits for an event, and requires its level and what every event has.
pub(crate) async fn tells(key: &str, result: &str, level: Level) -> Seen {
    eventually(&format!("the event `{result}` about `{key}`"), async || {
        !told(key, result).is_empty()
    })
    .await;
    let seen = told(key, result).remove(0);
    assert_eq!(seen.level, level, "{seen:?}");
    assert_eq!(seen.fields["token"].len(), 36, "{seen:?}");
    assert!(
        seen.fields.contains_key("ttl") && seen.fields.contains_key("attempt"),
        "{seen:?}"
    );
    // Keys are made of arguments, and spans go where those may be nobody's business.
    assert!(!seen.span.contains_key("key"), "{seen:?}");
    seen
}
