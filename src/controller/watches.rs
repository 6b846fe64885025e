//! Watches keep caches up to date and report changes.
//!
//! Invariants:
//! 1. A [`Cache`] reflects the last event of the API server. Nothing destructive is done without a live read.
//! 2. A silent watch is not trusted: the server ends it after [`WATCH_SECONDS`], the client drops a connection on which not even
//!    that arrives, and everything is listed again after [`RELIST_INTERVAL`].
//! 3. A relist reports only the objects that have changed.

use super::metrics::Metrics;
use super::watchdog::Watchdog;
use crate::clock;
use crate::planner::resources::short_hash;
use crate::runtime::kubernetes::cache::{Cache, Key};
use crate::runtime::kubernetes::watched::{trim, trim_node};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

/// The server ends a watch after this long, and the client resumes it.
const WATCH_SECONDS: u32 = 60;
/// Everything is listed again after this long, in case an event was lost.
const RELIST_INTERVAL: Duration = Duration::from_secs(600);
/// Relists of different kinds are spread over this time.
const RELIST_JITTER: Duration = Duration::from_secs(60);
/// Longer than the longest pause before a failed watch is retried.
const RETRY_MAX: Duration = Duration::from_secs(180);
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(800), Duration::from_secs(30));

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
    not_synced: Arc<Mutex<BTreeSet<String>>>,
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
            not_synced: Arc::default(),
            tasks: JoinSet::new(),
        }
    }

    /// Describes which kinds have not been listed yet.
    pub fn not_synced(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let not_synced = Arc::clone(&self.not_synced);
        move || {
            let not_synced = not_synced.lock().unwrap_or_else(PoisonError::into_inner);
            let names: Vec<&str> = not_synced.iter().map(String::as_str).collect();
            (!names.is_empty()).then(|| format!("waiting for the first list of {}", names.join(", ")))
        }
    }

    /// Waits until every kind was listed once.
    pub async fn synced(&self) {
        let not_synced = self.not_synced();
        while not_synced().is_some() {
            clock::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Caches all objects of a kind, and reports their changes.
    pub fn cache<K>(&mut self, cache: &Cache<K>, changed: impl Fn(Change<'_, K>) + Clone + Send + 'static)
    where
        K: Kind<Scope = NamespaceResourceScope>,
    {
        for api in self.apis() {
            self.start(api, watcher::Config::default(), cache, trim, changed.clone());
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
        for api in self.apis() {
            self.start(api, config.clone(), cache, keep, changed.clone());
        }
    }

    /// Caches the nodes. The operator does not wait for them: without the permission to watch nodes, it reads them one by one.
    pub fn nodes(&mut self, cache: &Cache<Node>, changed: impl Fn(Change<'_, Node>) + Send + 'static) {
        let api = (None, Api::all(self.client.clone()), "Node".to_owned());
        self.start(api, watcher::Config::default(), cache, trim_node, changed);
    }

    fn start<K: Kind, V: Send + Sync + 'static>(
        &mut self,
        (scope, api, name): (Option<String>, Api<K>, String),
        config: watcher::Config,
        cache: &Cache<V>,
        keep: fn(K) -> V,
        changed: impl Fn(Change<'_, V>) + Send + 'static,
    ) {
        let watch = Watch {
            kind: K::kind(&()).into_owned(),
            name,
            scope,
            cache: cache.clone(),
            keep,
            changed,
            metrics: Arc::clone(&self.metrics),
            watchdog: self.watchdog.clone(),
            not_synced: Arc::clone(&self.not_synced),
        };
        self.tasks.spawn(watch.run(api, config));
    }

    /// One API per namespace, or one for all: its scope, the API, and its name in `not_synced`.
    fn apis<K>(&self) -> Vec<(Option<String>, Api<K>, String)>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        let kind = K::kind(&());
        let apis = match self.namespaces.as_slice() {
            [] => vec![(None, Api::all(self.client.clone()), kind.to_string())],
            namespaces => namespaces
                .iter()
                .map(|namespace| {
                    let api = Api::namespaced(self.client.clone(), namespace);
                    (Some(namespace.clone()), api, format!("{kind} of {namespace}"))
                })
                .collect(),
        };
        let mut not_synced = self.not_synced.lock().unwrap_or_else(PoisonError::into_inner);
        not_synced.extend(apis.iter().map(|(_, _, name)| name.clone()));
        apis
    }
}

struct Watch<K, V, F> {
    kind: String,
    name: String,
    scope: Option<String>,
    cache: Cache<V>,
    keep: fn(K) -> V,
    changed: F,
    metrics: Arc<Metrics>,
    watchdog: Watchdog,
    not_synced: Arc<Mutex<BTreeSet<String>>>,
}

impl<K: Kind, V, F: Fn(Change<'_, V>)> Watch<K, V, F> {
    async fn run(self, api: Api<K>, config: watcher::Config) {
        let config = config.timeout(WATCH_SECONDS).page_size(100);
        let mut last_error = String::new();
        let mut pause = RETRY_BACKOFF.0;
        let task = format!("watch of {}", self.name);
        // A relist comes in any case, and either succeeds or fails.
        let handle = self.watchdog.watch(task, RELIST_INTERVAL + RELIST_JITTER + RETRY_MAX);
        loop {
            let mut events = pin!(watcher(api.clone(), config.clone()));
            let mut seen = BTreeSet::new();
            let spread = u64::from_str_radix(&short_hash(&self.name), 16).unwrap_or_default();
            let spread = Duration::from_millis(spread % 60_000).min(RELIST_JITTER);
            let mut relist = pin!(clock::sleep(RELIST_INTERVAL + spread));
            loop {
                let event = tokio::select! {
                    biased;
                    () = &mut relist => break,
                    event = events.next() => event,
                };
                handle.ping();
                match event {
                    Some(Ok(event)) => {
                        last_error.clear();
                        pause = RETRY_BACKOFF.0;
                        self.take(event, &mut seen);
                    }
                    Some(Err(error)) => {
                        self.metrics.watch_failed(&self.kind);
                        // After any other error, the watch resumes and catches up.
                        if is_forbidden(&error) {
                            self.cache.set_synced(false);
                        }
                        let text = error.to_string();
                        // Logged once: an unreachable API server affects every kind.
                        if text == last_error {
                            tracing::debug!(kind = self.kind, %error, "watch failed again");
                        } else {
                            tracing::warn!(kind = self.kind, %error, "watch failed, restarting");
                            last_error = text;
                        }
                        clock::sleep(pause).await;
                        pause = (pause * 2).min(RETRY_BACKOFF.1);
                    }
                    None => break,
                }
            }
        }
    }

    fn take(&self, event: Event<K>, seen: &mut BTreeSet<Key>) {
        match event {
            Event::Init => seen.clear(),
            Event::InitApply(object) => {
                seen.insert(Key::of(&object));
                self.put(object);
            }
            Event::InitDone => {
                self.metrics.relisted(&self.kind);
                for (key, object) in self.cache.retain(self.scope.as_deref(), seen) {
                    self.report(&key, Some(&object), None);
                }
                self.cache.set_synced(true);
                seen.clear();
                self.not_synced
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .remove(&self.name);
            }
            Event::Apply(object) => self.put(object),
            Event::Delete(object) => {
                let key = Key::of(&object);
                self.cache.remove(&key);
                self.report(&key, Some(&(self.keep)(object)), None);
            }
        }
    }

    fn put(&self, object: K) {
        let (key, version) = (Key::of(&object), object.resource_version().unwrap_or_default());
        // Most objects of a relist are unchanged.
        if self.cache.version(&key).as_ref() != Some(&version) {
            let object = Arc::new((self.keep)(object));
            let before = self.cache.insert(key.clone(), version, Arc::clone(&object));
            self.report(&key, before.as_deref(), Some(&object));
        }
    }

    fn report(&self, key: &Key, before: Option<&V>, now: Option<&V>) {
        (self.changed)(Change { key, before, now });
    }
}

fn is_forbidden(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::WatchStartFailed(kube::Error::Api(status)) | watcher::Error::WatchFailed(kube::Error::Api(status)) | watcher::Error::WatchError(status) if status.code == 403)
}
