//! Detects that a value has changed, without keeping a copy of it for each of a thousand clusters.

use serde::Serialize;
use std::hash::{DefaultHasher, Hash, Hasher};

/// A 64-bit hash of a value's JSON. It is never stored, because it may differ between releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) fn of(value: &impl Serialize) -> Digest {
        let mut hasher = DefaultHasher::new();
        serde_json::to_vec(value).unwrap_or_default().hash(&mut hasher);
        Digest(hasher.finish())
    }
}
