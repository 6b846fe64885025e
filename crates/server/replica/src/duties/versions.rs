//! Decides the cluster version (etcd etcdserver/version/monitor.go).
//!
//! Invariants: the cluster version follows the oldest server, is lowered only by a downgrade job, and does not change
//! while any member's version is unknown.

use state_machine::version::{DowngradeInfo, Version};

/// The first cluster version while not all servers are known.
const MIN_CLUSTER_VERSION: Version = Version::new(3, 0, 0);

/// The cluster version to propose, if it must change. `servers` has one entry for each member.
pub(crate) fn next_cluster_version(
    current: Option<&Version>,
    servers: &[(u64, Option<String>)],
    downgrade: &DowngradeInfo,
) -> Option<Version> {
    let known = servers.iter().map(|(_, text)| text.as_deref()?.parse::<Version>().ok());
    let all = known.collect::<Option<Vec<Version>>>();
    let oldest = all
        .and_then(|all| all.into_iter().min())
        .map(|version| version.minor_only());
    let Some(current) = current else {
        return Some(oldest.unwrap_or(MIN_CLUSTER_VERSION));
    };
    let oldest = oldest?;
    if downgrade.enabled {
        let target: Version = downgrade.target_version.parse().ok()?;
        let one_above = |version: &Version| version.major == target.major && version.minor == target.minor + 1;
        let may = target != *current && one_above(current) && (one_above(&oldest) || oldest == target);
        return may.then_some(target);
    }
    (*current < oldest && current.major == oldest.major).then_some(oldest)
}

pub(crate) fn all_run(servers: &[(u64, Option<String>)], target: &str) -> bool {
    let minor = |text: &str| Some(text.parse::<Version>().ok()?.minor_only());
    let runs = |target: Version| {
        servers
            .iter()
            .all(|(_, text)| text.as_deref().and_then(minor).as_ref() == Some(&target))
    };
    minor(target).is_some_and(runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(texts: &[Option<&str>]) -> Vec<(u64, Option<String>)> {
        texts
            .iter()
            .zip(1..)
            .map(|(text, id)| (id, text.map(str::to_owned)))
            .collect()
    }

    #[test]
    fn follows_the_oldest_server() {
        let none = DowngradeInfo::default();
        let v = |text: &str| text.parse::<Version>().unwrap();
        let all = servers(&[Some("3.7.3"), Some("3.6.8"), Some("3.7.0")]);
        assert_eq!(next_cluster_version(None, &all, &none), Some(v("3.6.0")));
        assert_eq!(next_cluster_version(Some(&v("3.6.0")), &all, &none), None);
        assert_eq!(next_cluster_version(Some(&v("3.5.0")), &all, &none), Some(v("3.6.0")));
        assert_eq!(
            next_cluster_version(Some(&v("3.7.0")), &all, &none),
            None,
            "not lowered without a downgrade job"
        );
        let missing = servers(&[Some("3.7.3"), None]);
        assert_eq!(next_cluster_version(None, &missing, &none), Some(v("3.0.0")));
        assert_eq!(next_cluster_version(Some(&v("3.6.0")), &missing, &none), None);
        assert_eq!(
            next_cluster_version(Some(&v("3.6.0")), &servers(&[Some("3.7.3"), Some("later")]), &none),
            None
        );
    }

    #[test]
    fn downgrade_job_lowers_the_minor_version() {
        let job = DowngradeInfo {
            target_version: "3.6.0".into(),
            enabled: true,
        };
        let v = |text: &str| text.parse::<Version>().unwrap();
        let all = servers(&[Some("3.7.3"), Some("3.7.3")]);
        assert_eq!(next_cluster_version(Some(&v("3.7.0")), &all, &job), Some(v("3.6.0")));
        assert_eq!(next_cluster_version(Some(&v("3.6.0")), &all, &job), None);
        assert_eq!(next_cluster_version(Some(&v("3.8.0")), &all, &job), None);
    }
}
