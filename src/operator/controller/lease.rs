//! Leader election: one operator at a time, by a `Lease` of `coordination.k8s.io/v1`.
//!
//! Invariants:
//! 1. A lease counts as expired only after it was unchanged for longer than its duration, measured by this process's
//!    own monotonic clock. Clocks of different machines need not agree.
//! 2. The holder stops writing before that: [`Gate::open`] is false once the last renewal is older than the renew
//!    deadline, which is shorter than the duration. A process that was suspended finds the gate closed.
//! 3. Every write carries the resource version that was read: of two candidates, one gets a conflict.

use crate::system::clock::{self, Instant};
use crate::system::environment::Environment;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseConfig {
    /// Name of the Lease.
    pub name: String,
    /// Unique for this process.
    pub identity: String,
    /// Others may acquire the lease when it was not renewed for this long.
    pub duration: Duration,
    /// The holder stops when it could not renew for this long; shorter than `duration`.
    pub deadline: Duration,
    /// Pause between two attempts or renewals.
    pub retry: Duration,
}

impl LeaseConfig {
    /// Uses the durations of Kubernetes' own components: 15 s, 10 s, 2 s.
    pub fn new(name: &str, identity: &str) -> LeaseConfig {
        LeaseConfig {
            name: name.to_owned(),
            identity: identity.to_owned(),
            duration: Duration::from_secs(15),
            deadline: Duration::from_secs(10),
            retry: Duration::from_secs(2),
        }
    }
}

/// Whether this process may write. Shared by all clients.
#[derive(Debug, Clone, Default)]
pub struct Gate(Arc<Mutex<Option<Instant>>>);

impl Gate {
    pub fn open(&self) -> bool {
        self.until().is_some_and(|until| clock::now() < until)
    }

    /// Always open; for an operator that runs without leader election.
    pub fn without_election() -> Gate {
        let gate = Gate::default();
        gate.set(Some(clock::now() + Duration::from_secs(u64::from(u32::MAX))));
        gate
    }

    pub(super) fn until(&self) -> Option<Instant> {
        *self.0.lock()
    }

    fn set(&self, until: Option<Instant>) {
        *self.0.lock() = until;
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Record {
    holder: String,
    renewed: Option<MicroTime>,
    acquired: Option<MicroTime>,
    duration: Duration,
    transitions: i32,
    version: Option<String>,
}

impl Record {
    fn of(lease: &Lease) -> Record {
        let spec = lease.spec.clone().unwrap_or_default();
        let seconds = spec.lease_duration_seconds.and_then(|n| u64::try_from(n).ok());
        Record {
            holder: spec.holder_identity.unwrap_or_default(),
            renewed: spec.renew_time,
            acquired: spec.acquire_time,
            duration: Duration::from_secs(seconds.unwrap_or(0)),
            transitions: spec.lease_transitions.unwrap_or(0),
            version: lease.metadata.resource_version.clone(),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Acquire,
    Renew,
    Wait,
}

fn decide(identity: &str, record: Option<&Record>, unchanged: Duration) -> Action {
    match record {
        None => Action::Acquire,
        Some(record) if record.holder.is_empty() => Action::Acquire,
        Some(record) if record.holder == identity => Action::Renew,
        Some(record) if unchanged > record.duration => Action::Acquire,
        Some(_) => Action::Wait,
    }
}

pub struct Election {
    api: Api<Lease>,
    config: LeaseConfig,
    gate: Gate,
    environment: Arc<dyn Environment>,
    seen: Option<(Record, Instant)>,
}

impl Election {
    /// The client of `api` must not be the one that `gate` guards.
    pub fn new(api: Api<Lease>, config: LeaseConfig, gate: Gate, environment: Arc<dyn Environment>) -> Election {
        Election {
            api,
            config,
            gate,
            environment,
            seen: None,
        }
    }

    /// Retries until the lease is acquired.
    pub async fn acquire(&mut self) {
        let mut other = String::new();
        loop {
            let acquired = clock::timeout(self.config.deadline, self.try_acquire()).await;
            let acquired = acquired.map_or_else(|_| Err("no response".to_owned()), |it| it.map_err(|e| e.to_string()));
            match acquired {
                Ok(true) => return,
                Ok(false) => {
                    let holder = self.seen.as_ref().map(|(record, _)| record.holder.clone());
                    if let Some(holder) = holder.filter(|holder| *holder != other) {
                        tracing::info!(
                            holder,
                            lease = self.config.name,
                            "another operator is the leader, waiting"
                        );
                        other = holder;
                    }
                }
                Err(error) => {
                    tracing::warn!(error, lease = self.config.name, "cannot acquire the lease, retrying");
                }
            }
            clock::sleep(self.config.retry).await;
        }
    }

    /// Renews the lease until it is lost, and returns the reason.
    pub async fn renew(&mut self) -> String {
        loop {
            clock::sleep(self.config.retry).await;
            let until = self.gate.until().unwrap_or_else(clock::now);
            let problem = match clock::timeout_at(until, self.try_acquire()).await {
                Ok(Ok(true)) => continue,
                Ok(Ok(false)) => {
                    self.gate.set(None);
                    let holder = self.seen.as_ref().map_or("", |(record, _)| record.holder.as_str());
                    return format!("{holder:?} acquired the lease");
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no response".to_owned(),
            };
            if !self.gate.open() {
                self.gate.set(None);
                return format!(
                    "the lease could not be renewed for {:?}: {problem}",
                    self.config.deadline
                );
            }
            tracing::warn!(error = problem, "cannot renew the lease, retrying");
        }
    }

    pub async fn release(&mut self) {
        self.gate.set(None);
        match clock::timeout(Duration::from_secs(3), self.write_release()).await {
            Ok(Ok(())) => tracing::info!(lease = self.config.name, "released the lease"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot release the lease; it will expire"),
            Err(_) => tracing::warn!("timed out releasing the lease; it will expire"),
        }
    }

    async fn write_release(&mut self) -> Result<(), kube::Error> {
        let Some(found) = self.api.get_opt(&self.config.name).await? else {
            return Ok(());
        };
        let record = Record::of(&found);
        if record.holder != self.config.identity {
            return Ok(());
        }
        let released = Record {
            holder: String::new(),
            // As client-go does: a released lease expires at once.
            duration: Duration::from_secs(1),
            ..record
        };
        let lease = self.lease(Some(found), &released);
        self.api
            .replace(&self.config.name, &PostParams::default(), &lease)
            .await?;
        Ok(())
    }

    fn now(&self) -> k8s_openapi::jiff::Timestamp {
        self.environment.now().try_into().unwrap_or_default()
    }

    /// Reads the lease, and writes it if it is free or held by this process. Returns whether it is held.
    async fn try_acquire(&mut self) -> Result<bool, kube::Error> {
        // Taken before the request is sent, so that the gate never closes later than the lease expires.
        let started = clock::now();
        let found = self.api.get_opt(&self.config.name).await?;
        let record = found.as_ref().map(Record::of);

        // Expiry is measured on this process's own clock, from the last change that it saw, so the machines' clocks
        // need not agree.
        match (&record, &self.seen) {
            (Some(record), Some((seen, _))) if record == seen => {}
            (Some(record), _) => self.seen = Some((record.clone(), clock::now())),
            (None, _) => self.seen = None,
        }
        let unchanged = self
            .seen
            .as_ref()
            .map_or(Duration::ZERO, |(_, since)| clock::since(*since));

        let now = MicroTime(self.now());
        let action = decide(&self.config.identity, record.as_ref(), unchanged);
        let held = match (&action, record) {
            (Action::Wait, _) => return Ok(false),
            (Action::Renew, Some(record)) => Record {
                renewed: Some(now),
                duration: self.config.duration,
                ..record
            },
            (Action::Acquire | Action::Renew, record) => Record {
                holder: self.config.identity.clone(),
                renewed: Some(now.clone()),
                acquired: Some(now),
                duration: self.config.duration,
                transitions: record.as_ref().map_or(0, |record| record.transitions.saturating_add(1)),
                version: record.and_then(|record| record.version),
            },
        };

        let exists = found.is_some();
        let lease = self.lease(found, &held);
        let written = if exists {
            self.api
                .replace(&self.config.name, &PostParams::default(), &lease)
                .await
        } else {
            self.api.create(&PostParams::default(), &lease).await
        };
        match written {
            Ok(lease) => {
                self.seen = Some((Record::of(&lease), clock::now()));
                self.gate.set(Some(started + self.config.deadline));
                Ok(true)
            }
            // Another candidate was faster. A conflict on a renewal may be a mere edit of the metadata, so it is
            // returned as an error, which is retried. `false` would end the leadership.
            Err(kube::Error::Api(status)) if status.code == 409 && action == Action::Acquire => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The object to write, with the existing labels and annotations.
    fn lease(&self, found: Option<Lease>, record: &Record) -> Lease {
        let metadata = found.map(|found| found.metadata).unwrap_or_default();
        Lease {
            metadata: ObjectMeta {
                name: Some(self.config.name.clone()),
                resource_version: record.version.clone(),
                managed_fields: None,
                ..metadata
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(record.holder.clone()),
                lease_duration_seconds: Some(i32::try_from(record.duration.as_secs()).unwrap_or(i32::MAX)),
                acquire_time: record.acquired.clone(),
                renew_time: record.renewed.clone(),
                lease_transitions: Some(record.transitions),
                ..LeaseSpec::default()
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(holder: &str) -> Record {
        Record {
            holder: holder.into(),
            renewed: None,
            acquired: None,
            duration: Duration::from_secs(15),
            transitions: 3,
            version: Some("7".into()),
        }
    }

    #[test]
    fn acquires_a_free_lease() {
        assert_eq!(decide("me", None, Duration::ZERO), Action::Acquire);
        assert_eq!(decide("me", Some(&record("")), Duration::ZERO), Action::Acquire);
    }

    #[test]
    fn waits_until_another_lease_has_expired() {
        let other = record("other");
        assert_eq!(decide("me", Some(&other), Duration::from_secs(15)), Action::Wait);
        assert_eq!(
            decide("me", Some(&other), Duration::from_millis(15_001)),
            Action::Acquire
        );
    }

    #[test]
    fn renews_its_own_lease_however_late() {
        assert_eq!(
            decide("me", Some(&record("me")), Duration::from_secs(999)),
            Action::Renew
        );
    }

    #[test]
    fn the_gate_closes_without_renewals() {
        let gate = Gate::default();
        assert!(!gate.open(), "closed until the lease is acquired");
        gate.set(Some(Instant::now() + Duration::from_secs(600)));
        assert!(gate.open());
        gate.set(Some(Instant::now() + Duration::from_millis(1)));
        std::thread::sleep(Duration::from_millis(5));
        assert!(!gate.open());
    }
}
