//! Validation and conversion of the settings that determine when a cluster is updated.

use crate::keys::UPDATE_STAGE;
use kube::ResourceExt;

use super::Checker;
use crate::etcd_cluster::{EtcdCluster, UPDATE_SCHEDULE_MESSAGE, UPDATE_WINDOW_MESSAGE, UpdateStrategy};
use planner::Timestamp;
use planner::spec::Window;

/// The stage in the cluster's label. The API server cannot check it, so an invalid one is only reported.
pub fn update_stage(cluster: &EtcdCluster) -> Result<Option<u32>, String> {
    let parse = |text: &String| {
        let invalid = |_| {
            format!("the label {UPDATE_STAGE} is {text:?}, so this cluster is updated last: use a number, e.g. \"1\"")
        };
        text.parse().map_err(invalid)
    };
    cluster.labels().get(UPDATE_STAGE).map(parse).transpose()
}

pub(super) fn window(check: &mut Checker, strategy: &UpdateStrategy, now: Timestamp) -> Option<Window> {
    let path = "spec.updateStrategy";
    let Some(schedule) = &strategy.schedule else {
        check.require(
            strategy.time_zone.is_none() && strategy.window.is_none(),
            path,
            UPDATE_SCHEDULE_MESSAGE,
        );
        return None;
    };
    let length_path = format!("{path}.window");
    let length = strategy
        .window
        .as_ref()
        .map(|length| check.duration(&length_path, length));
    check.require(
        length.is_none_or(|length| length.as_secs() >= 60),
        &length_path,
        UPDATE_WINDOW_MESSAGE,
    );
    let schedule = check.schedule(path, schedule, strategy.time_zone.as_deref())?;
    Some(Window {
        last: schedule.last(now),
        next: schedule.next(now),
        length,
    })
}
