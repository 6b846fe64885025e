//! Metrics of continuous backups.

use super::{Objects, Samples, labels, seconds, truth};
use crate::api::EtcdBackup;
use crate::api::continuous::ArchiveStatus;
use crate::api::status::ConditionType;
use crate::operator::runtime::kubernetes::backups::cluster_of;
use prometheus_client::encoding::DescriptorEncoder;

type Gauge = (
    &'static str,
    &'static str,
    fn(&EtcdBackup, &ArchiveStatus) -> Option<f64>,
);

const GAUGES: [Gauge; 6] = [
    (
        "archive_recording",
        "Condition Archiving of a continuous backup: 1 true, 0 false, -1 unknown",
        |policy, _| Some(policy.condition(ConditionType::Archiving).map_or(-1.0, truth)),
    ),
    (
        "archive_newest_timestamp_seconds",
        "All writes up to this time are archived",
        |_, archive| seconds(archive.time.as_deref()),
    ),
    (
        "archive_oldest_timestamp_seconds",
        "The oldest time that can be restored",
        |_, archive| seconds(Some(&archive.windows.first()?.from)),
    ),
    (
        "archive_gaps",
        "Gaps between the windows that can be restored",
        |_, archive| Some(archive.gaps.len() as f64),
    ),
    (
        "archive_gap_timestamp_seconds",
        "End of the newest gap",
        |_, archive| seconds(Some(&archive.gaps.last()?.to)),
    ),
    ("archive_size_bytes", "Stored size of all segments", |_, archive| {
        Some(archive.size_bytes? as f64)
    }),
];

pub(super) fn encode(objects: &Objects, encoder: &mut DescriptorEncoder) -> Result<(), std::fmt::Error> {
    let entries = objects.backups.filter(None, |entry| entry.as_policy().is_some());
    let mut policies = Vec::from_iter(entries.iter().filter_map(|entry| entry.as_policy()));
    policies.retain(|policy| {
        let cluster = cluster_of(policy).and_then(|key| objects.clusters.get(&key));
        let is_hibernated =
            cluster.is_some_and(|cluster| cluster.spec.external.is_none() && cluster.spec.replicas == 0);
        policy.spec.continuous.is_some() && policy.spec.suspend != Some(true) && !is_hibernated
    });
    let unknown = ArchiveStatus::default();
    for (name, help, value) in GAUGES {
        let samples = policies.iter().filter_map(|policy| {
            Some((
                labels(policy.as_ref()),
                value(policy, policy.archive().unwrap_or(&unknown))?,
            ))
        });
        Samples {
            name,
            help,
            samples: samples.collect(),
        }
        .encode(encoder)?;
    }
    Ok(())
}
