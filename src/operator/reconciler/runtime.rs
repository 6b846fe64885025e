//! What the reconciler needs from the place where members run.
//!
//! An [`Observer`] only reads, so a preview needs nothing else. A [`Runtime`] stores and publishes, which every cluster
//! needs. A [`MemberRuntime`] also works on processes and volumes, which the steps of an external cluster have no
//! access to.
//!
//! Invariants of every runtime:
//! 1. [`Observer::observe`] returns facts of this moment, or cached ones that [`Runtime::confirm`] checks before a plan
//!    changes anything. What could not be learned is absent.
//! 2. [`Runtime::persist`] and [`MemberRuntime::save_volume`] return once the data is durable: a step starts only after
//!    the decision for it can be read back.
//! 3. An operation checks the live state before it acts, and returns [`Error::Refused`] when that differs from what the
//!    plan was based on.

use super::data_dir::Recovered;
use super::kept;
use super::volume::{SalvageRecord, VolumeState};
use crate::api::events::EventReason;
use crate::etcd_client::{self, Connections};
use crate::planner::backup::Request;
use crate::planner::credentials::Keeping;
use crate::planner::resolver::Defect;
use crate::planner::state::LogEnd;
use crate::planner::step::{CreateMode, StartMode};
use crate::planner::survey::SurveyJob;
use crate::planner::{ClusterSpec, ClusterState, Ensure, Journal, Plan, Timestamp};
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A precondition does not hold (any more). The next plan starts from the new state.
    #[error("{0}")]
    Refused(String),
    /// The work continues in the background. The step is repeated to get its result.
    #[error("{0}")]
    InProgress(String),
    /// A quota has no room for an object.
    #[error("{0}")]
    QuotaExceeded(String),
    /// The data to restore is damaged, missing, another one than planned, or encrypted with a missing key.
    #[error("{}", .0.cause)]
    Unusable(Defect),
    /// An inspection has read a member's database or log, and has found it invalid.
    #[error("{0}")]
    Damaged(String),
    /// A call to a member failed.
    #[error(transparent)]
    Member(#[from] etcd_client::Error),
    /// The runtime itself failed: a file, a process, an API server.
    #[error("{0}")]
    Runtime(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    pub fn runtime(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Runtime(error.into())
    }

    pub fn refused(why: impl Into<String>) -> Error {
        Error::Refused(why.into())
    }
}

/// A Kubernetes event, or a line of the local event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// False for a warning.
    pub normal: bool,
    pub reason: EventReason,
    pub message: String,
}

impl Event {
    pub fn normal(reason: EventReason, message: impl Into<String>) -> Event {
        Event {
            normal: true,
            reason,
            message: message.into(),
        }
    }

    pub fn warning(reason: EventReason, message: impl Into<String>) -> Event {
        Event {
            normal: false,
            ..Event::normal(reason, message)
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.normal { "Normal" } else { "Warning" };
        write!(f, "{kind:<7} {:<16} {}", self.reason.name(), self.message)
    }
}

/// A member's volume as the runtime recorded it.
#[derive(Debug, Clone)]
pub struct MemberVolume {
    pub uid: String,
    pub state: VolumeState,
}

/// Reads one cluster. It has no means to change anything.
pub trait Observer: Send + Sync {
    fn now(&self) -> Timestamp;

    /// What the cluster is reconciled to.
    fn desired(&self) -> Arc<ClusterSpec>;

    /// Observes volumes, processes and members once. A plan also needs [`Observer::add_backups`].
    fn observe(&mut self) -> impl Future<Output = Result<ClusterState, Error>> + Send;

    /// Adds the backups and their stores to an observation, without a request.
    fn add_backups(&self, state: &mut ClusterState) -> Result<(), Error>;

    /// Connections to the members, shared with work in the background.
    fn connections(&self) -> Arc<Connections>;

    /// Client URLs by member, of the members that ran when they were last observed.
    fn endpoints(&self) -> &BTreeMap<String, String>;

    fn volume(&self, member: &str) -> Option<MemberVolume>;
}

/// Stores and publishes the state of one cluster.
pub trait Runtime: Send + Sync {
    type Observer: Observer;

    fn observer(&self) -> &Self::Observer;

    fn observer_mut(&mut self) -> &mut Self::Observer;

    /// Stores what the last observation has learned, and adds the facts to it that only a writer can find out.
    fn record_observation(&mut self, state: &mut ClusterState) -> impl Future<Output = Result<(), Error>> + Send;

    /// Whether a plan may be carried out. False if it would change something, and is based on a cache that turns out to
    /// be stale. Also false if the turn of its update has changed.
    fn confirm(&mut self, _plan: &Plan) -> impl Future<Output = Result<bool, Error>> + Send {
        std::future::ready(Ok(true))
    }

    /// Stores the journal for the next [`Observer::observe`].
    fn persist(&mut self, journal: &Journal) -> impl Future<Output = Result<(), Error>> + Send;

    /// Publishes the status of the cluster.
    fn publish(&mut self, plan: &Plan) -> impl Future<Output = Result<(), Error>> + Send;

    fn emit(&mut self, event: &Event) -> impl Future<Output = ()> + Send;

    /// Refuses to act when another operator has written the record of this cluster since it was read.
    fn check_record(&mut self) -> impl Future<Output = Result<(), Error>> + Send;

    /// Creates the object of a backup, unless it exists.
    fn create_backup(&mut self, request: &Request) -> impl Future<Output = Result<(), Error>> + Send;

    /// Keeps these surveys running, and stops all others. Returns the problems to report.
    fn run_surveys(&mut self, jobs: &[SurveyJob]) -> impl Future<Output = Vec<String>> + Send;

    /// Stops all members of a deleted cluster. Their data is kept unless `delete_data` is set.
    fn release(&mut self, delete_data: bool) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Runs the members of one cluster.
pub trait MemberRuntime: Runtime {
    /// Until the next observation, members are started with this spec: see [`Plan::effective`].
    fn use_spec(&mut self, spec: Arc<ClusterSpec>);

    /// Points a Service of an adopted cluster to the operator's members, or back to the old ones.
    fn route_clients(&mut self, service: &str, to_new_members: bool) -> impl Future<Output = Result<(), Error>> + Send;

    /// Refuses when the members' server cannot be started. Called before a member is stopped to restart it.
    fn check_program(&mut self) -> impl Future<Output = Result<(), Error>> + Send;

    /// Creates or updates an object that the cluster needs. Idempotent.
    fn ensure(&mut self, ensure: &Ensure) -> impl Future<Output = Result<(), Error>> + Send;

    /// As of the last time that all certificates were written.
    fn rotations(&self) -> super::certificates::Rotations;

    fn access(&self) -> &super::access::AccessSync;

    /// Calls [`kept::carry_out`] with the runtime's store.
    fn keep_credentials(&mut self, keeping: &Keeping) -> impl Future<Output = Result<kept::Credentials, Error>> + Send;

    /// Stores new generated passwords and a new token key, and starts to replace the CAs.
    fn revoke_credentials(&mut self, token: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// Refuses when there is evidence that a running member could not be started again.
    fn check_restart(&mut self, member: &str, start: &StartMode) -> impl Future<Output = Result<(), Error>> + Send;

    /// Refuses when the recorded volume is not there any more, or is being deleted.
    fn check_volume(&mut self, member: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// Stores `state` with the member's volume and in the record of the cluster.
    fn save_volume(&mut self, member: &str, state: VolumeState) -> impl Future<Output = Result<(), Error>> + Send;

    /// Whether a process may be using the member's data.
    fn is_running(&mut self, member: &str) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Creates a member's volume, and its data where it is restored from a backup.
    fn create_member(&mut self, member: &str, how: &CreateMode) -> impl Future<Output = Result<(), Error>> + Send;

    /// Starts a member's process. `state` is saved before the process can write.
    fn start_member(
        &mut self,
        member: &str,
        how: &StartMode,
        state: VolumeState,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Stops a member's process and returns when it is gone.
    fn stop_member(&mut self, member: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// As [`MemberRuntime::stop_member`], but keeps whatever makes a drain of its node wait.
    fn suspend_member(&mut self, member: &str) -> impl Future<Output = Result<(), Error>> + Send {
        self.stop_member(member)
    }

    /// Gives a running member its new resources. False: it must be restarted, and may be. Fails unless there is
    /// evidence that the member could start again.
    fn resize_in_place(&mut self, member: &str) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Gives clients time to leave a member that is about to be removed.
    fn drain_clients(&mut self, member: &str) -> impl Future<Output = ()> + Send;

    /// Stops a removed member for good and retains its volume.
    fn retire_member(&mut self, member: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// Deletes the volume of a retired member.
    fn purge_volume(&mut self, member: &str, volume: &str) -> impl Future<Output = Result<(), Error>> + Send;

    fn expand_volume(&mut self, member: &str, bytes: u64) -> impl Future<Output = Result<(), Error>> + Send;

    /// Reads the end of a stopped member's log. Fails with [`Error::Damaged`] if its data is invalid.
    fn inspect_data(&mut self, member: &str) -> impl Future<Output = Result<LogEnd, Error>> + Send;

    /// Finds out what can be salvaged from a member's damaged data, without changing it.
    fn inspect_damage(&mut self, member: &str) -> impl Future<Output = Result<SalvageRecord, Error>> + Send;

    /// Makes a stopped member the only one of a new cluster. `hash` identifies the recovery. The result is `None` if the
    /// volume's mark of that recovery has no revisions.
    fn recover_data(
        &mut self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> impl Future<Output = Result<Option<Recovered>, Error>> + Send;
}
