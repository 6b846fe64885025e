//! What was written to a cluster and acknowledged, through all its restores. It knows nothing about backups.

use anyhow::{Context, ensure};
use etcd_client::{Client, DeleteOptions, GetOptions};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// The time of an archived write is that at which a recorder has received it, which may be this much later.
const LATE: Duration = Duration::from_secs(6);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub cluster_id: u64,
    pub revision: i64,
    pub data: BTreeMap<String, String>,
    /// The cluster got this state between these times.
    pub sent: SystemTime,
    pub acknowledged: SystemTime,
}

impl State {
    pub async fn read(client: &mut Client) -> anyhow::Result<State> {
        let response = client.get("", Some(GetOptions::new().with_all_keys())).await?;
        let header = response.header().context("no header")?;
        let pairs = response
            .kvs()
            .iter()
            .map(|kv| Ok((kv.key_str()?.to_owned(), kv.value_str()?.to_owned())));
        Ok(State {
            cluster_id: header.cluster_id(),
            revision: header.revision(),
            data: pairs.collect::<anyhow::Result<_>>()?,
            sent: SystemTime::UNIX_EPOCH,
            acknowledged: SystemTime::now(),
        })
    }
}

#[derive(Clone, Debug)]
pub enum Write {
    Put(String, String),
    DeletePrefix(String),
}

/// Oldest first, and never empty.
pub struct Record(Vec<State>);

impl Record {
    pub fn new(first: State) -> Record {
        Record(vec![first])
    }

    pub fn head(&self) -> &State {
        &self.0[self.0.len() - 1]
    }

    pub fn states(&self) -> &[State] {
        &self.0
    }

    /// The states that a restore of this time may yield.
    pub fn at(&self, time: SystemTime) -> Vec<State> {
        let next = self.0.iter().skip(1).map(Some).chain([None]);
        let states = self.0.iter().zip(next);
        let current = states
            .filter(|(state, next)| state.sent <= time && next.is_none_or(|next| next.acknowledged + LATE > time));
        current.map(|(state, _)| state.clone()).collect()
    }

    /// Sends a write, and records it unless it has failed. It can be retried, because it has the same effect twice.
    pub async fn write(&mut self, client: &mut Client, write: &Write, sent: SystemTime) -> anyhow::Result<()> {
        let mut data = self.head().data.clone();
        let header = match write.clone() {
            Write::Put(key, value) => {
                data.insert(key.clone(), value.clone());
                client.put(key, value, None).await?.take_header()
            }
            Write::DeletePrefix(prefix) => {
                data.retain(|key, _| !key.starts_with(&prefix));
                client
                    .delete(prefix, Some(DeleteOptions::new().with_prefix()))
                    .await?
                    .take_header()
            }
        };
        let (header, head) = (header.context("no header")?, self.head().clone());
        ensure!(
            header.cluster_id() == head.cluster_id,
            "the cluster has got another id by itself"
        );
        // An attempt that seemed to fail may have been applied.
        for revision in head.revision + 1..=header.revision() {
            self.0.push(State {
                revision,
                data: data.clone(),
                sent,
                acknowledged: SystemTime::now(),
                ..head.clone()
            });
        }
        Ok(())
    }

    /// Continues with the state after a restore or an undelete, which must have the data of one of the `expected` states.
    pub fn continue_with(&mut self, found: State, expected: &[State], since: SystemTime) -> anyhow::Result<()> {
        let revisions =
            |states: &mut dyn Iterator<Item = &State>| states.map(|state| state.revision).collect::<Vec<_>>();
        ensure!(
            expected.iter().any(|state| state.data == found.data),
            "the cluster has the data of revisions {:?} instead of {:?}: {:?}",
            revisions(&mut self.0.iter().filter(|state| state.data == found.data)),
            revisions(&mut expected.iter()),
            found.data
        );
        let previous = self.head().revision;
        ensure!(
            found.revision > previous,
            "the revision went from {previous} to {}",
            found.revision
        );
        self.0.push(State { sent: since, ..found });
        Ok(())
    }
}
