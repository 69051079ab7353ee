use std::sync::Arc;

/// Counts what is going on at the moment.
#[derive(Debug, Default)]
pub(crate) struct Gauge(Arc<()>);

/// Counts until it is dropped.
pub(crate) struct Counted {
    _gauge: Arc<()>,
}

impl Gauge {
    pub(crate) fn count(&self) -> Counted {
        Counted {
            _gauge: self.0.clone(),
        }
    }

    pub(crate) fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}
