//! The state of a simulation behind one lock: API server, Kubernetes, members, faults and checks.
//!
//! Invariant: the lock is never held across an await, and nothing here reads the real clock or a random source.

use crate::api::object::Key;
use crate::api::request::ApiRequest;
use crate::api::resources::Kind;
use crate::api::store::{ApiError, Change, Store};
use crate::checks::{Checks, check_lease, check_write_rate};
use crate::etcd::Etcd;
use crate::faults::{Call, CallAction, Caller, Fault, FaultInjector, USER};
use crate::kubernetes::Kubernetes;
use crate::network::SimNetwork;
use crate::random::Random;
use quorate::etcd_client::api::Dialer;
use quorate::system::clock::{self, Instant};
use quorate::system::environment::{DedicatedRuntime, Environment, Scheduler};
use serde_json::{Value, json};
use std::hash::{DefaultHasher, Hash};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;

/// The date on which every simulation starts, since the Unix epoch.
const START_DATE: Duration = Duration::from_secs(1_800_000_000);
pub const NODES: usize = 6;

#[derive(Debug)]
pub struct State {
    pub store: Store,
    pub etcd: Etcd,
    pub kubernetes: Kubernetes,
    pub faults: FaultInjector,
    pub checks: Checks,
    pub random: Random,
    /// What happened, for people.
    pub log: Vec<String>,
    /// Hash of everything that happened.
    pub trace: DefaultHasher,
    /// Writes of the operator to the API server, without leases and events.
    pub writes: u64,
    /// Requests of the operator to the API server, without leases, watches and their lists.
    pub requests: u64,
}

/// A shared handle to the simulation.
#[derive(Clone)]
pub struct World(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    watches: Mutex<Vec<Weak<Notify>>>,
    notified_revision: AtomicU64,
    start: Instant,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("World")
    }
}

/// A Kubernetes cluster with nodes and the operator's namespace.
fn initial_store() -> Store {
    let mut store = Store::new(UNIX_EPOCH + START_DATE);
    let mut create = |plural: &str, object: Value| {
        if let Some(kind) = Kind::from_plural(plural) {
            let _ = store.create(kind, "", object, "simulator");
        }
    };
    for name in ["default", "kube-system", "quorate-system", "quorate-two"] {
        create("namespaces", json!({"metadata": {"name": name}}));
    }
    add_nodes(&mut store, 1..=NODES);
    store
}

/// Creates ready nodes with these numbers.
pub fn add_nodes(store: &mut Store, numbers: impl Iterator<Item = usize>) {
    let Some(kind) = Kind::from_plural("nodes") else { return };
    let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": "2027-01-14T08:00:00Z"}]);
    for name in numbers.map(|number| format!("node-{number}")) {
        let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}});
        let _ = store.create(kind, "", node, "simulator");
        store.edit(&Key::new("nodes", "", &name), |node| {
            node["status"] = json!({"conditions": ready});
        });
    }
}

impl World {
    /// Uses the clock of this thread.
    pub fn new(seed: u64, fault: Fault) -> World {
        let state = State {
            store: initial_store(),
            etcd: Etcd::default(),
            kubernetes: Kubernetes::default(),
            faults: FaultInjector::new(fault),
            checks: Checks::default(),
            random: Random::new(seed),
            log: Vec::new(),
            trace: DefaultHasher::new(),
            writes: 0,
            requests: 0,
        };
        World(Arc::new(Shared {
            state: Mutex::new(state),
            watches: Mutex::default(),
            notified_revision: AtomicU64::new(0),
            start: clock::now(),
        }))
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.store.set_now(self.now());
        state
    }

    /// The simulated date and time.
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + START_DATE + self.elapsed()
    }

    /// Simulated time since the start.
    pub fn elapsed(&self) -> Duration {
        clock::since(self.0.start)
    }

    /// Changes the state, and notifies watches.
    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.lock());
        self.notify_watches();
        result
    }

    fn notify_watches(&self) {
        let revision = self.lock().store.revision;
        if self.0.notified_revision.swap(revision, Ordering::SeqCst) != revision {
            // In the order of subscription, so that a seed reproduces the run.
            self.watches().retain(|watch| match watch.upgrade() {
                Some(watch) => {
                    watch.notify_one();
                    true
                }
                None => false,
            });
        }
    }

    fn watches(&self) -> MutexGuard<'_, Vec<Weak<Notify>>> {
        self.0.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notified of new revisions until it is dropped.
    pub fn subscribe(&self) -> Arc<Notify> {
        let watch = Arc::new(Notify::new());
        self.watches().push(Arc::downgrade(&watch));
        watch
    }

    pub fn log(&self, text: &str) {
        let elapsed = self.elapsed();
        let mut state = self.lock();
        (elapsed, text).hash(&mut state.trace);
        state.log.push(format!("{:>9.3} {text}", elapsed.as_secs_f64()));
    }

    /// Network latency of one request.
    pub fn latency(&self) -> Duration {
        Duration::from_micros(500 + self.lock().random.below(2500))
    }

    /// Decides what happens to a call, and logs side effects and faults.
    pub fn intercept(&self, call: &Call) -> CallAction {
        let now = clock::now();
        let (action, number) = {
            let mut state = self.lock();
            let revision = state.store.revision;
            let before = state.faults.effects;
            let action = state.faults.intercept(call, now, revision);
            if call.side_effect && action != CallAction::Hang {
                // Only the Kubernetes client checks the lease, so a resumed operator can still call a member.
                if !call.is_to_member || !state.faults.paused.contains_key(&call.caller) {
                    check_lease(&mut state, call.caller, &call.description);
                }
                check_write_rate(&mut state, &call.description);
            }
            let effects = state.faults.effects;
            (action, (effects > before).then_some(effects))
        };
        let number = number.map_or(String::new(), |number| format!(" #{number}"));
        let call = format!("operator {}{number} {}", call.caller, call.description);
        match action {
            CallAction::Deliver | CallAction::Hang if number.is_empty() => {}
            CallAction::Deliver => self.log(&call),
            action => self.log(&format!("{call}: {action:?}")),
        }
        action
    }

    pub fn has_crashed(&self, caller: Caller) -> bool {
        self.lock().faults.crashed.contains(&caller)
    }

    /// The newest revision that this caller's watches show.
    pub fn visible_revision(&self, caller: Caller) -> u64 {
        let now = clock::now();
        let mut state = self.lock();
        let faults = &mut state.faults;
        if faults.paused.get(&caller).is_some_and(|until| *until > now) || faults.crashed.contains(&caller) {
            return 0;
        }
        match faults.stale {
            Some((revision, until)) if until > now => revision,
            _ => {
                faults.stale = None;
                u64::MAX
            }
        }
    }

    /// How often a watch checks for visible changes without being notified.
    pub fn watch_interval(&self, caller: Caller) -> Duration {
        let state = self.lock();
        if state.faults.stale.is_some() || state.faults.paused.contains_key(&caller) {
            Duration::from_secs(2)
        } else {
            Duration::from_secs(600)
        }
    }

    /// Changes after one revision, up to and including another, that a watch covers.
    pub fn changes(&self, after: u64, until: u64, watch: &ApiRequest) -> Vec<Change> {
        let state = self.lock();
        let history = &state.store.history;
        let from = history.partition_point(|change| change.revision <= after);
        let namespace = watch.path.namespace.as_ref();
        history[from..]
            .iter()
            .take_while(|change| change.revision <= until)
            .filter(|change| change.key.plural == watch.kind.plural)
            .filter(|change| namespace.is_none_or(|namespace| *namespace == change.key.namespace))
            .cloned()
            .collect()
    }

    /// Whether the fault drops this watch event.
    pub fn drops_event(&self, caller: Caller, change: &Change) -> bool {
        let dropped = {
            let faults = &mut self.lock().faults;
            if matches!(change.key.plural, "leases" | "events") || caller == USER || faults.disabled {
                return false;
            }
            faults.events += 1;
            let dropped = faults.fault == Fault::DropEvent(faults.events);
            faults.triggered |= dropped;
            dropped
        };
        if dropped {
            self.log(&format!("lost event: {} {}", change.event.as_str(), change.key));
        }
        dropped
    }

    /// Executes a request, with the checks before and after it.
    pub fn execute(&self, request: &ApiRequest) -> Result<Value, ApiError> {
        let elapsed = self.elapsed();
        self.update(|state| {
            let revision = state.store.revision;
            let is_relist = request.path.namespace.is_none() && request.parameter("limit").is_some();
            state.requests += u64::from(request.caller != USER && request.kind.plural != "leases" && !is_relist);
            Checks::before_request(state, request);
            let result = request.execute(state);
            Checks::after_request(state, request, &result);
            if request.is_read() {
                return result;
            }
            let code = result.as_ref().map_or_else(|error| error.code, |_| 200);
            (elapsed, request.caller, request.method.as_str(), code).hash(&mut state.trace);
            if request.caller != USER && !request.is_bookkeeping() && state.store.revision > revision {
                state.writes += 1;
            }
            if let Err(error) = &result {
                let line = format!("{:>9.3}   refused: {}", elapsed.as_secs_f64(), error.message);
                state.log.push(line);
            }
            result
        })
    }
}

/// The clock, random numbers and network of one process of the operator.
#[derive(Debug, Clone)]
pub struct SimEnvironment {
    pub world: World,
    pub caller: Caller,
}

impl Environment for SimEnvironment {
    fn now(&self) -> SystemTime {
        self.world.now()
    }

    fn random(&self) -> u64 {
        self.world.lock().random.next_u64()
    }

    fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::new(SimNetwork {
            world: self.world.clone(),
            caller: self.caller,
        })
    }

    fn dedicated_runtime(&self) -> std::io::Result<DedicatedRuntime> {
        Ok(DedicatedRuntime::current(Some(Arc::new(self.clone()))))
    }
}

impl Scheduler for SimEnvironment {
    /// After a pause, the election resumes last. Until then, the operator does not know that it has lost its lease.
    fn suspended_for(&self) -> Option<Duration> {
        let until = *self.world.lock().faults.paused.get(&self.caller)? + Duration::from_millis(100);
        Some(until.saturating_duration_since(clock::now())).filter(|left| !left.is_zero())
    }
}
