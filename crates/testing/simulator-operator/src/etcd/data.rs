//! The data directory of a simulated member.

use super::auth::{AuthStore, ROOT};
use quorate::planner::spec::MinorVersion;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    pub peer_url: String,
    pub learner: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    pub kind: EntryKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// The first entry of a new leader.
    Noop,
    /// A client's write, by its number.
    Write(u64),
    /// The membership from here on.
    Config(Vec<Member>),
    /// The users and roles from here on.
    Auth(Arc<AuthStore>),
}

/// Bytes of the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatabaseSize {
    pub total: u64,
    pub in_use: u64,
    /// In use after a compaction.
    pub compacted: u64,
}

/// Position of an entry in a log: its term and index.
pub type Position = (u64, usize);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDir {
    pub member_id: u64,
    pub cluster_id: u64,
    /// Shared with copies until one of them changes.
    pub log: Arc<Vec<Entry>>,
    /// The membership as of the end of the log.
    pub members: Vec<Member>,
    /// Added to the revision, which a restore raises.
    pub revision_offset: i64,
    pub database: DatabaseSize,
    /// Member id and alarm type.
    pub alarms: BTreeSet<(u64, &'static str)>,
    /// The member knows that it was removed from the cluster.
    pub removed: bool,
    /// The version of etcd that it is compatible with. `None`: any.
    pub version: Option<MinorVersion>,
}

impl DataDir {
    pub fn new(member_id: u64, cluster_id: u64) -> DataDir {
        DataDir {
            member_id,
            cluster_id,
            log: Arc::default(),
            members: Vec::new(),
            revision_offset: 0,
            database: DatabaseSize::default(),
            alarms: BTreeSet::new(),
            removed: false,
            version: None,
        }
    }

    /// The data of a new single-member cluster with the writes of `source`, as `etcdutl snapshot restore` makes it; its
    /// revision is raised above `min_revision`.
    pub fn restore(source: &DataDir, name: &str, peer_url: &str, token: &str, min_revision: Option<i64>) -> DataDir {
        let id = hash_id(&[peer_url, token]);
        let mut data = DataDir::new(id, hash_id(&[&id.to_string()]));
        data.database = source.database;
        data.version = source.version;
        let member = Member {
            id,
            name: name.to_owned(),
            peer_url: peer_url.to_owned(),
            learner: false,
        };
        let entries = source.log.iter().map(|entry| entry.kind.clone());
        let writes = entries.filter(|kind| matches!(kind, EntryKind::Write(_) | EntryKind::Auth(_)));
        for kind in std::iter::once(EntryKind::Config(vec![member])).chain(writes) {
            data.append(Entry { term: 1, kind });
        }
        let missing = min_revision.unwrap_or(0).saturating_sub(source.revision()).max(0);
        data.revision_offset = source.revision_offset + missing + quorate::planner::resolver::REVISION_MARGIN;
        data
    }

    pub fn writes(&self) -> impl Iterator<Item = u64> + '_ {
        self.log.iter().filter_map(|entry| match entry.kind {
            EntryKind::Write(id) => Some(id),
            EntryKind::Noop | EntryKind::Config(_) | EntryKind::Auth(_) => None,
        })
    }

    pub fn auth(&self) -> Arc<AuthStore> {
        let latest = self.log.iter().rev().find_map(|entry| match &entry.kind {
            EntryKind::Auth(store) => Some(Arc::clone(store)),
            _ => None,
        });
        latest.unwrap_or_default()
    }

    /// What a restore does for a cluster that demands authentication.
    pub fn enable_auth(&mut self, root_password: String) {
        let mut store = AuthStore::clone(&self.auth());
        if std::mem::replace(&mut store.enabled, true) {
            return;
        }
        let root = store.users.entry(ROOT.to_owned()).or_default();
        root.password = Some(root_password);
        root.roles.insert(ROOT.to_owned());
        store.revision += 1;
        let kind = EntryKind::Auth(Arc::new(store));
        self.append(Entry { term: 1, kind });
    }

    pub fn revision(&self) -> i64 {
        self.revision_offset + 1 + i64::try_from(self.writes().count()).unwrap_or(0)
    }

    pub fn last_position(&self) -> Position {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    pub fn append(&mut self, entry: Entry) {
        if let EntryKind::Config(members) = &entry.kind {
            self.members.clone_from(members);
        }
        Arc::make_mut(&mut self.log).push(entry);
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        let voters = self.members.iter().filter(|member| !member.learner);
        voters.map(|member| member.id).collect()
    }

    pub fn has_member(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id)
    }
}

/// An id derived from strings; never zero.
pub fn hash_id(parts: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    parts.hash(&mut hasher);
    hasher.finish() | 1
}
