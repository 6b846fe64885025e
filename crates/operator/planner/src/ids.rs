//! The identifiers of members, clusters and lineages. Their text forms are stored in records, manifests and object
//! names.

use crate::prelude::*;
use core::fmt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// etcd's member id, in hexadecimal as in etcdctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Serialize for MemberId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MemberId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MemberId, D::Error> {
        deserialize_hexadecimal(deserializer, "member id").map(MemberId)
    }
}

/// etcd's cluster id, in hexadecimal as in etcdctl.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// Stands for an unknown id where a format requires one.
    pub const UNKNOWN: ClusterId = ClusterId(0);

    pub fn parse(text: &str) -> Option<ClusterId> {
        u64::from_str_radix(text, 16).ok().map(ClusterId)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Serialize for ClusterId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ClusterId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ClusterId, D::Error> {
        deserialize_hexadecimal(deserializer, "cluster id").map(ClusterId)
    }
}

fn deserialize_hexadecimal<'de, D: Deserializer<'de>>(deserializer: D, kind: &str) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    u64::from_str_radix(&text, 16).map_err(|_| serde::de::Error::custom(format!("{text:?} is not a {kind}")))
}

/// Identifies data through all its restores. It names the origin: an EtcdCluster, else a cluster id, else a snapshot
/// file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LineageLabel(String);

impl LineageLabel {
    const FILE_PREFIX: &str = "file-";

    /// A label as [`Display`](fmt::Display) has written it.
    pub fn stored(text: &str) -> LineageLabel {
        LineageLabel(text.to_owned())
    }

    pub fn of_object(uid: &str) -> LineageLabel {
        LineageLabel(uid.to_owned())
    }

    pub fn of_cluster(id: ClusterId) -> LineageLabel {
        LineageLabel(id.to_string())
    }

    /// For a file without a manifest, which has no identity but its address.
    pub fn of_file(store: &str, key: &str) -> LineageLabel {
        let address = short_hash(&format!("{store} {key}"));
        LineageLabel(format!("{}{address}", Self::FILE_PREFIX))
    }

    pub fn is_of_file(&self) -> bool {
        self.0.starts_with(Self::FILE_PREFIX)
    }
}

impl fmt::Display for LineageLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// 64-bit FNV-1a as 16 hexadecimal digits: stable across versions and machines, but not cryptographic. Only for the
/// project's own texts.
pub fn short_hash(text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}
