//! Finds the keys that users have in the v2 store of etcd 3.5 or older, which this server cannot serve.
//!
//! Invariant: no key is overlooked. A deletion whose condition cannot be evaluated here counts as failed, so a key
//! that no longer exists may be reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize;

use super::request::{KEYS_ROOT, V2Request};

/// The number of keys that a message names.
const NAMES_MAX: usize = 5;

/// What every refusal of v2 keys tells the user.
pub const REMEDY: &str = "this server has no v2 API; run the previous etcd until its clients use the v3 API, then \
    start with --v2-deprecation=write-only-drop-data to drop the v2 keys";

/// The keys and directories of users.
#[derive(Debug, Default)]
pub struct V2Store {
    /// By their path in the store.
    nodes: BTreeMap<String, Node>,
    /// Every expiry time that was set for a path, including those that were replaced.
    deadlines: BTreeSet<(i64, String)>,
}

#[derive(Debug)]
struct Node {
    /// `None` for a directory.
    value: Option<Vec<u8>>,
    /// In nanoseconds since 1970.
    expires: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredDocument {
    root: StoredNode,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredNode {
    path: String,
    expire_time: String,
    value: String,
    children: Option<BTreeMap<String, StoredNode>>,
}

/// The names of some keys, as clients of the v2 API know them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct V2Keys {
    names: Vec<String>,
    count: usize,
}

impl fmt::Display for V2Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.names.join(", "))?;
        match self.count - self.names.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl V2Store {
    /// Reads the data of a raft snapshot. Data that is not a v2 store has no keys.
    pub fn from_snapshot(data: &[u8]) -> V2Store {
        let children = serde_json::from_slice(data).map_or(None, |document: StoredDocument| document.root.children);
        let roots = children.into_iter().flat_map(BTreeMap::into_values);
        let mut unvisited: Vec<StoredNode> = roots.filter(|node| node.path == KEYS_ROOT).collect();
        let mut store = V2Store::default();
        while let Some(stored) = unvisited.pop() {
            let node = Node {
                value: stored.children.is_none().then(|| stored.value.into_bytes()),
                expires: nanoseconds(&stored.expire_time),
            };
            store.deadlines.extend(node.expires.map(|at| (at, stored.path.clone())));
            store.nodes.insert(stored.path, node);
            unvisited.extend(stored.children.into_iter().flat_map(BTreeMap::into_values));
        }
        store
    }

    /// Applies the data of a normal entry as etcd 3.5 does (its etcdserver/apply_v2.go). Ignores v3 requests.
    pub fn apply(&mut self, index: u64, data: &[u8]) {
        let Some(request) = V2Request::read(data) else { return };
        let path = request.path.trim_end_matches('/').to_owned();
        match request.method.as_str() {
            "SYNC" => self.expire(request.time),
            _ if !request.concerns_user_keys() => {}
            "PUT" => self.put(path, request),
            // etcd names the key after a counter of the store, which is not known here.
            "POST" => self.put(format!("{path}/(entry {index})"), request),
            "DELETE" => self.delete(&path, &request),
            _ => {}
        }
    }

    /// `None` if there are no keys. Directories hold no data, so they do not count.
    pub fn keys(&self) -> Option<V2Keys> {
        let keys = self.nodes.iter().filter(|(_, node)| node.value.is_some());
        let names = keys.clone().take(NAMES_MAX);
        let names = names.map(|(path, _)| path.strip_prefix(KEYS_ROOT).unwrap_or(path).to_owned());
        let (names, count) = (names.collect(), keys.count());
        (count > 0).then_some(V2Keys { names, count })
    }

    fn put(&mut self, path: String, request: V2Request) {
        let expires = Some(request.expiration).filter(|time| *time != 0);
        self.deadlines.extend(expires.map(|at| (at, path.clone())));
        let must_exist = request.prev_exist == Some(true) || request.prev_index > 0 || !request.prev_value.is_empty();
        match self.nodes.get_mut(&path) {
            None if must_exist => {}
            None => {
                let value = (!request.dir).then_some(request.value);
                self.nodes.insert(path, Node { value, expires });
            }
            Some(node) if request.prev_exist == Some(false) || !node.has_value(&request.prev_value) => {}
            // The write may have failed, so the key lives as long as either outcome allows.
            Some(node) if request.prev_index > 0 => {
                node.expires = node.expires.zip(expires).map(|(old, new)| old.max(new));
                // No condition matches an empty value.
                node.value.iter_mut().for_each(Vec::clear);
            }
            Some(node) => {
                node.expires = expires;
                if let Some(value) = node.value.as_mut().filter(|_| !request.refresh) {
                    *value = request.value;
                }
            }
        }
    }

    fn delete(&mut self, path: &str, request: &V2Request) {
        let has_value = self
            .nodes
            .get(path)
            .is_none_or(|node| node.has_value(&request.prev_value));
        if path == KEYS_ROOT || request.prev_index > 0 || !has_value {
            return;
        }
        if request.recursive && request.prev_value.is_empty() {
            self.remove_tree(path);
        } else if self.nodes.get(path).is_some_and(|node| node.value.is_some()) {
            self.nodes.remove(path);
        }
    }

    fn expire(&mut self, now: i64) {
        while self.deadlines.first().is_some_and(|(at, _)| *at <= now)
            && let Some((at, path)) = self.deadlines.pop_first()
        {
            if self.nodes.get(&path).is_some_and(|node| node.expires == Some(at)) {
                self.remove_tree(&path);
            }
        }
    }

    fn remove_tree(&mut self, path: &str) {
        self.nodes.remove(path);
        // `0` is the character after `/`.
        let below = self.nodes.range(format!("{path}/")..format!("{path}0"));
        for path in below.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            self.nodes.remove(&path);
        }
    }
}

impl Node {
    /// Evaluates the condition `prevValue`. An empty one is no condition.
    fn has_value(&self, expected: &[u8]) -> bool {
        expected.is_empty() || self.value.as_deref() == Some(expected)
    }
}

/// Parses an expiry time. etcd treats all times before the year 2000 as "never".
fn nanoseconds(text: &str) -> Option<i64> {
    const YEAR_2000: i64 = 946_684_800;
    let time: prost_types::Timestamp = text.parse().ok()?;
    let seconds = Some(time.seconds).filter(|seconds| *seconds >= YEAR_2000)?;
    seconds.checked_mul(1_000_000_000)?.checked_add(time.nanos.into())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::membership::Membership;

    const SECOND: i64 = 1_000_000_000;

    fn request(method: &str, path: &str) -> V2Request {
        V2Request {
            method: method.into(),
            path: path.into(),
            value: b"v".into(),
            ..V2Request::default()
        }
    }

    fn with(mut request: V2Request, change: impl FnOnce(&mut V2Request)) -> V2Request {
        change(&mut request);
        request
    }

    fn keys_after(mut store: V2Store, requests: &[V2Request]) -> String {
        for (request, index) in requests.iter().zip(1..) {
            store.apply(index, &request.encode_to_vec());
        }
        store.keys().map(|keys| keys.to_string()).unwrap_or_default()
    }

    #[test]
    fn snapshot_has_user_keys_until_they_expire() {
        let node = |path: &str, expires: &str, children: Value| json!({"Path": path, "ExpireTime": expires, "Value": "", "Children": children});
        let never = "0001-01-01T00:00:00Z";
        let keys = json!({
            "_hidden": node("/1/_hidden", never, Value::Null),
            "empty": node("/1/empty", never, json!({})),
            "leader": node("/1/leader", "2020-09-13T14:26:40.5+02:00", Value::Null),
        });
        let own = json!({"version": node("/0/version", never, Value::Null)});
        let roots = json!({"0": node("/0", never, own), "1": node("/1", never, keys)});
        let data = json!({"Root": node("/", never, roots)}).to_string();
        for (seconds, expected) in [(1_600_000_000, "/_hidden, /leader"), (1_600_000_001, "/_hidden")] {
            let sync = with(request("SYNC", ""), |sync| sync.time = seconds * SECOND);
            assert_eq!(keys_after(V2Store::from_snapshot(data.as_bytes()), &[sync]), expected);
        }
        let membership = crate::v2::membership_json(&Membership::new(1));
        assert_eq!(V2Store::from_snapshot(membership.as_bytes()).keys(), None);
    }

    #[test]
    fn only_deletions_that_succeed_remove_a_key() {
        let delete = |path| request("DELETE", path);
        for (deletion, expected) in [
            (delete("/1/a/b"), "/a0"),
            (delete("/1/a"), "/a/b, /a0"),
            (with(delete("/1/a"), |r| r.recursive = true), "/a0"),
            (with(delete("/1"), |r| r.recursive = true), "/a/b, /a0"),
            (with(delete("/1/a/b"), |r| r.prev_value = b"v".into()), "/a0"),
            (with(delete("/1/a/b"), |r| r.prev_value = b"w".into()), "/a/b, /a0"),
            (with(delete("/1/a/b"), |r| r.prev_index = 7), "/a/b, /a0"),
        ] {
            let requests = [request("PUT", "/1/a/b"), request("PUT", "/1/a0"), deletion];
            assert_eq!(keys_after(V2Store::default(), &requests), expected, "{:?}", requests[2]);
        }
    }

    #[test]
    fn membership_reads_directories_and_failed_updates_are_not_keys() {
        let requests = [
            request("PUT", "/0/version"),
            request("QGET", "/1/a"),
            with(request("PUT", "/1/directory"), |r| r.dir = true),
            with(request("PUT", "/1/missing"), |r| r.prev_exist = Some(true)),
        ];
        assert_eq!(keys_after(V2Store::default(), &requests), "");
    }

    #[test]
    fn names_five_keys_and_counts_the_others() {
        let names = keys_after(V2Store::default(), &vec![request("POST", "/1/queue"); 7]);
        assert!(names.ends_with("/queue/(entry 5) and 2 more"), "{names}");
    }
}
