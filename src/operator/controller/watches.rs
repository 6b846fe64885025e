//! Watches keep caches up to date and report changes.
//!
//! Invariants:
//! 1. A [`Cache`] reflects the last event of the API server. Nothing destructive is done without a live read.
//! 2. A silent watch is not trusted: the server ends it after [`WATCH_SECONDS`], the client drops a connection on which
//!    not even that arrives, and everything is listed again after [`RELIST_INTERVAL`].
//! 3. A relist reports only the objects that have changed.
//! 4. No object fails a list or a watch (see [`crate::api::decode`]).

mod health;

use super::metrics::Metrics;
use super::watchdog::Watchdog;
use crate::api::decode::Decoded;
use crate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use crate::planner::resources::short_hash;
use crate::system::backoff::Backoff;
use crate::system::clock;
use health::{Health, WatchHealth};
use k8s_openapi::NamespaceResourceScope;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use prometheus_client::metrics::gauge::Gauge;
use serde::de::DeserializeOwned;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

/// The server ends a watch after this long, and the client resumes it.
const WATCH_SECONDS: u32 = 60;
/// Everything is listed again after this long, in case an event was lost.
const RELIST_INTERVAL: Duration = Duration::from_secs(600);
/// Long lists are expensive, so the interval grows with every 10,000 objects, up to an hour.
const RELIST_OBJECTS: usize = 10_000;
const RELIST_INTERVALS_MAX: usize = 6;
/// Relists of different kinds are spread over this time.
const RELIST_JITTER: Duration = Duration::from_secs(60);
/// Longer than the longest pause before a failed watch is retried.
const RETRY_MAX: Duration = Duration::from_secs(180);
/// A watch that resumes may have no event to deliver, so it counts as recovered after this long without an error. The
/// client's timeout for connecting is shorter.
const RECOVERED_AFTER: Duration = Duration::from_secs(35);
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: Backoff = Backoff {
    min: Duration::from_millis(800),
    max: Duration::from_secs(30),
};

/// The previous object, if it was cached, and the current one, if it exists.
pub struct Change<'a, V> {
    pub key: &'a Key,
    pub before: Option<&'a V>,
    pub now: Option<&'a V>,
}

/// A kind that can be watched.
pub trait Kind: Resource<DynamicType = ()> + Clone + DeserializeOwned + fmt::Debug + Send + Sync + 'static {}

impl<K> Kind for K where K: Resource<DynamicType = ()> + Clone + DeserializeOwned + fmt::Debug + Send + Sync + 'static {}

/// Dropping it ends the watches.
pub struct Watches {
    client: Client,
    namespaces: Vec<String>,
    metrics: Arc<Metrics>,
    watchdog: Watchdog,
    health: Health,
    tasks: JoinSet<()>,
}

impl Watches {
    /// Watches these namespaces, or all if the list is empty.
    pub fn new(client: Client, namespaces: &[String], metrics: Arc<Metrics>, watchdog: Watchdog) -> Watches {
        Watches {
            client,
            namespaces: namespaces.to_vec(),
            metrics,
            watchdog,
            health: Health::default(),
            tasks: JoinSet::new(),
        }
    }

    /// Describes the watches that have not listed their objects yet, or keep failing.
    pub fn problems(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let health = self.health.clone();
        move || health.describe()
    }

    /// Waits until every kind was listed once.
    pub async fn synced(&self) {
        while !self.health.are_all_listed() {
            clock::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Caches what `keep` returns for each object of a kind, and reports their changes.
    pub fn cache<K, V>(
        &mut self,
        cache: &Cache<V>,
        keep: impl Fn(K) -> V + Clone + Send + 'static,
        changed: impl Fn(Change<'_, V>) + Clone + Send + 'static,
    ) where
        K: Kind<Scope = NamespaceResourceScope>,
        V: Send + Sync + 'static,
    {
        for target in self.targets() {
            self.start(target, watcher::Config::default(), cache, keep.clone(), changed.clone());
        }
    }

    /// Caches what `keep` returns for each object that matches a label selector, and reports their changes.
    pub fn selected<K, V>(
        &mut self,
        selector: &str,
        cache: &Cache<V>,
        keep: fn(K) -> V,
        changed: impl Fn(Change<'_, V>) + Clone + Send + 'static,
    ) where
        K: Kind<Scope = NamespaceResourceScope>,
        V: Send + Sync + 'static,
    {
        let config = watcher::Config::default().labels(selector);
        for target in self.targets() {
            self.start(target, config.clone(), cache, keep, changed.clone());
        }
    }

    /// Caches a cluster-scoped kind. The operator stays healthy without the permission for this watch.
    pub fn optional<K: Kind, V: Send + Sync + 'static>(
        &mut self,
        cache: &Cache<V>,
        keep: fn(K) -> V,
        changed: impl Fn(Change<'_, V>) + Send + 'static,
    ) {
        let kind = K::kind(&());
        let target = Target {
            scope: None,
            api: Api::all(self.client.clone()),
            name: kind.to_string(),
            health: Health::default().register(&kind, Gauge::default()),
        };
        self.start(target, watcher::Config::default(), cache, keep, changed);
    }

    fn start<K: Kind, V: Send + Sync + 'static>(
        &mut self,
        target: Target<K>,
        config: watcher::Config,
        cache: &Cache<V>,
        keep: impl Fn(K) -> V + Send + 'static,
        changed: impl Fn(Change<'_, V>) + Send + 'static,
    ) {
        let watch = Watch {
            kind: K::kind(&()).into_owned(),
            name: target.name,
            scope: target.scope,
            cache: cache.clone(),
            keep: Box::new(keep),
            changed,
            metrics: Arc::clone(&self.metrics),
            watchdog: self.watchdog.clone(),
            health: target.health,
        };
        self.tasks.spawn(watch.run(target.api, config));
    }

    /// One target per namespace, or one for all.
    fn targets<K: Kind<Scope = NamespaceResourceScope>>(&self) -> Vec<Target<K>> {
        let kind = K::kind(&());
        let target = |scope, api, name: String| Target {
            health: self.health.register(&name, self.metrics.watches_failing(&kind)),
            scope,
            api,
            name,
        };
        match self.namespaces.as_slice() {
            [] => vec![target(None, Api::all(self.client.clone()), kind.to_string())],
            namespaces => namespaces
                .iter()
                .map(|namespace| {
                    let api = Api::namespaced(self.client.clone(), namespace);
                    target(Some(namespace.clone()), api, format!("{kind} of {namespace}"))
                })
                .collect(),
        }
    }
}

/// The objects that one watch covers.
struct Target<K> {
    /// A namespace, or `None` for all.
    scope: Option<String>,
    api: Api<Decoded<K>>,
    name: String,
    health: WatchHealth,
}

struct Watch<K, V, F> {
    kind: String,
    name: String,
    scope: Option<String>,
    cache: Cache<V>,
    keep: Box<dyn Fn(K) -> V + Send>,
    changed: F,
    metrics: Arc<Metrics>,
    watchdog: Watchdog,
    health: WatchHealth,
}

impl<K: Kind, V, F: Fn(Change<'_, V>)> Watch<K, V, F> {
    /// Lists and watches one kind of object forever, applies the events to the cache, and reports failures to `health`.
    /// Each round of the outer loop starts with a new list.
    async fn run(mut self, api: Api<Decoded<K>>, config: watcher::Config) {
        let config = config.timeout(WATCH_SECONDS).page_size(100);
        let mut failure: Option<WatchFailure> = None;
        let task = format!("watch of {}", self.name);
        // Even without changes, every relist yields an event or an error. A longer silence means that this task is
        // stuck.
        let handle = self.watchdog.watch(task, RELIST_INTERVAL + RELIST_JITTER + RETRY_MAX);

        loop {
            let mut events = pin!(watcher(api.clone(), config.clone()));
            let (mut listed, mut intervals) = (0, 0);
            // Each watch derives an offset from its name, so that they do not all relist at once.
            let spread = u64::from_str_radix(&short_hash(&self.name), 16).unwrap_or_default();
            let spread = Duration::from_millis(spread % 60_000).min(RELIST_JITTER);
            let mut relist = pin!(clock::sleep(RELIST_INTERVAL + spread));

            loop {
                let event = tokio::select! {
                    biased;
                    () = &mut relist => {
                        intervals += 1;
                        if intervals > (listed / RELIST_OBJECTS).min(RELIST_INTERVALS_MAX - 1) {
                            break;
                        }
                        handle.ping();
                        relist.set(clock::sleep(RELIST_INTERVAL));
                        continue;
                    }
                    event = events.next() => event,
                    // A resumed watch may have no event to deliver, so a period without errors counts as recovery. If a
                    // list is needed, the cache stays stale until that list is complete.
                    () = clock::sleep(RECOVERED_AFTER),
                        if failure.as_ref().is_some_and(|failure| !failure.needs_list) =>
                    {
                        failure = None;
                        self.health.recovered();
                        continue;
                    }
                };
                handle.ping();
                match event {
                    Some(Ok(event)) => {
                        if failure.take_if(|failure| failure.is_ended_by(&event)).is_some() {
                            self.health.recovered();
                        }
                        listed = match event {
                            Event::Init => 0,
                            Event::InitApply(_) => listed + 1,
                            Event::InitDone | Event::Apply(_) | Event::Delete(_) => listed,
                        };
                        self.take(event);
                    }
                    Some(Err(error)) => {
                        let next = self.record_failure(&error, failure.as_ref());
                        clock::sleep(RETRY_BACKOFF.pause(failure.insert(next).retries)).await;
                    }
                    None => break,
                }
            }
        }
    }

    fn record_failure(&mut self, error: &watcher::Error, previous: Option<&WatchFailure>) -> WatchFailure {
        let message = error.to_string();
        self.metrics.watch_failed(&self.kind);
        self.health.failed(&message);
        // After any other error, the watch resumes and catches up.
        if status_code(error) == Some(403) {
            self.cache.set_synced(false);
        }
        // Logged once: an unreachable API server affects every kind.
        if previous.is_some_and(|previous| previous.message == message) {
            tracing::debug!(kind = self.kind, %error, "watch failed again");
        } else {
            tracing::warn!(kind = self.kind, %error, "watch failed, restarting");
        }
        WatchFailure {
            message,
            needs_list: matches!(error, watcher::Error::InitialListFailed(_)) || status_code(error) == Some(410),
            retries: previous.map_or(0, |previous| previous.retries.saturating_add(1)),
        }
    }

    fn take(&self, event: Event<Decoded<K>>) {
        match event {
            Event::Init => self.cache.begin_list(self.scope.as_deref()),
            Event::InitDone => {
                self.metrics.relisted(&self.kind);
                for (key, object) in self.cache.end_list(self.scope.as_deref()) {
                    self.report(&key, Some(&object), None);
                }
                self.cache.set_synced(true);
                self.health.listed();
            }
            Event::InitApply(Decoded(object)) | Event::Apply(Decoded(object)) => self.put(object),
            Event::Delete(Decoded(object)) => {
                let key = Key::of(&object);
                self.cache.remove(&key);
                self.report(&key, Some(&(self.keep)(object)), None);
            }
        }
    }

    fn put(&self, object: K) {
        let (key, version) = (Key::of(&object), object.resource_version().unwrap_or_default());
        // Most objects of a relist are unchanged.
        if !self.cache.confirm(&key, &version) {
            let object = Arc::new((self.keep)(object));
            let before = self.cache.insert(key.clone(), version, Arc::clone(&object));
            self.report(&key, before.as_deref(), Some(&object));
        }
    }

    fn report(&self, key: &Key, before: Option<&V>, now: Option<&V>) {
        (self.changed)(Change { key, before, now });
    }
}

/// The last of consecutive failures of a watch.
struct WatchFailure {
    message: String,
    /// A list has failed, or the resource version has expired.
    needs_list: bool,
    retries: u32,
}

impl WatchFailure {
    fn is_ended_by<K>(&self, event: &Event<K>) -> bool {
        match event {
            // `Init` precedes every attempt to list, and a later page may still fail.
            Event::Init | Event::InitApply(_) => false,
            Event::InitDone => self.needs_list,
            Event::Apply(_) | Event::Delete(_) => true,
        }
    }
}

/// The HTTP status with which the API server has refused or ended a watch.
fn status_code(error: &watcher::Error) -> Option<u16> {
    match error {
        watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => Some(status.code),
        _ => None,
    }
}
