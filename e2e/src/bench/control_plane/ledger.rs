//! Our own record of the objects that were written. Each write sets a new number in an annotation.

use super::objects::{Kind, VERSION};
use anyhow::{Context, ensure};
use kube::Client;
use kube::api::{ObjectList, PartialObjectMeta};
use std::collections::BTreeMap;

/// An object's number, or `None` if it does not exist.
pub type State = Option<u64>;

#[derive(Debug, Default)]
struct Entry {
    acknowledged: State,
    /// Writes that have failed may still have been applied.
    uncertain: Vec<State>,
}

#[derive(Debug, Default)]
pub struct Ledger {
    objects: BTreeMap<(Kind, String), Entry>,
}

/// The number of each stored object.
pub type Stored = BTreeMap<(Kind, String), u64>;

impl Ledger {
    pub fn record(&mut self, kind: Kind, name: &str, state: State, is_acknowledged: bool) {
        let entry = self.objects.entry((kind, name.to_owned())).or_default();
        if is_acknowledged {
            entry.acknowledged = state;
        } else {
            entry.uncertain.push(state);
        }
    }

    pub fn compare(&self, stored: &Stored) -> anyhow::Result<String> {
        for (key, entry) in &self.objects {
            let state = stored.get(key).copied();
            let is_possible = state == entry.acknowledged || entry.uncertain.contains(&state);
            ensure!(
                is_possible,
                "{key:?} is stored as {state:?}, but was written as {entry:?}"
            );
        }
        Ok(format!(
            "{} objects, and {} deleted ones are absent",
            stored.len(),
            self.objects.len() - stored.len()
        ))
    }
}

/// Lists the objects that the benchmark has written.
pub async fn list(client: &Client) -> anyhow::Result<Stored> {
    let mut stored = Stored::new();
    for kind in [Kind::Node, Kind::Lease, Kind::Pod] {
        let mut token = String::new();
        loop {
            let request = http::Request::get(format!("{}?limit=5000&continue={token}", kind.path())).header(
                "accept",
                "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            );
            let page: ObjectList<PartialObjectMeta> = client.request(request.body(Vec::new())?).await?;
            for PartialObjectMeta { metadata, .. } in page.items {
                let annotations = metadata.annotations.unwrap_or_default();
                let version = annotations.get(VERSION).context("an object has no number")?.parse()?;
                stored.insert((kind, metadata.name.unwrap_or_default()), version);
            }
            token = page.metadata.continue_.unwrap_or_default();
            if token.is_empty() {
                break;
            }
        }
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_the_last_acknowledged_write_and_failed_ones() {
        let mut ledger = Ledger::default();
        for (version, is_acknowledged) in [(1, true), (2, true), (3, false)] {
            ledger.record(Kind::Pod, "a", Some(version), is_acknowledged);
        }
        let is_accepted = |state: State| {
            let stored = state.map(|version| ((Kind::Pod, "a".to_owned()), version));
            ledger.compare(&stored.into_iter().collect()).is_ok()
        };
        assert_eq!(
            [None, Some(1), Some(2), Some(3)].map(is_accepted),
            [false, false, true, true]
        );
    }
}
