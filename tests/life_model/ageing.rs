//! What happens to a bucket over time: lifecycle rules, locks, and people who delete its objects.

use super::check::{self, Violation};
use super::policy::HOUR;
use super::restores::Manifests;
use super::store::{Body, Bucket, Deletion};
use super::world::World;

impl World {
    pub fn first_bucket(&mut self) -> &mut Bucket {
        let name = self.access(&self.cluster.policies[0]).bucket;
        self.cloud.buckets.get_mut(&name).unwrap()
    }

    /// A lifecycle rule expires the older objects, or moves them to an archive class.
    pub fn apply_lifecycle(&mut self, hours: u64, archives: bool) {
        let limit = self.now - hours * HOUR;
        let objects = &mut self.first_bucket().objects;
        let count = objects.values().filter(|object| object.time < limit).count();
        if archives {
            for object in objects.values_mut() {
                object.is_damaged |= object.time < limit && !matches!(object.body, Body::Mark);
            }
        } else {
            objects.retain(|_, object| object.time >= limit);
            self.cloud.has_lost_objects |= count > 0;
        }
        self.promises.clear();
        self.count("objects that a lifecycle rule has taken", count);
    }

    /// Somebody deletes every object of a bucket with versioning, and the cluster is lost.
    pub fn delete_everything(&mut self) -> Result<(), Violation> {
        let bucket = self.first_bucket();
        if bucket.deletion != Deletion::Hides {
            return Ok(());
        }
        for object in bucket.objects.values_mut() {
            object.is_hidden = true;
        }
        self.cloud.has_lost_objects = true;
        self.is_settled = self.was_settled && self.drill.is_none();
        check::all(self, true)?;
        self.is_settled = false;
        self.count("emptied buckets", 1);
        self.rebuild(0, Manifests::Latest)
    }
}
