//! Stands in for the jobs that survey a store and restore from it. The real catalog describes the store.

use super::model::{Data, Position};
use super::store::{Access, Body, Cloud};
use archive::replay::{Cursor, RevisionAt};
use archive::{Change, segment};
use quorate::backup::catalog::{self, Contents, Lookups, Place, Unread};
use quorate::backup::recovery::survey::{message, missing_markers};
use quorate::planner::Timestamp;
use quorate::planner::resolver::{Inventory, Question, RestorePlan, Subject};

#[derive(Clone, Debug)]
pub struct Restored {
    pub position: Position,
    pub data: Data,
    /// The objects that were read.
    pub keys: Vec<String>,
    /// When the snapshot that it started from was complete.
    pub taken: u64,
}

impl Restored {
    /// Data that does not come from a store.
    pub fn unread(position: Position, data: Data) -> Restored {
        Restored {
            position,
            data,
            keys: Vec::new(),
            taken: 0,
        }
    }
}

pub fn record_links(cloud: &mut Cloud, access: &Access, question: &Question, now: u64) {
    let (true, Subject::Known(identity)) = (question.records_links, &question.subject) else {
        return;
    };
    for marker in missing_markers(&cloud.contents_below(access, "db/"), identity, Timestamp(now)) {
        let position = (
            marker.cluster_id.0,
            marker.parent.as_ref().map_or(0, |parent| parent.start),
        );
        cloud.put(
            access,
            format!("{}/{}", question.cluster, marker.name()),
            Body::Mark,
            (position, marker.at.0),
        );
    }
}

pub fn inventory((cloud, access): (&Cloud, &Access), contents: &Contents, question: &Question, now: u64) -> Inventory {
    let mut lookups = Lookups::new();
    loop {
        let draft = catalog::inventory(contents, &Place::default(), question, &lookups, Timestamp(now));
        if draft.unread.is_empty() {
            return draft.inventory;
        }
        for Unread {
            key,
            timeline,
            segment,
            time,
        } in draft.unread
        {
            let mut found = RevisionAt {
                time: time.0,
                revision: segment.after,
            };
            segment::read(cloud.segment(access, &key).unwrap(), timeline, &segment, &mut found).unwrap();
            lookups.insert((key, time), found.revision);
        }
    }
}

/// Passes an inventory through the smallest termination message that can hold it, so that short lives lose details too.
pub fn through_pod(inventory: Inventory, question: &Question) -> Inventory {
    let mut limits = [900, 1300, message::BYTES_MAX].into_iter();
    let text = limits.find_map(|limit| message::encode(inventory.clone(), question, limit).ok());
    message::decode(&text.unwrap()).unwrap()
}

pub fn replay(cloud: &Cloud, access: &Access, plan: &RestorePlan) -> Result<Restored, String> {
    let route = &plan.route;
    let Body::Snapshot(data) = cloud.get(access, &route.snapshot.key)? else {
        return Err(format!("{} is not a snapshot", route.snapshot.key));
    };
    let (mut data, mut keys, mut changes) = (data.clone(), vec![route.snapshot.key.clone()], Vec::<Change>::new());
    let mut cursor = Cursor {
        revision: route.snapshot.revision,
        anchor: 0,
    };
    let timelines = route
        .timeline
        .iter()
        .flat_map(|directory| cloud.contents_below(access, directory).timelines());
    for mut timeline in timelines {
        if route.is_encrypted_only {
            catalog::exclude_unencrypted(&mut timeline);
        }
        let chain = timeline.chain(cursor.revision).into_iter();
        for segment in chain.take_while(|segment| segment.after < route.revision) {
            let key = timeline.key(segment);
            let read = cursor.read(
                cloud.segment(access, &key)?,
                (timeline.id, segment),
                route.revision,
                &mut changes,
            );
            read.map_err(|error| format!("{key}: {error}"))?;
            keys.push(key);
        }
    }
    for change in changes {
        if change.deleted {
            data.remove(&change.key)
        } else {
            data.insert(change.key, change.value)
        };
    }
    Ok(Restored {
        position: (plan.cluster_id.unwrap().0, cursor.revision.min(route.revision)),
        data,
        keys,
        taken: route.snapshot.taken.0,
    })
}
