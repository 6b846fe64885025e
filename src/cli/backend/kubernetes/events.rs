//! The events of clusters, from events.k8s.io.

use super::pages;
use crate::api::decode::Decoded;
use crate::api::schedule::parse_rfc3339;
use crate::cli::backend::ClusterEvent;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use anyhow::Context;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;

/// Selects events about clusters.
const ABOUT_CLUSTERS: &str = "regarding.kind=EtcdCluster";

/// The recent events of a cluster, the newest last.
pub async fn list(api: &Api<Decoded<Event>>, cluster: &str) -> anyhow::Result<Vec<ClusterEvent>> {
    let events = list_selected(api, &format!("{ABOUT_CLUSTERS},regarding.name={cluster}")).await?;
    Ok(events.into_iter().map(|(_, event)| event).collect())
}

/// The recent events of all clusters, each with its cluster.
pub async fn list_all(api: &Api<Decoded<Event>>) -> anyhow::Result<Vec<(Key, ClusterEvent)>> {
    list_selected(api, ABOUT_CLUSTERS).await
}

/// Sorted by time.
async fn list_selected(api: &Api<Decoded<Event>>, fields: &str) -> anyhow::Result<Vec<(Key, ClusterEvent)>> {
    let keep = |event: Event| {
        let about = event.regarding.clone().unwrap_or_default();
        let cluster = Key::new(&about.namespace.unwrap_or_default(), &about.name.unwrap_or_default());
        (last_seen(&event), (cluster, kubernetes_event(&event)))
    };
    let listed = pages::list(api, ListParams::default().fields(fields), keep).await;
    let mut events = listed.context("cannot list events")?;
    events.sort_by_key(|(at, _)| *at);
    Ok(events.into_iter().map(|(_, event)| event).collect())
}

fn last_seen(event: &Event) -> Option<jiff::Timestamp> {
    let repeated = event.series.as_ref().map(|series| &series.last_observed_time);
    repeated.or(event.event_time.as_ref()).map(|at| at.0)
}

fn kubernetes_event(event: &Event) -> ClusterEvent {
    let series = event.series.as_ref();
    let at = last_seen(event)
        .map(|at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
        .unwrap_or_default();
    let kind = event.type_.as_deref().unwrap_or_default();
    let times = series
        .map(|series| format!(" ({} times)", series.count))
        .unwrap_or_default();
    let note = event.note.as_deref().unwrap_or_default();
    ClusterEvent {
        warning: kind == "Warning",
        message: format!("{note}{times}"),
        line: format!(
            "{at} {kind} {}{times}: {note}",
            event.reason.as_deref().unwrap_or_default()
        ),
        at: parse_rfc3339(&at),
    }
}
