//! What was written, and when. It knows nothing about backups.

use archive::recorder::Probe;
use bytes::Bytes;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};
use std::collections::BTreeMap;

pub type Data = BTreeMap<Bytes, Bytes>;

/// A cluster id and a revision.
pub type Position = (u64, i64);

#[derive(Clone)]
pub struct Commit {
    pub position: Position,
    pub time: u64,
    pub data: Data,
    pub events: Vec<Event>,
}

/// Every state that the cluster has had, oldest first. The last one is current.
#[derive(Clone, Default)]
pub struct Model {
    pub commits: Vec<Commit>,
    /// By cluster id: the state that it was restored from, and the creation of its EtcdCluster.
    origins: BTreeMap<u64, (Position, u64)>,
    /// Makes the ids and the values differ from those of other clusters.
    salt: u64,
    compacted: i64,
}

impl Model {
    pub fn with_salt(salt: u64) -> Model {
        Model {
            salt,
            ..Model::default()
        }
    }

    /// Notes where the current cluster id came from.
    pub fn note_origin(&mut self, origin: Position, created: u64) {
        self.origins.insert(self.head().position.0, (origin, created));
    }

    /// Later EtcdClusters have higher numbers.
    pub fn incarnation(&self, id: u64) -> u64 {
        self.origins.get(&id).map_or(0, |(_, created)| *created)
    }

    /// The state that has the same data: a restored cluster without writes has that of its origin.
    pub fn written_at(&self, position: Position) -> Position {
        let is_start = self
            .branch(position.0)
            .next()
            .is_some_and(|first| first.position == position);
        match self.origins.get(&position.0) {
            Some((origin, _)) if is_start => self.written_at(*origin),
            _ => position,
        }
    }

    /// The current cluster id and its ancestors, each with its last revision that no rollback has discarded.
    pub fn line(&self) -> Vec<Position> {
        let parent = |(id, _): &Position| Some(self.origins.get(id)?.0);
        std::iter::successors(Some(self.head().position), parent).collect()
    }

    pub fn head(&self) -> &Commit {
        self.commits.last().unwrap()
    }

    pub fn at(&self, position: Position) -> Option<&Commit> {
        self.commits.iter().find(|commit| commit.position == position)
    }

    pub fn at_time(&self, time: u64) -> Option<&Commit> {
        self.commits.iter().rfind(|commit| commit.time <= time)
    }

    /// The commits of one cluster id.
    pub fn branch(&self, id: u64) -> impl DoubleEndedIterator<Item = &Commit> {
        self.commits.iter().filter(move |commit| commit.position.0 == id)
    }

    /// Continues with a new cluster id. Ids are in no particular order.
    pub fn start_branch(&mut self, revision: i64, data: Data, time: u64) {
        let id = (self.commits.len() as u64 + 1 + self.salt).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        self.compacted = if revision > 1 { revision } else { 0 };
        self.commits.push(Commit {
            position: (id, revision),
            time,
            data,
            events: Vec::new(),
        });
    }

    /// Puts or deletes keys in one revision. Every value is unique.
    pub fn commit(&mut self, keys: impl Iterator<Item = u8>, kind: EventType, time: u64) {
        let (id, revision) = (self.head().position.0, self.head().position.1 + 1);
        let (mut data, mut events) = (self.head().data.clone(), Vec::new());
        for key in keys {
            let mut kv = KeyValue {
                key: format!("/key/{key}").into(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            if kind == EventType::Put {
                kv.value = format!("value {} of {}", self.commits.len(), self.salt).into();
                data.insert(kv.key.clone(), kv.value.clone());
            } else if data.remove(&kv.key).is_none() {
                continue;
            }
            events.push(Event {
                r#type: kind as i32,
                kv: Some(kv),
                prev_kv: None,
            });
        }
        if !events.is_empty() {
            self.commits.push(Commit {
                position: (id, revision),
                time,
                data,
                events,
            });
        }
    }

    pub fn compact(&mut self) {
        self.compacted = self.head().position.1;
    }

    pub fn probe(&self, time: u64) -> Probe {
        Probe {
            time,
            revision: self.head().position.1,
            auth: 0,
            compacted: self.compacted,
        }
    }
}
