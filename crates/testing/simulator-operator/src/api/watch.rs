//! Watch streams of the simulated API server.

use super::object::matches_selector;
use super::request::ApiRequest;
use super::service::{error_status, metadata_only};
use super::store::{ApiError, Change, EventType};
use crate::world::World;
use bytes::Bytes;
use quorate::system::clock;
use serde::Serialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// One line of a watch response.
#[derive(Serialize)]
struct WatchEvent<'a> {
    #[serde(rename = "type")]
    event: &'a str,
    object: &'a Value,
}

/// Starts a watch and returns the lines of its response.
pub(super) fn start(world: World, request: ApiRequest) -> mpsc::UnboundedReceiver<Bytes> {
    let from = request.parameter("resourceVersion").and_then(|text| text.parse().ok());
    let from = from
        .filter(|from| *from > 0)
        .unwrap_or_else(|| world.lock().store.revision);
    let (lines, receiver) = mpsc::unbounded_channel();
    tokio::spawn(run(world, request, from, lines));
    receiver
}

async fn run(world: World, request: ApiRequest, mut revision: u64, lines: mpsc::UnboundedSender<Bytes>) {
    let seconds = request.parameter("timeoutSeconds").and_then(|text| text.parse().ok());
    let end = clock::now() + Duration::from_secs(seconds.unwrap_or(300));
    let changed = world.subscribe();
    // Returns false when the client is gone.
    let send = |event: &str, object: &Value| {
        let mut line = serde_json::to_vec(&WatchEvent { event, object }).unwrap_or_default();
        line.push(b'\n');
        lines.send(Bytes::from(line)).is_ok()
    };
    loop {
        if world.lock().store.compacted > revision {
            let expired = ApiError::new(410, "Expired", "too old resource version");
            send("ERROR", &error_status(&expired));
            return;
        }
        let visible = world.visible_revision(request.caller).min(world.lock().store.revision);
        for change in world.changes(revision, visible, &request) {
            let Some((event, object)) = selected_event(&change, request.parameter("labelSelector")) else {
                continue;
            };
            if world.drops_event(request.caller, &change) {
                continue;
            }
            let sent = if request.metadata_only {
                send(event.as_str(), &metadata_only(&object))
            } else {
                send(event.as_str(), &object)
            };
            if !sent {
                return;
            }
        }
        revision = revision.max(visible);
        let remaining = end.saturating_duration_since(clock::now());
        if remaining.is_zero() || lines.is_closed() {
            let bookmark = json!({
                "apiVersion": request.kind.api_version, "kind": request.kind.kind,
                "metadata": {"resourceVersion": revision.to_string()},
            });
            send("BOOKMARK", &bookmark);
            return;
        }
        let _ = clock::timeout(remaining.min(world.watch_interval(request.caller)), changed.notified()).await;
        clock::sleep(Duration::from_millis(2)).await;
    }
}

/// The event that a watch with this selector gets for a change: an object that stops matching is deleted for it.
fn selected_event(change: &Change, selector: Option<&str>) -> Option<(EventType, Arc<Value>)> {
    let object = Arc::clone(&change.object);
    let Some(selector) = selector else {
        return Some((change.event, object));
    };
    let before = change
        .before
        .as_ref()
        .is_some_and(|before| matches_selector(before, selector));
    let after = change.event != EventType::Deleted && matches_selector(&object, selector);
    let event = match (before, after) {
        (false, false) => return None,
        (false, true) => EventType::Added,
        (true, true) => EventType::Modified,
        (true, false) => EventType::Deleted,
    };
    Some((event, object))
}
