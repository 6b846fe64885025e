//! Remembers the tokens of request annotations, so that a revert in Git does not repeat a request.
//!
//! The latest token of each kind is left to its own decider. A request to replace a member needs no token, because
//! names are never reused.

use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

use super::journal::Journal;
use super::resources::template;
use super::spec::ClusterSpec;
use super::update::Updates;
use crate::ids::short_hash;
use crate::prelude::*;

/// For each kind of request.
const TOKENS_MAX: usize = 256;

const RESTART: &str = "restart";
const REVOKE: &str = "revoke";
const RESTORE: &str = "restore";
const DEFRAG: &str = "defrag";
const MOVE_LEADER: &str = "move-leader";

/// The hashes of the tokens that the operator has acted on, by kind. The latest comes last.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Requests(BTreeMap<String, Vec<String>>);

impl Requests {
    /// The journal's list, with the requests that its other fields record.
    pub(crate) fn of(journal: &Journal) -> Requests {
        let defragmented = journal.defragmented.iter().rfind(|done| !done.token.is_empty());
        let latest = [
            (
                RESTART,
                journal.updates.as_ref().map(|updates| &updates.started().restart_token),
            ),
            (REVOKE, journal.revocation.as_ref().map(|last| &last.token)),
            (RESTORE, journal.restored.as_ref()),
            (DEFRAG, defragmented.map(|done| &done.token)),
            // The name of a member alone can be requested again.
            (
                MOVE_LEADER,
                journal.leader_moved.as_ref().filter(|request| request.contains(' ')),
            ),
        ];

        let mut requests = journal.requests.clone();
        for (kind, token) in latest {
            if let Some(hash) = token.filter(|token| !token.is_empty()).map(|token| short_hash(token)) {
                let hashes = requests.0.entry(kind.to_owned()).or_default();
                hashes.retain(|known| *known != hash);
                hashes.drain(..hashes.len().saturating_sub(TOKENS_MAX - 1));
                hashes.push(hash);
            }
        }
        requests
    }

    /// Whether a member has been defragmented for this token.
    pub(crate) fn has_defragmented_for(&self, token: &str) -> bool {
        let hashes = self.0.get(DEFRAG);
        hashes.is_some_and(|hashes| hashes.contains(&short_hash(token)))
    }

    /// The hashes of the tokens of all revocations.
    pub(crate) fn revocations(&self) -> Vec<String> {
        self.0.get(REVOKE).cloned().unwrap_or_default()
    }

    fn is_earlier(&self, kind: &str, token: &str) -> bool {
        let hashes = self.0.get(kind).and_then(|hashes| hashes.split_last());
        hashes.is_some_and(|(_, earlier)| earlier.contains(&short_hash(token)))
    }

    /// The spec without the requests that have an earlier token.
    pub(crate) fn remove_from(&self, spec: &ClusterSpec, updates: Option<&Updates>) -> ClusterSpec {
        let mut spec = spec.clone();
        for (kind, token) in [(REVOKE, &mut spec.revoke_token), (DEFRAG, &mut spec.defrag_token)] {
            if self.is_earlier(kind, token) {
                token.clear();
            }
        }
        spec.restore.take_if(|request| self.is_earlier(RESTORE, &request.0));
        spec.move_leader
            .take_if(|request| self.is_earlier(MOVE_LEADER, request));

        if let Some(updates) = updates
            && (spec.restart_token.is_empty() || self.is_earlier(RESTART, &spec.restart_token))
        {
            // The token is a part of the members' settings. If an unfinished edit is reverted together with its token,
            // the members that it has not reached need no restart.
            spec.restart_token.clone_from(&updates.working.restart_token);
            let is_only_restart = updates.started().differs_only_in_restart_token(&updates.working);
            if is_only_restart || template(&spec) != updates.working.template {
                spec.restart_token.clone_from(&updates.started().restart_token);
            }
        }
        spec
    }
}
