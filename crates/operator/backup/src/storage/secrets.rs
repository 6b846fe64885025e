//! Reads the Secrets that a destination refers to.

use std::collections::BTreeMap;
use std::io;

use super::error::Error;

/// Provides the Secrets that a destination refers to.
pub trait Secrets: Sync {
    /// The entries of a Secret in the namespace of the object; `None` if it does not exist.
    fn entries(&self, name: &str) -> io::Result<Option<Entries>>;
}

pub type Entries = BTreeMap<String, Vec<u8>>;

/// A Secret that cannot be read is neither missing nor incomplete.
pub(super) fn entries(secrets: &dyn Secrets, field: &'static str, name: &str) -> Result<Option<Entries>, Error> {
    secrets.entries(name).map_err(|error| Error::Invalid {
        field,
        reason: match error.kind() {
            io::ErrorKind::PermissionDenied => format!(
                "Secret {name:?} cannot be read ({error}): its files belong to the pod's fsGroup, so add fsGroup to \
                 podTemplate.spec.securityContext"
            ),
            _ => format!("Secret {name:?} cannot be read: {error}"),
        },
    })
}

/// The first of these entries that a Secret has, as text. Errors name the first.
pub(crate) fn text_entry(
    secrets: &dyn Secrets,
    field: &'static str,
    secret: &str,
    names: &[&str],
) -> Result<String, Error> {
    let incomplete = |reason| Error::Secret { field, reason };
    let entry_name = names.first().copied().unwrap_or_default();
    let entries = entries(secrets, field, secret)?.ok_or_else(|| {
        incomplete(format!(
            "there is no Secret {secret:?}: create it, with the entry {entry_name}"
        ))
    })?;
    let value = names.iter().find_map(|name| entries.get(*name));
    let value = value.ok_or_else(|| incomplete(format!("Secret {secret:?} has no entry {entry_name}: add it")))?;
    String::from_utf8(value.clone())
        .map(|text| text.trim_start_matches('\u{feff}').trim().to_owned())
        .map_err(|_| incomplete(format!("entry {entry_name} of Secret {secret:?} is not text")))
}
