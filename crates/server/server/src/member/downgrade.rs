//! Downgrades (etcd server/etcdserver/v3_server.go, version/version.go).
//!
//! Invariants:
//! - A downgrade is by one minor version, and only one is in progress at a time. It is enabled and cancelled through
//!   the log.
//! - The calls have passed a read barrier, so they see a downgrade that another member has just started.
//! - The leader lowers the cluster version, and completes the downgrade when all members run the target version
//!   (crates/server/replica, versions).

use proto::etcdserverpb::{DowngradeInfo, InternalRaftRequest};
use proto::membershippb::DowngradeInfoSetRequest;
use replica::state_machine::Error as Refusal;
use replica::state_machine::version::Version;

use super::Member;
use crate::auth::Caller;
use crate::clients::audit::Origin;
use crate::error::Error;

impl Member {
    /// The downgrade in progress, for `Status` responses.
    pub fn downgrade_info(&self) -> DowngradeInfo {
        let membership = self.handle.membership();
        DowngradeInfo {
            enabled: membership.downgrade_target.is_some(),
            target_version: membership.downgrade_target.clone().unwrap_or_default(),
        }
    }

    fn decided_cluster_version(&self) -> Result<Version, Error> {
        let version = self.cluster_version().and_then(|version| version.parse().ok());
        version.ok_or(Error::Refused(Refusal::ClusterVersionUnavailable))
    }

    /// Checks whether the cluster can be downgraded to `target`. Returns the current cluster version as MAJOR.MINOR.
    ///
    /// # Errors
    /// The target is malformed or not the previous minor version, a downgrade is in progress, or the cluster version is
    /// undecided.
    pub fn validate_downgrade(&self, target: &str) -> Result<String, Error> {
        let target = parse_target(target)?;
        let current = major_minor(&self.decided_cluster_version()?);
        self.check_target(&target)?;
        Ok(current)
    }

    /// Refuses a malformed target. All other checks need the current state of the cluster.
    pub(crate) fn check_downgrade_format(&self, target: &str) -> Result<(), Error> {
        parse_target(target).map(drop)
    }

    fn check_target(&self, target: &Version) -> Result<(), Error> {
        let current = self.decided_cluster_version()?;
        let allowed = current
            .minor
            .checked_sub(1)
            .map(|minor| Version::new(current.major, minor, 0));
        if allowed.as_ref() != Some(target) {
            return Err(Error::Refused(Refusal::InvalidDowngradeTargetVersion));
        }
        match self.handle.membership().downgrade_target {
            Some(_) => Err(Error::Refused(Refusal::DowngradeInProcess)),
            None => Ok(()),
        }
    }

    /// Starts a downgrade. Returns the current cluster version as MAJOR.MINOR.
    ///
    /// # Errors
    /// As [`Member::validate_downgrade`].
    pub async fn enable_downgrade(
        &self,
        caller: &Caller,
        origin: Option<Origin>,
        target: &str,
    ) -> Result<String, Error> {
        let enable = async {
            let target = parse_target(target)?;
            self.check_target(&target)?;
            self.set_downgrade(caller, origin, true, target.to_string()).await
        };
        if let Err(error) = enable.await {
            tracing::warn!(%error, "reject downgrade request");
            return Err(error);
        }
        Ok(major_minor(&self.decided_cluster_version()?))
    }

    /// Cancels the downgrade in progress. Returns the current cluster version as MAJOR.MINOR.
    ///
    /// # Errors
    /// The cancellation was not confirmed, or the cluster version is undecided. As in etcd, it is no error if no
    /// downgrade is in progress.
    pub async fn cancel_downgrade(&self, caller: &Caller, origin: Option<Origin>) -> Result<String, Error> {
        if self.handle.membership().downgrade_target.is_some() {
            self.set_downgrade(caller, origin, false, String::new()).await?;
        }
        Ok(major_minor(&self.decided_cluster_version()?))
    }

    async fn set_downgrade(
        &self,
        caller: &Caller,
        origin: Option<Origin>,
        enabled: bool,
        ver: String,
    ) -> Result<(), Error> {
        let request = InternalRaftRequest {
            downgrade_info_set: Some(DowngradeInfoSetRequest { enabled, ver }),
            ..InternalRaftRequest::default()
        };
        self.propose("DowngradeInfoSet", caller, origin, request.into())
            .await
            .map(drop)
    }
}

/// Parses MAJOR.MINOR or MAJOR.MINOR.PATCH; the patch version is ignored.
fn parse_target(text: &str) -> Result<Version, Error> {
    let target = Version::parse_lenient(text).map_err(|_| Error::Refused(Refusal::WrongDowngradeVersionFormat))?;
    Ok(target.minor_only())
}

fn major_minor(version: &Version) -> String {
    format!("{}.{}", version.major, version.minor)
}
