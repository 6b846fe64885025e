//! Buckets and Secrets in memory. A destination works only with the credentials that its bucket has now.

use super::model::{Data, Position};
use quorate::api::parts::Store;
use quorate::backup::Manifest;
use quorate::backup::artifact::manifest::SUFFIX;
use quorate::backup::catalog::{Contents, Thinning, Unreadable};
use quorate::planner::Timestamp;
use std::collections::BTreeMap;

#[derive(Clone)]
pub enum Body {
    Segment(Vec<u8>),
    Snapshot(Data),
    Manifest(Box<Manifest>),
    /// The name is the only content.
    Mark,
}

#[derive(Clone)]
pub struct Object {
    pub body: Body,
    pub key_id: Option<String>,
    /// The newest state that it describes, and the time of that state. Only the checks use them.
    pub position: Position,
    pub time: u64,
    /// It is damaged, or in an archive class.
    pub is_damaged: bool,
    pub is_hidden: bool,
}

/// What a deletion does to an object.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Deletion {
    #[default]
    Removes,
    /// S3 with Object Lock.
    Hides,
    /// A replica, or the lock of another cloud.
    Keeps,
}

#[derive(Clone, Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Object>,
    /// Name of the Secret.
    pub credentials: String,
    /// The number of steps for which all requests fail.
    pub outage: u8,
    pub deletion: Deletion,
}

/// An opened destination.
#[derive(Clone, Debug, PartialEq)]
pub struct Access {
    pub bucket: String,
    /// The first one encrypts new data.
    pub key_ids: Vec<String>,
}

#[derive(Default)]
pub struct Cloud {
    pub buckets: BTreeMap<String, Bucket>,
    /// Newest first. Each key has a Secret with its name, which holds the earlier keys too.
    pub keys: Vec<String>,
    /// Objects that were not stored with the newest key.
    pub wrongly_encrypted: Vec<String>,
    /// Somebody else has deleted objects.
    pub has_lost_objects: bool,
}

impl Cloud {
    /// Reads the Secrets of a destination. `None` if its credentials no longer exist.
    pub fn access(&self, store: &Store) -> Option<Access> {
        let s3 = store.s3.as_ref().unwrap();
        let secret = store.encryption_secret_ref.as_ref().map(|secret| &secret.name);
        let is_accepted = s3.credentials_secret_ref.as_ref().unwrap().name == self.buckets[&s3.bucket].credentials;
        is_accepted.then(|| Access {
            bucket: s3.bucket.clone(),
            key_ids: self
                .keys
                .iter()
                .skip_while(|key| Some(*key) != secret)
                .cloned()
                .collect(),
        })
    }

    pub fn open(&self, store: &Store) -> Option<Access> {
        self.access(store).filter(|access| self.is_up(access))
    }

    pub fn is_up(&self, access: &Access) -> bool {
        self.buckets[&access.bucket].outage == 0
    }

    pub fn has_damage(&self) -> bool {
        self.has_lost_objects
            || self
                .buckets
                .values()
                .flat_map(|bucket| bucket.objects.values())
                .any(|object| object.is_damaged)
    }

    pub fn objects(&self, access: &Access) -> &BTreeMap<String, Object> {
        &self.buckets[&access.bucket].objects
    }

    pub fn objects_mut(&mut self, access: &Access) -> &mut BTreeMap<String, Object> {
        &mut self.buckets.get_mut(&access.bucket).unwrap().objects
    }

    pub fn put(&mut self, access: &Access, key: String, body: Body, (position, time): (Position, u64)) {
        let is_data = matches!(body, Body::Segment(_) | Body::Snapshot(_));
        let key_id = access.key_ids.first().filter(|_| is_data);
        if is_data && key_id != self.keys.first() {
            self.wrongly_encrypted.push(key.clone());
        }
        let object = Object {
            body,
            key_id: key_id.cloned(),
            position,
            time,
            is_damaged: false,
            is_hidden: false,
        };
        self.objects_mut(access).entry(key).or_insert(object).is_hidden = false;
    }

    pub fn delete(&mut self, access: &Access, key: &str) {
        let bucket = self.buckets.get_mut(&access.bucket).unwrap();
        match (bucket.deletion, bucket.objects.get_mut(key)) {
            (Deletion::Removes, _) => drop(bucket.objects.remove(key)),
            (Deletion::Hides, Some(object)) => object.is_hidden = true,
            (Deletion::Hides | Deletion::Keeps, _) => {}
        }
    }

    pub fn get(&self, access: &Access, key: &str) -> Result<&Body, String> {
        let object = self.objects(access).get(key);
        let object = object.ok_or_else(|| format!("{key} does not exist"))?;
        match &object.key_id {
            _ if object.is_damaged => Err(format!("{key} is damaged")),
            Some(id) if !access.key_ids.contains(id) => Err(format!("{key} needs {id}")),
            _ => Ok(&object.body),
        }
    }

    pub fn segment(&self, access: &Access, key: &str) -> Result<&[u8], String> {
        match self.get(access, key)? {
            Body::Segment(file) => Ok(file),
            _ => Err(format!("{key} is not a segment")),
        }
    }

    /// What a reader knows after it has tried to read every object.
    pub fn contents(&self, access: &Access) -> Contents {
        self.list(access, "db/", false)
    }

    /// The same for a restore.
    pub fn contents_below(&self, access: &Access, prefix: &str) -> Contents {
        self.list(access, prefix, true)
    }

    fn list(&self, access: &Access, prefix: &str, shows_hidden: bool) -> Contents {
        let objects = self.objects(access).iter();
        let objects = objects.filter(|(key, object)| key.starts_with(prefix) && (shows_hidden || !object.is_hidden));
        let mut contents = Contents {
            key_ids: access.key_ids.clone(),
            ..Contents::default()
        };
        for (key, object) in objects.clone() {
            contents.keys.insert(key.clone());
            match (self.get(access, key), key.strip_suffix(SUFFIX)) {
                (Ok(Body::Manifest(manifest)), Some(artifact)) => {
                    contents.manifests.insert(artifact.to_owned(), (**manifest).clone());
                }
                (Err(cause), Some(artifact)) => {
                    let stored = Some(Timestamp(object.time));
                    contents.unreadable.insert(
                        artifact.to_owned(),
                        Unreadable {
                            cause,
                            is_inaccessible: false,
                            stored,
                        },
                    );
                }
                (Err(why), None) => drop(contents.defects.insert(key.clone(), why)),
                (Ok(_), _) => {}
            }
        }
        if objects.clone().any(|(_, object)| object.is_hidden) {
            let mut keys = Thinning::new(&contents, None);
            for (key, object) in objects {
                if object.is_hidden {
                    keys.add_hidden(key.clone())
                } else {
                    keys.add(key.clone())
                }
            }
            keys.finish(&mut contents);
        }
        contents
    }
}
