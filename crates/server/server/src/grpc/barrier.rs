//! The read barrier before a call, and what the call gets if the barrier does not pass.
//!
//! Invariants:
//! - A member whose leader responds in time decides every call after the barrier, and not from stale state.
//! - Any other member refuses what etcd refuses from its local state, and nothing else. Permissions are checked
//!   first. These checks have no effect, and never admit a call.
//! - Every other call waits for the barrier, until the request timeout.

use std::time::{Duration, Instant};

use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::{DowngradeRequest, LeaseTimeToLiveRequest};
use replica::state_machine::Error as Refusal;

use super::Api;
use crate::auth::Caller;
use crate::auth::knowledge::{self, Knows, Through};
use crate::auth::policy;
use crate::error::Error;
use crate::member::parse_peer_urls;
use crate::metadata::Metadata;
use crate::method::Method;

/// The part of a request that etcd checks against its local state, after the method's access rule.
#[derive(Debug, Clone)]
pub(super) enum Precondition {
    None,
    /// The request becomes an entry of at least this size.
    EntryBytes(usize),
    AddMember {
        peer_urls: Vec<String>,
        is_learner: bool,
    },
    RemoveMember(u64),
    UpdateMember {
        peer_urls: Vec<String>,
    },
    PromoteMember(u64),
    MoveLeader(u64),
    ChangeAlarm,
    Downgrade(DowngradeRequest),
    LookUpLease(LeaseTimeToLiveRequest),
    ListLeases,
}

impl Api {
    /// Waits until this member has applied everything that was acknowledged before a call.
    pub(super) async fn pass_barrier(
        &self,
        method: Method,
        metadata: &Metadata,
        precondition: &Precondition,
    ) -> Result<(), Error> {
        let handle = &self.member.handle;
        let barrier = async {
            let result = if knowledge::of(method) == Knows::Acknowledged(Through::BarrierBeforeEntry) {
                handle.barrier_before_write().await
            } else {
                handle.read_barrier().await
            };
            result.map_err(|error| self.barrier_error(method, metadata, error))
        };

        let refusal = async {
            // Otherwise a call could be refused because of a change that its client has just made through another
            // member.
            self.wait_while_leader_may_respond(metadata).await;
            Box::pin(self.check_locally(method, metadata, precondition)).await
        };
        tokio::select! {
            biased;
            result = barrier => result,
            Err(error) = refusal => Err(error),
        }
    }

    /// A leader is expected to respond within an election timeout, unless it is known to be gone.
    async fn wait_while_leader_may_respond(&self, metadata: &Metadata) {
        let handle = &self.member.handle;
        // A refusal must reach the client before its deadline, or the client would not learn the cause.
        let half_left = |deadline: Instant| deadline.saturating_duration_since(Instant::now()) / 2;
        let patience = metadata.deadline.map_or(Duration::MAX, half_left);
        let mut leadership = handle.leadership();
        let leader_lost = leadership.wait_for(|leadership| leadership.leader == 0);
        tokio::time::timeout(patience.min(handle.limits().election_timeout), leader_lost)
            .await
            .ok();
    }

    async fn check_locally(
        &self,
        method: Method,
        metadata: &Metadata,
        precondition: &Precondition,
    ) -> Result<(), Error> {
        let caller = self.caller(metadata).await;
        // An invalid token is refused also if the method's rule is checked only when its entry is applied.
        caller.info()?;
        let caller = self.authorize(policy::of(method).rule, caller)?;
        self.check_precondition(&caller, precondition).await
    }

    async fn check_precondition(&self, caller: &Caller, precondition: &Precondition) -> Result<(), Error> {
        let (member, table) = (&self.member, &self.member.auth.table);
        match precondition {
            Precondition::None => Ok(()),
            Precondition::EntryBytes(bytes) => member.handle.check_size(*bytes),
            Precondition::AddMember { peer_urls, is_learner } => {
                parse_peer_urls(peer_urls)?;
                member.check_add(*is_learner)
            }
            Precondition::RemoveMember(id) => member.check_remove(*id),
            Precondition::UpdateMember { peer_urls } => parse_peer_urls(peer_urls).map(drop),
            Precondition::PromoteMember(id) => match member.check_promote(*id).await {
                // A follower forwards the call.
                Err(Error::NotLeader) => Ok(()),
                result => result,
            },
            Precondition::MoveLeader(target) => member.handle.check_transfer(*target),
            Precondition::ChangeAlarm => Ok(table.check_admin(&caller.info()?)?),
            Precondition::Downgrade(request) => match DowngradeAction::try_from(request.action) {
                Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                    member.check_downgrade_format(&request.version)
                }
                Ok(DowngradeAction::Cancel) => Ok(()),
                Err(_) => Err(Error::Refused(Refusal::UnknownMethod)),
            },
            Precondition::LookUpLease(request) if request.keys => member.check_lease_list(caller, &[request.id]),
            Precondition::ListLeases if table.is_enabled() => self.list_leases(caller.clone()).await.map(drop),
            Precondition::LookUpLease(_) | Precondition::ListLeases => Ok(()),
        }
    }

    /// The error of a call whose barrier has failed.
    fn barrier_error(&self, method: Method, metadata: &Metadata, error: Error) -> Error {
        if !error.is_timeout() {
            return error;
        }
        match method {
            // etcd forwards these calls, so they wait for a leader.
            Method::LeaseTimeToLive | Method::MemberPromote if self.member.leader() == 0 => Error::NoLeader,
            // etcd needs no quorum for this list, so etcdctl sets no deadline. It would retry a timeout 100 times.
            Method::LeaseLeases if metadata.deadline.is_none() => Error::NoQuorum("the list of leases may be stale"),
            _ => error,
        }
    }
}
