//! A watch that resumes after a disconnect, as controllers do.
//!
//! Invariant: events and bookmarks have increasing revisions, across reconnects too. Anything else is an error.

use super::requests::has_code;
use anyhow::{Context, bail};
use kube::api::{Api, WatchEvent, WatchParams};
use kube::core::Resource;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;
use tokio_stream::StreamExt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeType {
    Added,
    Modified,
    Deleted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub change: ChangeType,
    pub name: String,
    pub revision: u64,
}

#[derive(Debug, Default)]
pub struct WatchLog {
    pub events: Vec<Event>,
    pub reconnects: usize,
}

fn event<K: Resource>(change: ChangeType, object: &K) -> anyhow::Result<Event> {
    let metadata = object.meta();
    Ok(Event {
        change,
        name: metadata.name.clone().context("an object without a name")?,
        revision: revision(metadata.resource_version.as_deref())?,
    })
}

/// The etcd revision in a resourceVersion.
pub fn revision(resource_version: Option<&str>) -> anyhow::Result<u64> {
    let text = resource_version.context("an object without a resourceVersion")?;
    text.parse().with_context(|| format!("resourceVersion {text}"))
}

/// Watches from a revision until an event of the object `last`.
pub async fn follow<K>(api: Api<K>, start: u64, last: &str) -> anyhow::Result<WatchLog>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let mut log = WatchLog::default();
    let mut known = start;
    loop {
        let params = WatchParams::default().timeout(280);
        let stream = match api.watch(&params, &known.to_string()).await {
            Ok(stream) => stream,
            Err(error) if has_code(&error, 410) => bail!("the watch cannot resume after {known}: {error}"),
            Err(_) => {
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            }
        };
        let mut stream = pin!(stream);
        while let Some(next) = stream.next().await {
            let next = match next {
                Ok(WatchEvent::Added(object)) => event(ChangeType::Added, &object)?,
                Ok(WatchEvent::Modified(object)) => event(ChangeType::Modified, &object)?,
                Ok(WatchEvent::Deleted(object)) => event(ChangeType::Deleted, &object)?,
                Ok(WatchEvent::Bookmark(bookmark)) => {
                    let revision = revision(Some(&bookmark.metadata.resource_version))?;
                    if revision < known {
                        bail!("a bookmark at {revision} after {known}");
                    }
                    known = revision;
                    continue;
                }
                Ok(WatchEvent::Error(status)) if status.code == 410 => {
                    bail!("the watch cannot resume after {known}: {}", status.message)
                }
                Ok(WatchEvent::Error(_)) | Err(_) => break,
            };
            if next.revision <= known {
                bail!("{next:?} after revision {known}");
            }
            known = next.revision;
            let finished = next.name == last;
            log.events.push(next);
            if finished {
                return Ok(log);
            }
        }
        log.reconnects += 1;
    }
}
