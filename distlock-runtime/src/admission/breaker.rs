//! The circuit breaker.
//!
//! ```text
//! up ── a request fails ──▶ suspect ── pings fail, and no request succeeds ──▶ down
//!  ▲                           │ a request or a ping succeeds                    │ a ping succeeds
//!  └───────────────────────────┴─────────────────────────────────────────────────┘
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::lanes::{Lane, Lanes};
use crate::clock::Time;
use crate::events::{FailureLog, OutageLog};
use crate::key::{Key, Keys};
use crate::options::Settings;
use crate::request::key_only;
use crate::store::{Released, Store, StoreError};
use crate::sync::Mutex;
use crate::task;

/// For how long a shard must fail to be down. A closed connection is replaced faster.
const GRACE: Duration = Duration::from_millis(300);

/// The pause before each ping, in milliseconds. The jitter keeps processes from returning all at
/// once.
const PAUSE: std::ops::Range<u64> = 100..200;

/// How long other processes need to notice the end of an outage, and to save their results.
const HEAD_START: Duration = Duration::from_millis(500);

pub(crate) struct Breaker {
    store: Arc<dyn Store>,
    timeout: Duration,
    incidents: Mutex<Vec<Arc<Incident>>>,
    /// Spares the usual request the mutex.
    has_incidents: AtomicBool,
    lanes: Arc<Lanes>,
    log: Arc<FailureLog>,
}

/// A shard that is suspect or down.
struct Incident {
    shard: u64,
    health: Mutex<Health>,
    /// It has no permits, and is closed at the end. That wakes the calls in their order.
    end: Semaphore,
    /// The same, [`HEAD_START`] later.
    saves_done: Semaphore,
    begin: Time,
}

struct Health {
    /// The next ping's key. It follows the calls, so one broken key can't keep its shard down.
    key: Key,
    has_answered: bool,
    /// Set while the shard is down: the error of the last ping, and how long that took.
    down: Option<(StoreError, Duration)>,
}

/// A shard is down.
pub(crate) struct Outage {
    incident: Arc<Incident>,
    pub(crate) error: StoreError,
    /// How long a request would take to fail.
    pub(crate) latency: Duration,
}

impl Outage {
    /// Returns when a request may go on. After a long outage, a finished call elsewhere may have
    /// lost its lock before it could save its result. An idempotent call lets that save go first,
    /// or it would repeat the work.
    pub(crate) async fn ended(&self, settings: &Settings, lane: Lane) {
        let _closed = self.incident.end.acquire().await;
        // The lease may have been a third over, and the first failure may have taken another third.
        let may_have_expired = self.incident.begin.age() > settings.ttl / 3;
        if may_have_expired && settings.idempotent.is_some() && !lane.frees_locks() {
            let _closed = self.incident.saves_done.acquire().await;
        }
    }
}

impl Breaker {
    pub(super) fn new(
        store: Arc<dyn Store>,
        timeout: Duration,
        lanes: Arc<Lanes>,
        log: Arc<FailureLog>,
    ) -> Breaker {
        Breaker {
            store,
            timeout,
            incidents: Mutex::default(),
            has_incidents: false.into(),
            lanes,
            log,
        }
    }

    /// Records the outcome of a request.
    pub(crate) fn record(self: &Arc<Self>, keys: &Keys, error: Option<&StoreError>) {
        match error {
            Some(error) => self.record_key(keys.at(error.index()), Some(error)),
            // A refusal of several keys may have reached only some of their shards.
            None if keys.len() > 1 => {}
            None => self.record_key(keys.first(), None),
        }
    }

    /// A store may know without a request that a lock isn't held.
    pub(crate) fn record_release(
        self: &Arc<Self>,
        keys: &Keys,
        answer: Result<&Released, &StoreError>,
    ) {
        if !matches!(answer, Ok(Released { held: false, .. })) {
            self.record(keys, answer.err());
        }
    }

    pub(crate) fn record_key(self: &Arc<Self>, key: &Key, error: Option<&StoreError>) {
        if error.is_some_and(StoreError::is_transient) {
            self.suspect(key);
        } else if let Some(incident) = self.incident(key) {
            incident.health.lock().has_answered = true;
        }
    }

    /// Pings the shard of a key for the application. After a success, the next call is admitted.
    pub(crate) async fn ping(self: &Arc<Self>, key: &Key) -> Result<(), StoreError> {
        let answer = self.send_ping(key).await;
        match self.incident(key) {
            Some(incident) if answer.is_ok() => self.end(&incident),
            _ => self.record_key(key, answer.as_ref().err()),
        }
        answer
    }

    /// Returns the outage of a key's shard. `index` is the key's among those of its call.
    pub(super) fn outage(&self, key: &Key, index: usize) -> Option<Outage> {
        let incident = self.incident(key)?;
        let mut health = incident.health.lock();
        health.key = key.clone();
        let (error, latency) = health.down.as_ref()?;
        let error = StoreError::transient(format!("the store is down: {error}")).at(index);
        Some(Outage {
            incident: incident.clone(),
            error,
            latency: *latency,
        })
    }

    /// Waits for each shard that is suspect or down. Returns whether there was one.
    pub(crate) async fn recovery(&self, keys: &Keys) -> bool {
        let incidents: Vec<_> = keys.iter().filter_map(|key| self.incident(key)).collect();
        for incident in &incidents {
            let _closed = incident.end.acquire().await;
        }
        !incidents.is_empty()
    }

    fn suspect(self: &Arc<Self>, key: &Key) {
        let (Some(shard), Some(runtime)) = (self.shard(key), self.lanes.runtime.get()) else {
            return;
        };
        let mut incidents = self.incidents.lock();
        if incidents.iter().any(|incident| incident.shard == shard) {
            return;
        }
        let health = Mutex::new(Health {
            key: key.clone(),
            has_answered: false,
            down: None,
        });
        let incident = Arc::new(Incident {
            shard,
            health,
            end: Semaphore::new(0),
            saves_done: Semaphore::new(0),
            begin: Time::now(),
        });
        incidents.push(incident.clone());
        self.has_incidents.store(true, Ordering::Relaxed);
        drop(incidents);
        task::spawn_on(
            runtime,
            Probe {
                breaker: self.clone(),
                incident,
            }
            .run(),
        );
    }

    fn end(&self, incident: &Arc<Incident>) {
        let mut incidents = self.incidents.lock();
        incidents.retain(|other| !Arc::ptr_eq(other, incident));
        self.has_incidents
            .store(!incidents.is_empty(), Ordering::Relaxed);
        drop(incidents);
        incident.end.close();
    }

    async fn send_ping(&self, key: &Key) -> Result<(), StoreError> {
        self.store.ping(key_only(key.as_str(), self.timeout)).await
    }

    fn incident(&self, key: &Key) -> Option<Arc<Incident>> {
        if !self.has_incidents.load(Ordering::Relaxed) {
            return None;
        }
        let shard = self.shard(key)?;
        self.incidents
            .lock()
            .iter()
            .find(|incident| incident.shard == shard)
            .cloned()
    }

    fn shard(&self, key: &Key) -> Option<u64> {
        self.store.shard(key.as_str()).map(|shard| shard.id)
    }
}

impl Incident {
    fn is_over(&self) -> bool {
        let health = self.health.lock();
        self.end.is_closed() || health.has_answered && health.down.is_none()
    }
}

/// Pings a shard until it answers.
struct Probe {
    breaker: Arc<Breaker>,
    incident: Arc<Incident>,
}

impl Probe {
    async fn run(self) {
        let Probe { breaker, incident } = &self;
        let mut log: Option<OutageLog<'_>> = None;
        while let Some((error, latency)) = self.next_failure().await {
            // Calls must see a permanent error, and waiting won't fix it.
            if !error.is_transient() {
                if let Some(log) = log {
                    log.back_but_refusing();
                }
                return;
            }
            if incident.begin.age() >= GRACE {
                incident.health.lock().down = Some((error.clone(), latency));
                breaker.lanes.reset(incident.shard);
                log.get_or_insert_with(|| breaker.log.down(incident.begin, &error))
                    .still_down(&error);
            }
        }
        if let Some(log) = log {
            breaker.end(incident);
            log.back();
            tokio::time::sleep(HEAD_START).await;
        }
    }

    async fn next_failure(&self) -> Option<(StoreError, Duration)> {
        let Probe { breaker, incident } = self;
        tokio::time::sleep(Duration::from_millis(fastrand::u64(PAUSE))).await;
        let key = incident.health.lock().key.clone();
        let sent = Time::now();
        // After a failover, another shard has the key.
        if incident.is_over() || breaker.shard(&key) != Some(incident.shard) {
            return None;
        }
        // The ping may have to connect first, and the connect timeout may be long.
        let time = 3 * breaker.timeout;
        let store = &breaker.store;
        let timed_out = |_| {
            Err(StoreError::unanswered(format!(
                "{store:?} did not answer within {time:?}"
            )))
        };
        let answer = tokio::time::timeout(time, breaker.send_ping(&key))
            .await
            .unwrap_or_else(timed_out);
        let error = answer.err().filter(|_| !incident.is_over())?;
        Some((error, sent.age()))
    }
}

impl Drop for Probe {
    /// A panic of the store or of the log must not keep the shard down.
    fn drop(&mut self) {
        self.breaker.end(&self.incident);
        self.incident.saves_done.close();
    }
}
