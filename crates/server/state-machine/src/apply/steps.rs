//! Applies an entry in steps of bounded work, so that the caller can send heartbeats in between.
//!
//! Invariants:
//! - No step waits for a record on the disk, provided that the caller runs the prefetches.
//! - Readers and watchers see the changes of an entry only after its last step.
//! - Nothing is committed between the steps of an entry. After a crash, it is applied again from the start.

use disk::Disk;
use proto::etcdserverpb::AlarmType;
use proto::raftpb::Entry;

use super::keys::KeyChange;
use super::{Action, ApplyError, ApplyOutcome, DecodedRequest, EntryError, Response, auth};
use crate::auth::AuthInfo;
use crate::error::Error;
use crate::lease::Uptime;
use crate::machine::StateMachine;
use crate::txn::{Budget, Prefetch};
use crate::v2;

/// The result of [`StateMachine::apply_step`].
#[derive(Debug)]
pub struct ApplyStep {
    /// `None` if the entry needs more steps.
    pub outcome: Option<ApplyOutcome>,
    /// The work that was done, in the unit of [`Config::step_work`](crate::Config::step_work).
    pub work: usize,
    /// The next step waits for the disk unless this has run, which should happen on another thread.
    pub prefetch: Option<Prefetch>,
}

/// An entry whose first step has started.
#[derive(Debug)]
pub(crate) struct Applying {
    outcome: ApplyOutcome,
    /// What is left to do. Without it, `outcome` has its result.
    change: Option<KeyChange>,
    /// The cost of the request, if it exceeds the quota.
    excess_bytes: Option<u64>,
    /// The last step has returned a prefetch.
    is_prefetched: bool,
}

/// A request that has passed through all layers.
pub(super) enum Started {
    Done(Result<Response, Error>),
    Changing(KeyChange),
}

impl<D: Disk> StateMachine<D> {
    /// Applies a whole normal entry. Does nothing if the entry has been applied already.
    ///
    /// # Errors
    /// [`ApplyError`]: the member must stop.
    pub fn apply(&mut self, entry: &Entry, now: Uptime) -> Result<ApplyOutcome, ApplyError> {
        loop {
            if let Some(outcome) = self.apply_step(entry, now, |_| true)?.outcome {
                return Ok(outcome);
            }
        }
    }

    /// Starts or continues a normal entry. While [`StateMachine::is_applying`], pass the same entry again. `responds`
    /// returns whether this member responds to the request with an id; otherwise its reads are skipped.
    ///
    /// # Errors
    /// [`ApplyError`]: the member must stop.
    pub fn apply_step(
        &mut self,
        entry: &Entry,
        now: Uptime,
        responds: impl FnOnce(u64) -> bool,
    ) -> Result<ApplyStep, ApplyError> {
        let mut applying = match self.applying.take() {
            Some(applying) => applying,
            None if self.should_apply(entry)? => self.start_entry(entry, now, responds)?,
            // The entry has been applied already.
            None => {
                return Ok(ApplyStep {
                    outcome: Some(ApplyOutcome::empty(entry)),
                    work: 0,
                    prefetch: None,
                });
            }
        };
        debug_assert_eq!(applying.outcome.index, entry.index);

        // After a prefetch, one read is allowed to block, because not every file system reports what it has cached.
        let mut budget = Budget::for_entry(self.config.step_work, applying.is_prefetched);
        if let Some(change) = &mut applying.change {
            applying.outcome.result = self.change_keys(change, entry.term, &mut budget).transpose();
        }
        let work = self.config.step_work - budget.left();

        let is_unfinished = applying.change.is_some() && applying.outcome.result.is_none();
        self.store.set_applying(is_unfinished);
        let prefetch = budget.into_prefetch();
        applying.is_prefetched = prefetch.is_some();

        let outcome = if is_unfinished {
            self.applying = Some(applying);
            None
        } else {
            Some(self.finish_entry(entry, applying)?)
        };
        Ok(ApplyStep {
            outcome,
            work,
            prefetch,
        })
    }

    /// Whether an entry needs more steps.
    pub fn is_applying(&self) -> bool {
        self.applying.is_some()
    }

    fn start_entry(
        &mut self,
        entry: &Entry,
        now: Uptime,
        responds: impl FnOnce(u64) -> bool,
    ) -> Result<Applying, ApplyError> {
        // The simulator compares members by the hash of each entry's writes. Reset it to exclude what compactions wrote
        // since the last entry.
        self.backend.take_writes_hash();

        let mut applying = Applying {
            outcome: ApplyOutcome::empty(entry),
            change: None,
            excess_bytes: None,
            is_prefetched: false,
        };
        // Raft appends an empty entry when a leader is elected.
        if entry.data.is_empty() {
            return Ok(applying);
        }

        let decoded = match DecodedRequest::read(&entry.data) {
            Err(EntryError::V2 { .. }) if self.config.drops_v2_keys || v2::is_skipped(&entry.data) => {
                return Ok(applying);
            }
            decoded => decoded.map_err(|reason| self.entry_error(entry, reason))?,
        };
        let outcome = &mut applying.outcome;
        (outcome.id, outcome.kind) = (decoded.id, decoded.request.kind());
        let request = decoded.request;
        // A password in clear text stops the member, because each member would hash it with a different salt.
        auth::check_passwords(&request).map_err(|reason| self.entry_error(entry, reason))?;

        let caller = AuthInfo {
            username: decoded.username,
            revision: decoded.auth_revision,
        };
        if let Err(error) = self.check(&caller, &request) {
            outcome.result = Some(Err(error));
            return Ok(applying);
        }

        // A request that exceeds the quota is still executed, because the files of the members differ in size. It
        // therefore succeeds, and `finish_entry` reports it, so that an alarm can stop the next one.
        applying.excess_bytes = self.excess_bytes(&request);
        match self.execute(request, &caller, responds(outcome.id), entry, now, &mut outcome.actions)? {
            Started::Done(result) => outcome.result = Some(result),
            Started::Changing(change) => applying.change = Some(change),
        }
        Ok(applying)
    }

    fn finish_entry(&mut self, entry: &Entry, applying: Applying) -> Result<ApplyOutcome, ApplyError> {
        let mut outcome = applying.outcome;
        match &outcome.result {
            Some(Err(error)) if error.is_fatal() => {
                return Err(ApplyError::Storage {
                    index: entry.index,
                    error: error.clone(),
                });
            }
            Some(Ok(_)) if applying.excess_bytes.is_some() && !self.alarms.is_active(AlarmType::Nospace) => {
                let beyond = applying
                    .excess_bytes
                    .map(|cost_bytes| Action::BeyondQuota { cost_bytes });
                outcome.actions.extend(beyond);
            }
            _ => {}
        }
        self.advance(entry);
        Ok(outcome)
    }
}

impl ApplyOutcome {
    fn empty(entry: &Entry) -> ApplyOutcome {
        ApplyOutcome {
            index: entry.index,
            term: entry.term,
            id: 0,
            kind: "",
            result: None,
            actions: Vec::new(),
        }
    }
}
