//! The objects of one kind as a watch last reported them, indexed by cluster.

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

struct Content<V> {
    /// With their resource versions.
    objects: BTreeMap<Key, (String, Arc<V>)>,
    /// Object names by cluster.
    by_cluster: BTreeMap<Key, Vec<String>>,
    cluster_of: fn(&V) -> Option<&String>,
    is_synced: bool,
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
    pub fn indexed(cluster_of: fn(&V) -> Option<&String>) -> Cache<V> {
        Cache(Arc::new(RwLock::new(Content {
            objects: BTreeMap::new(),
            by_cluster: BTreeMap::new(),
            cluster_of,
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
        self.read().objects.get(key).map(|(_, object)| Arc::clone(object))
    }

    /// The resource version of an object.
    pub fn version(&self, key: &Key) -> Option<String> {
        self.read().objects.get(key).map(|(version, _)| version.clone())
    }

    /// Sorted by namespace and name.
    pub fn all(&self) -> Vec<Arc<V>> {
        self.filter(None, |_| true)
    }

    /// The matching objects of a namespace, or of all.
    pub fn filter(&self, namespace: Option<&str>, matches: impl Fn(&V) -> bool) -> Vec<Arc<V>> {
        let content = self.read();
        let objects = content.in_namespace(namespace).map(|(_, object)| object);
        objects.filter(|object| matches(object)).cloned().collect()
    }

    /// Sorted by name.
    pub fn of_cluster(&self, cluster: &Key) -> Vec<Arc<V>> {
        let content = self.read();
        let names = content.by_cluster.get(cluster).into_iter().flatten();
        let objects = names.filter_map(|name| content.objects.get(&Key::new(&cluster.namespace, name)));
        objects.map(|(_, object)| Arc::clone(object)).collect()
    }

    /// Returns the previous object.
    pub fn insert(&self, key: Key, version: String, object: Arc<V>) -> Option<Arc<V>> {
        let mut content = self.write();
        let before = content.remove(&key);
        if let Some(cluster) = (content.cluster_of)(&object) {
            let names = content.by_cluster.entry(Key::new(&key.namespace, cluster)).or_default();
            names.insert(names.partition_point(|name| *name < key.name), key.name.clone());
        }
        content.objects.insert(key, (version, object));
        before
    }

    pub fn remove(&self, key: &Key) -> Option<Arc<V>> {
        self.write().remove(key)
    }

    /// Removes and returns the objects of a namespace (or of all) that are not in `seen`.
    pub fn retain(&self, namespace: Option<&str>, seen: &BTreeSet<Key>) -> Vec<(Key, Arc<V>)> {
        let mut content = self.write();
        let keys = content.in_namespace(namespace).map(|(key, _)| key);
        let gone: Vec<Key> = keys.filter(|key| !seen.contains(key)).cloned().collect();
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
    fn in_namespace<'a>(&'a self, namespace: Option<&'a str>) -> impl Iterator<Item = (&'a Key, &'a Arc<V>)> {
        let objects = self.objects.range(Key::new(namespace.unwrap_or_default(), "")..);
        objects
            .take_while(move |(key, _)| namespace.is_none_or(|namespace| key.namespace == namespace))
            .map(|(key, (_, object))| (key, object))
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<V>> {
        let (_, object) = self.objects.remove(key)?;
        if let Some(cluster) = (self.cluster_of)(&object).map(|name| Key::new(&key.namespace, name))
            && let Some(names) = self.by_cluster.get_mut(&cluster)
        {
            names.retain(|name| *name != key.name);
            if names.is_empty() {
                self.by_cluster.remove(&cluster);
            }
        }
        Some(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each object is its name and its cluster.
    fn cache(objects: &[(&str, &str, &str)]) -> Cache<(String, String)> {
        let cache: Cache<(String, String)> = Cache::indexed(|(_, cluster)| Some(cluster));
        for (namespace, name, cluster) in objects {
            let object = Arc::new(((*name).to_owned(), (*cluster).to_owned()));
            cache.insert(Key::new(namespace, name), String::new(), object);
        }
        cache
    }

    #[test]
    fn a_relist_removes_objects_of_its_namespace_only() {
        let cache = cache(&[("a", "x", "db"), ("a", "y", "db"), ("b", "x", "db")]);
        let gone = cache.retain(Some("a"), &BTreeSet::from([Key::new("a", "y")]));
        assert_eq!(gone.iter().map(|(key, _)| key.to_string()).collect::<Vec<_>>(), ["a/x"]);
        assert_eq!(cache.filter(Some("b"), |_| true).len(), 1);
        assert_eq!(cache.retain(None, &BTreeSet::new()).len(), 2);
        assert!(cache.all().is_empty() && cache.read().by_cluster.is_empty());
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
