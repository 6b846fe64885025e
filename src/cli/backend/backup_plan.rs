//! Which EtcdBackups a manifest creates or changes. Pure.

use crate::api::EtcdBackup;
use crate::api::schedule::{Schedule, rfc3339};
use crate::planner::Timestamp;
use kube::ResourceExt;
use serde::Serialize;
use std::fmt;

/// An EtcdBackup that is created or changed.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupPlan {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    /// Otherwise it is changed.
    pub created: bool,
    /// What it does then.
    pub text: String,
}

impl BackupPlan {
    /// `None` if `written` is the same as the object that exists.
    pub fn new(written: &EtcdBackup, existing: Option<&EtcdBackup>, now: Timestamp) -> Option<BackupPlan> {
        if existing.is_some_and(|existing| existing.spec == written.spec) {
            return None;
        }
        let spec = &written.spec;
        let of = match &spec.cluster_ref {
            Some(cluster) => format!("EtcdCluster {}", cluster.name),
            None => "its endpoints".to_owned(),
        };
        let text = match &spec.schedule {
            None => format!("backs up {of} once, now"),
            Some(schedule) => {
                let next = Schedule::parse(schedule, spec.time_zone.as_deref()).ok();
                match next.and_then(|schedule| schedule.next(now)) {
                    Some(_) if spec.suspend == Some(true) => format!("backs up {of}, but is suspended"),
                    Some(next) => format!("backs up {of} at {schedule}, next at {}", rfc3339(next)),
                    None => format!("backs up {of} at {schedule}"),
                }
            }
        };
        Some(BackupPlan {
            namespace: written.namespace(),
            name: written.name_any(),
            created: existing.is_none(),
            text,
        })
    }
}

impl fmt::Display for BackupPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.namespace.as_ref().map(|namespace| format!("{namespace}/"));
        let change = if self.created { "new" } else { "changed" };
        let namespace = namespace.unwrap_or_default();
        write!(f, "EtcdBackup {namespace}{} ({change}): {}", self.name, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_and_changed_backups_are_planned() {
        let backup = |schedule: &str| -> EtcdBackup {
            let text = format!(
                "apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: daily}}\n\
                 spec: {{clusterRef: {{name: db}}, {schedule}destination: {{directory: {{path: b}}}}}}"
            );
            serde_yaml::from_str(&text).unwrap()
        };
        let now = Timestamp::from_seconds(1_800_000_000);
        let daily = backup("schedule: '@daily', ");
        let text =
            |written: &EtcdBackup, existing| BackupPlan::new(written, existing, now).map(|plan| plan.to_string());
        assert_eq!(
            text(&daily, None).as_deref(),
            Some("EtcdBackup daily (new): backs up EtcdCluster db at @daily, next at 2027-01-16T00:00:00Z")
        );
        assert_eq!(text(&daily, Some(&daily)), None);
        let hourly = backup("schedule: '@hourly', ");
        assert!(text(&hourly, Some(&daily)).unwrap().contains("(changed)"));
        assert!(text(&backup(""), None).unwrap().ends_with("once, now"));
    }
}
