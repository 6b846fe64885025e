//! Reads the history that the members still have: the keys at one revision, and a watch from there.

use super::retry::throttled;
use crate::cli::backend::MemberConnections;
use crate::cli::commands::top::select_member;
use crate::etcd_client::key_space::KeySpace;
use crate::planner::ClusterId;
use anyhow::{bail, ensure};
use archive::{Change, Sink};
use history::excerpt::Writer;
use history::filter::Range;
use history::{Filter, Part};
use proto::mvccpb::event::EventType;
use std::time::{Duration, Instant};

/// Keys in one read. Their values may have 1.5 MiB each.
pub(super) const READ_KEYS: usize = 64;
const PROGRESS_REQUEST: Duration = Duration::from_millis(100);
const STALL: Duration = Duration::from_secs(60);

pub(super) struct Live {
    pub keys: KeySpace,
    pub cluster_id: ClusterId,
    /// The revisions that could be read when the connection was made.
    pub oldest: i64,
    pub head: i64,
    /// The range of OpenShift's own objects, if the query concerns them and the client may read them.
    openshift: Option<Range>,
    _members: MemberConnections,
}

/// Reports long work on stderr, at most every two seconds.
pub(super) struct Progress(Instant);

impl Progress {
    pub fn new() -> Progress {
        Progress(Instant::now())
    }

    pub fn show(&mut self, text: std::fmt::Arguments<'_>) {
        if self.0.elapsed() >= Duration::from_secs(2) {
            self.0 = Instant::now();
            eprintln!("{text}");
        }
    }
}

impl Live {
    pub async fn connect(members: MemberConnections, filter: &Filter) -> anyhow::Result<Live> {
        let keys = KeySpace::new(&select_member(&members, None).await?.1)?;
        let range = filter.ranges().swap_remove(0);
        let (cluster_id, head) = throttled(|| keys.head(&range)).await?;
        let mut openshift = filter.openshift_range();
        if let Some(range) = &openshift
            && let Err(error) = throttled(|| keys.head(range)).await
        {
            ensure!(error.is_access_denied(), error);
            eprintln!("warning: OpenShift's own objects are left out: {error}");
            openshift = None;
        }
        let oldest = throttled(|| keys.oldest(&range, 1, head)).await?;
        Ok(Live {
            keys,
            cluster_id,
            oldest,
            head,
            openshift,
            _members: members,
        })
    }

    /// Writes the part with the revisions from `first` to `last`.
    pub async fn read(&self, (first, last): (i64, i64), mut writer: Writer) -> anyhow::Result<()> {
        let source = "the live history".to_owned();
        writer.start_part(&Part {
            source,
            cluster_id: self.cluster_id.0,
            first,
            last,
        })?;
        for range in writer.filter().ranges().into_iter().chain(self.openshift.clone()) {
            self.read_state(&range, first, &mut writer).await?;
            if first < last {
                self.read_changes(&range, (first, last), &mut writer).await?;
            }
        }
        Ok(writer.finish()?)
    }

    async fn read_state(&self, range: &Range, revision: i64, writer: &mut Writer) -> anyhow::Result<()> {
        let (mut last, mut count, mut progress) = (None, 0, Progress::new());
        loop {
            let mut keys = throttled(|| self.keys.keys(range, last.as_ref(), revision)).await?;
            let Some(end) = keys.last().cloned() else { return Ok(()) };
            (last, count) = (Some(end), count + keys.len());
            keys.retain(|key| writer.filter().matches(key));
            for batch in keys.chunks(READ_KEYS) {
                for kv in throttled(|| self.keys.get(batch, revision))
                    .await?
                    .into_iter()
                    .flatten()
                {
                    writer.add(Change::new(kv, false))?;
                }
            }
            progress.show(format_args!("read {count} keys at revision {revision}"));
        }
    }

    /// Writes the changes after revision `first`, up to and including `last`.
    async fn read_changes(&self, range: &Range, (first, last): (i64, i64), writer: &mut Writer) -> anyhow::Result<()> {
        let mut watch = self.keys.watch(range, first + 1).await?;
        let (mut received, mut progress) = (Instant::now(), Progress::new());
        loop {
            let Ok(response) = tokio::time::timeout(PROGRESS_REQUEST, watch.next()).await else {
                ensure!(received.elapsed() < STALL, "the member has stalled for {STALL:?}");
                // The range may have no event at `last`. Then only a progress response shows that it was reached.
                watch.request_progress();
                continue;
            };
            let response = response?;
            if response.compact_revision > 0 {
                bail!(
                    "the history was compacted up to revision {} while it was read",
                    response.compact_revision
                );
            }

            // `reached` is the revision up to which all events have arrived. The response that confirms the watch does
            // not count: it has the current revision, but precedes the older events.
            let mut reached = match response.header {
                Some(header) if !response.created => header.revision,
                _ => 0,
            };
            for event in response.events {
                let change = Change::new(event.kv.unwrap_or_default(), event.r#type == EventType::Delete as i32);
                // A fragment may end in the middle of a revision.
                reached = change.revision - i64::from(response.fragment);
                if change.revision <= last {
                    writer.add(change)?;
                }
            }

            if reached >= last {
                return Ok(());
            }
            received = Instant::now();
            progress.show(format_args!("read revision {reached} of {last}"));
        }
    }
}
