//! A metrics recorder that retains the value of each gauge. `DebuggingRecorder` is unsuitable,
//! because it resets its gauges on each snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

#[derive(Clone, Default)]
pub(super) struct Gauges(Arc<Mutex<BTreeMap<String, Arc<AtomicU64>>>>);

impl Gauges {
    /// Returns the job gauges by name. Assumes that there is only one job.
    pub(super) fn of_job(&self) -> BTreeMap<String, f64> {
        let gauges = self.0.lock().unwrap();
        gauges
            .iter()
            .filter(|(name, _)| name.starts_with("distlock_job_"))
            .map(|(name, bits)| (name.clone(), f64::from_bits(bits.load(Ordering::Relaxed))))
            .collect()
    }
}

impl Recorder for Gauges {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let mut gauges = self.0.lock().unwrap();
        let bits: Arc<AtomicU64> = gauges.entry(key.name().to_owned()).or_default().clone();
        Gauge::from_arc(bits)
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
