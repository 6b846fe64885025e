//! Asks the real catalog how to reach a target, and replays the stored objects into a map.

use crate::model::{Data, Position};
use crate::store::{Access, Body, Cloud};
use archive::replay::{Cursor, RevisionAt};
use archive::{Change, segment};
use futures_util::FutureExt;
use quorate::backup::Store;
use quorate::backup::catalog::{Catalog, Contents, Point, Resolution};
use quorate::backup::continuous::replay::Replay;
use quorate::backup::listing::Listing;
use quorate::backup::location::StoreLocation;
use quorate::backup::source::BackupFilter;
use quorate::planner::Timestamp;
use quorate::planner::continuous::Target;

#[derive(Clone, Debug)]
pub struct Restored {
    pub position: Position,
    pub data: Data,
    /// The objects that were read.
    pub keys: Vec<String>,
    /// When the snapshot that it started from was complete.
    pub taken: u64,
}

pub struct Reader<'a> {
    pub cloud: &'a Cloud,
    pub access: &'a Access,
    pub contents: &'a Contents,
    pub catalog: Catalog<'a>,
    selection: &'a BackupFilter,
    now: Timestamp,
}

impl<'a> Reader<'a> {
    pub fn new(
        (cloud, access): (&'a Cloud, &'a Access),
        contents: &'a Contents,
        selection: &'a BackupFilter,
        now: u64,
    ) -> Result<Reader<'a>, String> {
        Ok(Reader {
            cloud,
            access,
            contents,
            catalog: Catalog::select(contents, selection, Timestamp(now)).map_err(|why| why.to_string())?,
            selection,
            now: Timestamp(now),
        })
    }

    pub fn restore(&self, target: Target) -> Result<Restored, String> {
        if matches!(target, Target::Latest | Target::AtLeast(_)) && self.catalog.encrypted_branch().is_some() {
            return self.replay(&self.latest_encrypted(target)?);
        }
        match (self.catalog.resolve(target, self.now), target) {
            (Resolution::Point(point), _) => self.replay(&point),
            (Resolution::Refused { why, .. }, _) => Err(why.to_string()),
            (
                Resolution::Read {
                    timeline,
                    segment,
                    first,
                },
                Target::Time(Timestamp(time)),
            ) => {
                let (key, revision) = (timeline.key(segment), segment.after);
                let mut found = RevisionAt { time, revision };
                segment::read(self.cloud.segment(self.access, &key)?, timeline.id, segment, &mut found).unwrap();
                let point = Point::replayed_at(timeline, &self.catalog.bases, found.revision.max(first), time);
                let mut restored = self.replay(&point.ok_or("no snapshot leads there")?)?;
                restored.keys.push(key);
                Ok(restored)
            }
            (Resolution::Read { .. }, _) => panic!("{target} is not a time"),
        }
    }

    /// [`Replay`] leaves out unencrypted data. For the latest state it needs neither the store nor the clock.
    fn latest_encrypted(&self, target: Target) -> Result<Point, String> {
        let listing = Listing {
            location: StoreLocation {
                store: Store::Directory("unused".into()),
                prefix: String::new(),
                key: None,
                keys: Vec::new(),
            },
            prefix: String::new(),
            contents: self.contents.clone(),
        };
        let mut replay = Replay::new(listing, self.selection.clone());
        let point = replay.resolve(target).now_or_never().expect("it does not wait");
        point.map_err(|error| error.to_string())
    }

    pub fn replay(&self, point: &Point) -> Result<Restored, String> {
        let Body::Snapshot(data) = self.cloud.get(self.access, &point.base.name)? else {
            return Err(format!("{} is not a snapshot", point.base.name));
        };
        let (mut data, mut keys, mut changes) = (data.clone(), vec![point.base.name.clone()], Vec::<Change>::new());
        let mut cursor = Cursor {
            revision: point.base.revision,
            anchor: 0,
        };
        let timelines = self.catalog.timelines.iter();
        for timeline in timelines.filter(|timeline| Some(&timeline.directory) == point.timeline.as_ref()) {
            let chain = timeline.chain(cursor.revision).into_iter();
            for segment in chain.take_while(|segment| segment.after < point.revision) {
                let key = timeline.key(segment);
                let file = self.cloud.segment(self.access, &key)?;
                let read = cursor.read(file, (timeline.id, segment), point.revision, &mut changes);
                read.map_err(|error| format!("{key}: {error}"))?;
                keys.push(key);
            }
        }
        for change in changes {
            match change.deleted {
                true => data.remove(&change.key),
                false => data.insert(change.key, change.value),
            };
        }
        Ok(Restored {
            position: (point.base.cluster_id, point.revision),
            data,
            keys,
            taken: point.base.taken,
        })
    }
}
