//! Events of `events.k8s.io/v1`, which `kubectl describe` shows.
//!
//! Invariants:
//! - A repeated event about an object is one event with a count, updated at most every [`UPDATE_INTERVAL`].
//! - One object cannot flood the API server: beyond [`BURST`] events it gets one more every [`REFILL_INTERVAL`].
//! - Emitting never fails: errors are logged. It delays a reconciliation by at most [`WRITE_TIMEOUT`].

use crate::operator::reconciler::runtime::Event;
use crate::planner::cause::abridge;
use crate::system::clock::{self, Instant};
use crate::system::environment::Environment;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::{Event as Written, EventSeries};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

const UPDATE_INTERVAL: Duration = Duration::from_secs(60);
/// After this long without a repeat, an event starts a new series.
const SERIES_TIMEOUT: Duration = Duration::from_secs(600);
/// Events of one object without a rate limit.
const BURST: u32 = 60;
const REFILL_INTERVAL: Duration = Duration::from_secs(3);
/// The API server refuses longer notes.
const NOTE_BYTES_MAX: usize = 1024;
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    uid: String,
    normal: bool,
    reason: String,
    note: String,
}

#[derive(Debug)]
struct Series {
    name: String,
    count: i32,
    last_seen: Instant,
    last_written: Instant,
}

#[derive(Debug)]
struct Budget {
    left: u32,
    refilled: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum Write {
    Create,
    /// Set the count of the event with this name.
    UpdateCount(String, i32),
    /// The event was written recently.
    Skip,
    /// The object has reached its rate limit.
    RateLimited,
}

/// Event series and rate limits by object. Pure.
#[derive(Debug, Default)]
struct Correlator {
    series: HashMap<Key, Series>,
    budgets: HashMap<String, Budget>,
    /// When expired entries were last removed.
    pruned: Option<Instant>,
}

impl Correlator {
    /// Decides how to write an event. A repetition adds to the count of its series. A new event uses up one unit of its
    /// object's budget, which is a token bucket.
    fn correlate(&mut self, key: &Key, now: Instant) -> Write {
        if self
            .pruned
            .is_none_or(|pruned| now.duration_since(pruned) >= REFILL_INTERVAL)
        {
            self.pruned = Some(now);
            self.series
                .retain(|_, series| now.duration_since(series.last_seen) < SERIES_TIMEOUT);
            // After this time a budget is full again, so it is the same as a new one.
            self.budgets
                .retain(|_, budget| now.duration_since(budget.refilled) < REFILL_INTERVAL * BURST);
        }

        if let Some(series) = self.series.get_mut(key) {
            series.count = series.count.saturating_add(1);
            series.last_seen = now;
            if now.duration_since(series.last_written) < UPDATE_INTERVAL {
                return Write::Skip;
            }
            series.last_written = now;
            return Write::UpdateCount(series.name.clone(), series.count);
        }

        let budget = self.budgets.entry(key.uid.clone()).or_insert(Budget {
            left: BURST,
            refilled: now,
        });
        let earned = now.duration_since(budget.refilled).as_secs() / REFILL_INTERVAL.as_secs();
        if earned > 0 {
            let earned = u32::try_from(earned).unwrap_or(u32::MAX);
            budget.left = budget.left.saturating_add(earned).min(BURST);
            budget.refilled = now;
        }

        if budget.left == 0 {
            return Write::RateLimited;
        }
        budget.left -= 1;
        Write::Create
    }

    fn created(&mut self, key: Key, name: String, now: Instant) {
        let series = Series {
            name,
            count: 1,
            last_seen: now,
            last_written: now,
        };
        self.series.insert(key, series);
    }
}

/// Writes events. Clones share their series and rate limits.
#[derive(Clone)]
pub struct Recorder {
    client: Client,
    instance: String,
    environment: Arc<dyn Environment>,
    correlator: Arc<Mutex<Correlator>>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder")
            .field("instance", &self.instance)
            .finish_non_exhaustive()
    }
}

impl Recorder {
    /// `instance` is the name of this operator's pod.
    pub fn new(client: Client, instance: &str, environment: Arc<dyn Environment>) -> Recorder {
        Recorder {
            client,
            instance: instance.to_owned(),
            environment,
            correlator: Arc::default(),
        }
    }

    /// Logs an event, and writes it to the API server within the rate limits.
    pub async fn emit(&self, about: &ObjectReference, event: &Event) {
        let key = Key {
            uid: about.uid.clone().unwrap_or_default(),
            normal: event.normal,
            reason: event.reason.name().to_owned(),
            note: abridge(&event.message, NOTE_BYTES_MAX),
        };

        if event.normal {
            tracing::info!(
                namespace = about.namespace,
                object = about.name,
                reason = event.reason.name(),
                "{}",
                event.message
            );
        } else {
            tracing::warn!(
                namespace = about.namespace,
                object = about.name,
                reason = event.reason.name(),
                "{}",
                event.message
            );
        }

        let write = self.correlator().correlate(&key, clock::now());
        let writing = async {
            match write {
                Write::Skip => Ok(()),
                Write::RateLimited => {
                    tracing::debug!(object = about.name, "event rate limit reached, event not written");
                    Ok(())
                }
                Write::Create => self.create(about, key).await,
                Write::UpdateCount(name, count) => self.count(about, &name, count).await,
            }
        };
        match clock::timeout(WRITE_TIMEOUT, writing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot write event"),
            Err(_) => tracing::debug!("timed out writing event"),
        }
    }

    async fn create(&self, about: &ObjectReference, key: Key) -> Result<(), kube::Error> {
        let now = self.now();
        let object = about.name.as_deref().unwrap_or_default();
        let name = format!("{object}.{:x}", now.as_nanosecond());
        let event = Written {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: about.namespace.clone(),
                ..ObjectMeta::default()
            },
            action: Some(key.reason.clone()),
            event_time: Some(MicroTime(now)),
            note: Some(key.note.clone()),
            reason: Some(key.reason.clone()),
            regarding: Some(about.clone()),
            reporting_controller: Some("quorate.dev/operator".into()),
            reporting_instance: Some(self.instance.clone()),
            type_: Some(if key.normal { "Normal" } else { "Warning" }.into()),
            ..Written::default()
        };
        self.api(about).create(&PostParams::default(), &event).await?;
        self.correlator().created(key, name, clock::now());
        Ok(())
    }

    async fn count(&self, about: &ObjectReference, name: &str, count: i32) -> Result<(), kube::Error> {
        let series = EventSeries {
            count,
            last_observed_time: MicroTime(self.now()),
        };
        let patch = serde_json::json!({ "series": series });
        self.api(about)
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        Ok(())
    }

    fn now(&self) -> k8s_openapi::jiff::Timestamp {
        self.environment.now().try_into().unwrap_or_default()
    }

    fn api(&self, about: &ObjectReference) -> Api<Written> {
        Api::namespaced(self.client.clone(), about.namespace.as_deref().unwrap_or("default"))
    }

    fn correlator(&self) -> parking_lot::MutexGuard<'_, Correlator> {
        self.correlator.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(note: &str) -> Key {
        Key {
            uid: "u".into(),
            normal: true,
            reason: "StartMember".into(),
            note: note.into(),
        }
    }

    #[test]
    fn repeated_events_share_one_object() {
        let (mut correlator, start) = (Correlator::default(), Instant::now());
        assert_eq!(correlator.correlate(&key("a"), start), Write::Create);
        correlator.created(key("a"), "db.1".into(), start);
        assert_eq!(
            correlator.correlate(&key("a"), start + Duration::from_secs(1)),
            Write::Skip
        );
        assert_eq!(
            correlator.correlate(&key("b"), start + Duration::from_secs(1)),
            Write::Create
        );
        assert_eq!(
            correlator.correlate(&key("a"), start + UPDATE_INTERVAL),
            Write::UpdateCount("db.1".into(), 3),
            "skipped repeats are counted"
        );
        assert_eq!(
            correlator.correlate(&key("a"), start + UPDATE_INTERVAL + SERIES_TIMEOUT),
            Write::Create
        );
    }

    #[test]
    fn rate_limits_each_object() {
        let (mut correlator, start) = (Correlator::default(), Instant::now());
        let writes: Vec<Write> = (0..BURST + 5)
            .map(|n| correlator.correlate(&key(&n.to_string()), start))
            .collect();
        assert_eq!(writes.iter().filter(|v| **v == Write::Create).count(), BURST as usize);
        assert_eq!(writes.last(), Some(&Write::RateLimited));
        let mut other = key("x");
        other.uid = "v".into();
        assert_eq!(
            correlator.correlate(&other, start),
            Write::Create,
            "limits are per object"
        );
        assert_eq!(
            correlator.correlate(&key("later"), start + REFILL_INTERVAL),
            Write::Create
        );
        assert_eq!(
            correlator.correlate(&key("too soon"), start + REFILL_INTERVAL),
            Write::RateLimited
        );
    }

    #[test]
    fn truncates_at_a_character_boundary() {
        let text = "ä".repeat(600);
        let note = abridge(&text, NOTE_BYTES_MAX);
        assert!(note.len() <= NOTE_BYTES_MAX && note.contains("..."), "{}", note.len());
    }
}
