//! Tracks which watches have not listed their objects yet, and which keep failing.

use crate::system::clock::{self, Instant};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Failures for a shorter time, as during a restart of the API server, are not reported.
const FAILING_AFTER: Duration = Duration::from_secs(20);

/// The health of all watches. Clones share their content.
#[derive(Clone, Default)]
pub(super) struct Health(Arc<Mutex<Problems>>);

#[derive(Default)]
struct Problems {
    not_listed: BTreeSet<String>,
    /// The last error of each watch that keeps failing.
    failing: BTreeMap<String, String>,
}

impl Health {
    /// Adds a watch. `failing` counts it while it keeps failing.
    pub(super) fn register(&self, name: &str, failing: Gauge) -> WatchHealth {
        self.problems().not_listed.insert(name.to_owned());
        WatchHealth {
            all: self.clone(),
            name: name.to_owned(),
            failing,
            first_failure: None,
        }
    }

    pub(super) fn are_all_listed(&self) -> bool {
        self.problems().not_listed.is_empty()
    }

    pub(super) fn describe(&self) -> Option<String> {
        let problems = self.problems();
        let failing = problems.failing.iter();
        let mut lines: Vec<String> = failing
            .map(|(name, error)| format!("the watch of {name} keeps failing: {error}"))
            .collect();
        let names: Vec<&str> = problems.not_listed.iter().map(String::as_str).collect();
        if !names.is_empty() {
            lines.push(format!("waiting for the first list of {}", names.join(", ")));
        }
        (!lines.is_empty()).then(|| lines.join("\n"))
    }

    fn problems(&self) -> MutexGuard<'_, Problems> {
        self.0.lock()
    }
}

/// The health of one watch.
pub(super) struct WatchHealth {
    all: Health,
    name: String,
    failing: Gauge,
    first_failure: Option<Instant>,
}

impl WatchHealth {
    pub(super) fn listed(&self) {
        self.all.problems().not_listed.remove(&self.name);
    }

    pub(super) fn failed(&mut self, error: &str) {
        let first_failure = *self.first_failure.get_or_insert_with(clock::now);
        if clock::since(first_failure) >= FAILING_AFTER
            && self
                .all
                .problems()
                .failing
                .insert(self.name.clone(), error.to_owned())
                .is_none()
        {
            self.failing.inc();
        }
    }

    pub(super) fn recovered(&mut self) {
        self.first_failure = None;
        if self.all.problems().failing.remove(&self.name).is_some() {
            self.failing.dec();
        }
    }
}
