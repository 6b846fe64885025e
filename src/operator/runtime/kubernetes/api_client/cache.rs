//! The objects of one kind as a watch last reported them, indexed by cluster and by owner.

use kube::ResourceExt;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The namespace is empty for a cluster-scoped object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn new(namespace: &str, name: &str) -> Key {
        Key {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub fn of(object: &impl ResourceExt) -> Key {
        Key {
            namespace: object.namespace().unwrap_or_default(),
            name: object.name_any(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Clones share their content.
pub struct Cache<V>(Arc<RwLock<Content<V>>>);

/// Returns the name under which an object is indexed.
type Index<V> = fn(&V) -> Option<&str>;

const BY_CLUSTER: usize = 0;
const BY_OWNER: usize = 1;

struct Content<V> {
    namespaces: BTreeMap<String, Namespace<V>>,
    indexes: [Index<V>; 2],
    is_synced: bool,
}

/// There may be hundreds of thousands of objects, so each name is stored once.
struct Namespace<V> {
    objects: BTreeMap<Arc<str>, Slot<V>>,
    indexed: [BTreeMap<String, BTreeSet<Arc<str>>>; 2],
}

struct Slot<V> {
    version: Box<str>,
    object: Arc<V>,
    /// It has been reported since the last list began.
    is_listed: bool,
}

impl<V> Clone for Cache<V> {
    fn clone(&self) -> Self {
        Cache(Arc::clone(&self.0))
    }
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Cache::indexed(|_| None)
    }
}

impl<V> fmt::Debug for Cache<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cache").finish_non_exhaustive()
    }
}

impl<V> Cache<V> {
    /// `cluster_of` returns the name of the cluster that an object belongs to.
    pub fn indexed(cluster_of: Index<V>) -> Cache<V> {
        Cache::with_owners(cluster_of, |_| None)
    }

    /// `owner_of` returns the name of the `EtcdBackup` that an object belongs to.
    pub fn with_owners(cluster_of: Index<V>, owner_of: Index<V>) -> Cache<V> {
        Cache(Arc::new(RwLock::new(Content {
            namespaces: BTreeMap::new(),
            indexes: [cluster_of, owner_of],
            is_synced: false,
        })))
    }

    fn read(&self) -> RwLockReadGuard<'_, Content<V>> {
        self.0.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Content<V>> {
        self.0.write()
    }

    /// Whether a watch has filled the cache and keeps it up to date.
    pub fn is_synced(&self) -> bool {
        self.read().is_synced
    }

    pub fn set_synced(&self, is_synced: bool) {
        self.write().is_synced = is_synced;
    }

    pub fn get(&self, key: &Key) -> Option<Arc<V>> {
        self.read().slot(key).map(|slot| Arc::clone(&slot.object))
    }

    /// The resource version of an object.
    pub fn version(&self, key: &Key) -> Option<String> {
        self.read().slot(key).map(|slot| slot.version.to_string())
    }

    /// Sorted by namespace and name.
    pub fn all(&self) -> Vec<Arc<V>> {
        self.filter(None, |_| true)
    }

    /// The matching objects of a namespace, or of all.
    pub fn filter(&self, namespace: Option<&str>, matches: impl Fn(&V) -> bool) -> Vec<Arc<V>> {
        let content = self.read();
        let slots = content
            .in_scope(namespace)
            .flat_map(|(_, found)| found.objects.values());
        let matching = slots.filter(|slot| matches(&slot.object));
        matching.map(|slot| Arc::clone(&slot.object)).collect()
    }

    /// Sorted by name.
    pub fn of_cluster(&self, cluster: &Key) -> Vec<Arc<V>> {
        self.look_up(BY_CLUSTER, cluster)
    }

    /// Sorted by name.
    pub fn of_owner(&self, owner: &Key) -> Vec<Arc<V>> {
        self.look_up(BY_OWNER, owner)
    }

    fn look_up(&self, index: usize, key: &Key) -> Vec<Arc<V>> {
        let content = self.read();
        let Some(namespace) = content.namespaces.get(&key.namespace) else {
            return Vec::new();
        };
        let names = namespace.indexed[index].get(&key.name).into_iter().flatten();
        let slots = names.filter_map(|name| namespace.objects.get(name));
        slots.map(|slot| Arc::clone(&slot.object)).collect()
    }

    /// The clusters that have objects.
    pub fn clusters(&self) -> Vec<Key> {
        self.read().index_keys(BY_CLUSTER)
    }

    /// The owners that have objects.
    pub fn owners(&self) -> Vec<Key> {
        self.read().index_keys(BY_OWNER)
    }

    /// Returns the previous object.
    pub fn insert(&self, key: Key, version: String, object: Arc<V>) -> Option<Arc<V>> {
        let mut content = self.write();
        let (before, indexes) = (content.remove(&key), content.indexes);
        let namespace = content.namespaces.entry(key.namespace).or_insert_with(|| Namespace {
            objects: BTreeMap::new(),
            indexed: Default::default(),
        });

        let name: Arc<str> = key.name.into();
        for (index, names) in indexes.iter().zip(&mut namespace.indexed) {
            if let Some(value) = index(&object) {
                names.entry(value.to_owned()).or_default().insert(Arc::clone(&name));
            }
        }
        let slot = Slot {
            version: version.into(),
            object,
            is_listed: true,
        };
        namespace.objects.insert(name, slot);
        before
    }

    pub fn remove(&self, key: &Key) -> Option<Arc<V>> {
        self.write().remove(key)
    }

    /// Call it when a list of a namespace, or of all, begins.
    pub fn begin_list(&self, namespace: Option<&str>) {
        for (name, found) in &mut self.write().namespaces {
            if namespace.is_none_or(|namespace| namespace == name) {
                found.objects.values_mut().for_each(|slot| slot.is_listed = false);
            }
        }
    }

    /// Notes that an object exists. Returns whether the cache has this version of it.
    pub fn confirm(&self, key: &Key, version: &str) -> bool {
        let mut content = self.write();
        let namespace = content.namespaces.get_mut(&key.namespace);
        let slot = namespace.and_then(|namespace| namespace.objects.get_mut(key.name.as_str()));
        slot.is_some_and(|slot| {
            slot.is_listed = true;
            *slot.version == *version
        })
    }

    /// Removes and returns the objects that were neither confirmed nor inserted since [`Cache::begin_list`].
    pub fn end_list(&self, namespace: Option<&str>) -> Vec<(Key, Arc<V>)> {
        let mut content = self.write();
        let gone = Vec::from_iter(content.in_scope(namespace).flat_map(|(namespace, found)| {
            let unlisted = found.objects.iter().filter(|(_, slot)| !slot.is_listed);
            unlisted.map(|(name, _)| Key::new(namespace, name))
        }));
        let removed = gone
            .into_iter()
            .filter_map(|key| content.remove(&key).map(|object| (key, object)));
        removed.collect()
    }
}

impl<V: ResourceExt> Cache<V> {
    /// Inserts an object under its own name and version.
    pub fn put(&self, object: V) {
        let version = object.resource_version().unwrap_or_default();
        self.insert(Key::of(&object), version, Arc::new(object));
    }
}

impl<V> Content<V> {
    fn slot(&self, key: &Key) -> Option<&Slot<V>> {
        self.namespaces.get(&key.namespace)?.objects.get(key.name.as_str())
    }

    fn in_scope<'a>(&'a self, scope: Option<&'a str>) -> impl Iterator<Item = (&'a String, &'a Namespace<V>)> {
        let following = self.namespaces.range(scope.unwrap_or_default().to_owned()..);
        following.take_while(move |(name, _)| scope.is_none_or(|scope| scope == *name))
    }

    fn index_keys(&self, index: usize) -> Vec<Key> {
        let all = self.namespaces.iter();
        all.flat_map(|(namespace, found)| found.indexed[index].keys().map(|name| Key::new(namespace, name)))
            .collect()
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<V>> {
        let namespace = self.namespaces.get_mut(&key.namespace)?;
        let object = namespace.objects.remove(key.name.as_str())?.object;
        for (index, indexed) in self.indexes.iter().zip(&mut namespace.indexed) {
            if let Some(value) = index(&object)
                && let Some(names) = indexed.get_mut(value)
                && names.remove(key.name.as_str())
                && names.is_empty()
            {
                indexed.remove(value);
            }
        }
        if namespace.objects.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
        Some(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each object is its name and its cluster.
    fn cache(objects: &[(&str, &str, &str)]) -> Cache<(String, String)> {
        let cache: Cache<(String, String)> = Cache::indexed(|(_, cluster)| Some(cluster.as_str()));
        for (namespace, name, cluster) in objects {
            let object = Arc::new(((*name).to_owned(), (*cluster).to_owned()));
            cache.insert(Key::new(namespace, name), String::new(), object);
        }
        cache
    }

    #[test]
    fn a_relist_removes_objects_of_its_namespace_only() {
        let cache = cache(&[("a", "x", "db"), ("a", "y", "db"), ("b", "x", "db")]);
        cache.begin_list(Some("a"));
        assert!(cache.confirm(&Key::new("a", "y"), "") && !cache.confirm(&Key::new("a", "z"), ""));
        let gone = cache.end_list(Some("a"));
        assert_eq!(gone.iter().map(|(key, _)| key.to_string()).collect::<Vec<_>>(), ["a/x"]);
        assert_eq!(cache.filter(Some("b"), |_| true).len(), 1);
        cache.begin_list(None);
        assert_eq!(cache.end_list(None).len(), 2);
        assert!(cache.all().is_empty() && cache.clusters().is_empty());
    }

    #[test]
    fn the_index_follows_an_object_to_another_cluster() {
        let cache = cache(&[
            ("a", "z", "db"),
            ("a", "y", "db"),
            ("a", "x", "db"),
            ("b", "w", "db"),
            ("a", "y", "other"),
        ]);
        let names = |cluster| {
            let objects = cache.of_cluster(&Key::new("a", cluster));
            objects.iter().map(|object| object.0.clone()).collect::<Vec<_>>()
        };
        assert_eq!(names("db"), ["x", "z"]);
        assert_eq!(names("other"), ["y"]);
    }
}
