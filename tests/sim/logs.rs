//! Lets a test react to the events that distlock logs.

use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Calls `react` for each event on the current thread, until the returned value is dropped.
pub(super) fn on_event(react: impl Fn(&Event<'_>) + Send + Sync + 'static) -> impl Sized {
    // With only one subscriber in the process, another test's thread could disable a callsite.
    let second = Dispatch::new(NoSubscriber::new());
    (set_default(OnEvent(react)), second)
}

struct OnEvent<F>(F);

impl<F: Fn(&Event<'_>) + 'static> Subscriber for OnEvent<F> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn event(&self, event: &Event<'_>) {
        (self.0)(event);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
