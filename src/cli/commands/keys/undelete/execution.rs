//! Writes the keys of a plan, and checks afterwards that they stayed.
//!
//! A detached object is a Kubernetes object that is written without its owner references, so that the garbage collector
//! does not delete it before it has seen the restored owners. Every put is guarded: it succeeds only if the key still
//! has the `expected` revision.
//!
//! Invariant: every key ends up as restored or as a failure. A key that a member rejects does not stop the others.

use super::plan::{KeyFailure, Plan};
use crate::cli::commands::keys::live::{Progress, READ_KEYS};
use crate::cli::commands::keys::retry::{is_temporary, retry};
use crate::etcd_client::Error;
use crate::etcd_client::key_space::{GuardedPut, KeySpace};
use anyhow::Context;
use archive::Change;
use bytes::Bytes;
use history::schedule::{self, Step, Write};
use history::{Excerpt, display, kubernetes};
use proto::mvccpb::KeyValue;
use std::collections::HashSet;
use std::time::Duration;

/// The garbage collector looks for new resource types every 30 seconds.
const DISCOVERY: Duration = Duration::from_secs(35);
/// A controller may update an object while it gets its owner references.
const ATTACH_ATTEMPTS: usize = 20;
const MALFORMED: &str = "its owner references cannot be edited";

#[derive(Clone, PartialEq)]
enum Outcome {
    Waiting,
    Written,
    Restored,
    Failed(Failure),
}

/// Why a key was not restored.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
enum Failure {
    #[error("another client has written it in the meantime (--overwrite replaces it)")]
    Conflict,
    #[error("it was written, but has been deleted again")]
    Lost,
    #[error("{0}")]
    Other(String),
}

struct Execution<'a> {
    keys: &'a KeySpace,
    excerpt: &'a Excerpt,
    writes: &'a [Write],
    outcomes: Vec<Outcome>,
    /// The UIDs of the objects that could not be written.
    missing: HashSet<&'a str>,
}

/// Writes the old values from `excerpt`, and records each key's result in the plan. `settle` is the pause after each
/// stage of writes. An error means that the keys could not all be written and checked.
pub(super) async fn run(
    keys: &KeySpace,
    excerpt: &Excerpt,
    writes: &[Write],
    settle: Duration,
    plan: &mut Plan,
) -> anyhow::Result<()> {
    let mut execution = Execution {
        keys,
        excerpt,
        writes,
        outcomes: vec![Outcome::Waiting; writes.len()],
        missing: HashSet::new(),
    };
    let result = execution.write_and_check(settle).await;

    for (write, outcome) in writes.iter().zip(execution.outcomes) {
        let is_conflict = outcome == Outcome::Failed(Failure::Conflict);
        let reason = match outcome {
            Outcome::Restored => {
                plan.restored += 1;
                continue;
            }
            Outcome::Waiting => "the command stopped before it was written".to_owned(),
            Outcome::Written => "it was written, but could not be checked".to_owned(),
            Outcome::Failed(failure) => failure.to_string(),
        };
        let key = display::key(&write.key);
        plan.conflicts.extend(is_conflict.then(|| key.clone()));
        plan.failures.push(KeyFailure { key, reason });
    }
    result
}

impl Execution<'_> {
    async fn write_and_check(&mut self, settle: Duration) -> anyhow::Result<()> {
        let (stages, mut progress) = (schedule::stages(self.writes), Progress::new());
        for (number, stage) in (1..).zip(&stages) {
            for (done, step) in stage.steps.iter().enumerate() {
                self.step(step).await?;
                let (stages, steps) = (stages.len(), stage.steps.len());
                progress.show(format_args!(
                    "stage {number} of {stages}: sent {} of {steps} transactions",
                    done + 1
                ));
            }
            if stage.has_definitions && number < stages.len() {
                eprintln!("waiting {DISCOVERY:?} until the garbage collector knows the restored resource types");
                tokio::time::sleep(DISCOVERY).await;
            }
            tokio::time::sleep(settle).await;
        }
        self.check().await
    }

    async fn step(&mut self, step: &Step) -> anyhow::Result<()> {
        match step {
            Step::Put(batch) => {
                // A member rejects a whole transaction, so only single writes show which keys are the cause.
                if batch.len() == 1 || self.put(batch, false).await.is_err() {
                    for &index in batch {
                        let result = self.put(&[index], false).await;
                        self.record(index, result)?;
                    }
                }
                Ok(())
            }
            &Step::PutDetached(index) => {
                let result = self.put(&[index], true).await;
                self.record(index, result)
            }
            &Step::Attach(index) if matches!(self.outcomes[index], Outcome::Failed(_)) => Ok(()),
            &Step::Attach(index) => {
                let result = self.attach(index).await;
                self.record(index, result)
            }
        }
    }

    /// Records an error that concerns only this key, and returns any other.
    fn record(&mut self, index: usize, result: anyhow::Result<()>) -> anyhow::Result<()> {
        match result {
            Err(error) if error.downcast_ref::<Error>().is_some_and(is_temporary) => return Err(error),
            Err(error) => self.fail(index, Failure::Other(error.to_string())),
            Ok(()) => {}
        }
        Ok(())
    }

    fn fail(&mut self, index: usize, failure: Failure) {
        let write = &self.writes[index];
        if self.outcomes[index] == Outcome::Waiting && !write.is_present {
            self.missing.insert(&write.uid);
        }
        self.outcomes[index] = Outcome::Failed(failure);
    }

    /// The garbage collector would delete an object whose owners are all missing.
    fn ensure_owner(&self, write: &Write) -> anyhow::Result<()> {
        let has_owner = write.owners.iter().any(|uid| !self.missing.contains(uid.as_str()));
        anyhow::ensure!(write.owners.is_empty() || has_owner, "its owner could not be restored");
        Ok(())
    }

    async fn get(&self, key: &Bytes) -> Result<Option<KeyValue>, Error> {
        Ok(retry(|| self.keys.get(std::slice::from_ref(key), 0))
            .await?
            .pop()
            .flatten())
    }

    /// Writes the old values of `batch`, which has indexes into `writes`, and records their outcomes.
    async fn put(&mut self, batch: &[usize], is_detached: bool) -> anyhow::Result<()> {
        let mut puts = Vec::new();
        for write in batch.iter().map(|index| &self.writes[*index]) {
            let Change {
                key, mut value, lease, ..
            } = self.excerpt.change(write.offset)?;
            // For a detached object, `attach` checks later that an owner exists.
            if is_detached {
                value = kubernetes::with_owners(&value, None).context(MALFORMED)?
            } else {
                self.ensure_owner(write)?
            }
            puts.push(GuardedPut {
                key,
                value,
                lease,
                expected: write.expected,
            });
        }

        let results = retry(|| self.keys.put_guarded(puts.clone())).await?;
        for ((&index, put), succeeded) in batch.iter().zip(&puts).zip(results) {
            let write = &self.writes[index];
            // The UID identifies our write only if the object did not exist before the undelete.
            let is_ours =
                |present: KeyValue| present.value == put.value || (!write.is_present && has_uid(&present, &write.uid));
            // A failed guard is not a conflict if our own earlier attempt took effect and its response was lost.
            if succeeded || self.get(&put.key).await?.is_some_and(is_ours) {
                self.outcomes[index] = Outcome::Written
            } else {
                self.fail(index, Failure::Conflict)
            }
        }
        Ok(())
    }

    /// Adds the old owner references to a detached object. Retries if another client changes the object meanwhile.
    async fn attach(&mut self, index: usize) -> anyhow::Result<()> {
        let write = &self.writes[index];
        self.ensure_owner(write)?;
        let old = self.excerpt.change(write.offset)?.value;

        for _ in 0..ATTACH_ATTEMPTS {
            let present = self.get(&write.key).await?;
            let present = present
                .filter(|present| has_uid(present, &write.uid))
                .context(Failure::Lost)?;
            // Its controller may have adopted it already.
            let mut is_attached =
                !kubernetes::metadata(&present.value).is_some_and(|found| found.lacks_owners(&write.owners));
            if !is_attached {
                // An object that is unchanged since `put` gets its exact old value. Otherwise its changes are kept.
                let value = if kubernetes::with_owners(&old, None).as_ref() == Some(&present.value) {
                    old.clone()
                } else {
                    kubernetes::with_owners(&present.value, Some(&old)).context(MALFORMED)?
                };
                let put = GuardedPut {
                    key: present.key,
                    value,
                    lease: present.lease,
                    expected: present.mod_revision,
                };
                is_attached = retry(|| self.keys.put_guarded(vec![put.clone()])).await? == [true];
            }

            if is_attached {
                self.outcomes[index] = Outcome::Written;
                return Ok(());
            }
        }
        anyhow::bail!("it changes too often to add its owner references")
    }

    async fn check(&mut self) -> anyhow::Result<()> {
        let written = (0..self.writes.len()).filter(|index| self.outcomes[*index] == Outcome::Written);
        for batch in written.collect::<Vec<_>>().chunks(READ_KEYS) {
            let keys: Vec<Bytes> = batch.iter().map(|index| self.writes[*index].key.clone()).collect();
            let found = retry(|| self.keys.get(&keys, 0)).await?;
            for (&index, present) in batch.iter().zip(found) {
                let uid = &self.writes[index].uid;
                let has_stayed = present.is_some_and(|present| {
                    kubernetes::metadata(&present.value).is_none_or(|found| found.uid == *uid && !found.is_terminating)
                });
                if has_stayed {
                    self.outcomes[index] = Outcome::Restored
                } else {
                    self.fail(index, Failure::Lost)
                }
            }
        }
        Ok(())
    }
}

fn has_uid(present: &KeyValue, uid: &str) -> bool {
    !uid.is_empty()
        && kubernetes::metadata(&present.value).is_some_and(|found| found.uid == uid && !found.is_terminating)
}
