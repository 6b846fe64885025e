//! Reports what the replica does to make room: in the log, the metrics and the member's status.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::quoratepb::HistoryCut;
use replica::SpaceEvent;

use super::RunLoop;
use super::cuts::{RevisionTimes, source};

/// A client in a loop can cause several compactions a second.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct CutReports {
    pub revision_times: RevisionTimes,
    /// The key or prefix that had most of the history when the last cut was proposed, or empty.
    source: Vec<u8>,
    logged_at: Option<Instant>,
}

impl RunLoop {
    fn publish_cut(&mut self, revision: i64) {
        self.settings.metrics.quota_compactions.inc();
        let (now, state, cuts) = (Instant::now(), self.replica.state(), &mut self.cuts);
        let kept_time = cuts.revision_times.age(revision, now);
        let cut = HistoryCut {
            age_seconds: 0,
            kept_revisions: u64::try_from(state.reader().current_revision() - revision).unwrap_or(0),
            kept_seconds: kept_time.map_or(0, |time| time.as_secs().max(1)),
            source: cuts.source.clone().into(),
        };
        *self.shared.status.last_cut.lock() = Some((now, cut));

        if cuts.logged_at.is_none_or(|at| now >= at + LOG_INTERVAL) {
            cuts.logged_at = Some(now);
            tracing::warn!(
                compact_revision = revision,
                most_history = %String::from_utf8_lossy(&cuts.source),
                current_db_size_in_use_bytes = state.backend().size_in_use(),
                "compacted the history early, because the database is near its quota; look for a client that writes \
                 in a loop, or raise --quota-backend-bytes"
            );
        }
    }

    fn publish_floods(&self, prefixes: &[Bytes]) {
        let status = &self.shared.status;
        let before = std::mem::replace(&mut *status.floods.lock(), prefixes.into());
        status.has_floods.store(!prefixes.is_empty(), Ordering::Relaxed);

        let started = prefixes.iter().filter(|prefix| !before.contains(prefix));
        for prefix in started.map(|prefix| String::from_utf8_lossy(prefix)) {
            self.settings.metrics.resource_refused.with(&[&prefix]).set(1);
            tracing::warn!(
                %prefix,
                "refusing new keys under a prefix that fills the quota; delete some of its objects with kubectl, or raise \
                 --quota-backend-bytes"
            );
        }
        let ended = before.iter().filter(|prefix| !prefixes.contains(prefix));
        for prefix in ended.map(|prefix| String::from_utf8_lossy(prefix)) {
            self.settings.metrics.resource_refused.with(&[&prefix]).set(0);
            tracing::info!(%prefix, "no longer refusing new keys under a prefix");
        }
    }

    pub(super) fn report_space_event(&mut self, event: SpaceEvent) {
        let (metrics, backend) = (&self.settings.metrics, self.replica.state().backend());
        let (current_db_size_bytes, current_db_size_in_use_bytes) = (backend.size(), backend.size_in_use());
        match event {
            SpaceEvent::CutProposed => {
                // One view, because an earlier compaction may still be removing records.
                let view = self.replica.state().reader().view();
                self.cuts.source = source(|range| view.totals(range).history_bytes()).unwrap_or_default();
            }
            SpaceEvent::HistoryCut { revision } => self.publish_cut(revision),
            SpaceEvent::Refused(prefixes) => self.publish_floods(&prefixes),
            SpaceEvent::RefusalsFileFailed(error) => tracing::warn!(
                path = ?self.replica.config().refused_prefixes(),
                error,
                "cannot use the file of refused prefixes; after a restart, a flood must grow again before it is refused"
            ),
            SpaceEvent::DefragmentationStarted => {
                metrics.background_defragmentations.inc();
                tracing::info!(
                    current_db_size_bytes,
                    current_db_size_in_use_bytes,
                    "starting background defragmentation"
                );
            }
            SpaceEvent::AlarmWithoutCause => tracing::warn!(
                current_db_size_bytes,
                "a NOSPACE alarm is raised, but this member's database has room; to accept writes again, run: etcdctl \
                 alarm disarm"
            ),
            SpaceEvent::DefragmentationEnded(Ok(())) => {
                tracing::info!(current_db_size_bytes, "finished background defragmentation");
            }
            SpaceEvent::DefragmentationEnded(Err(error)) => tracing::warn!(error, "background defragmentation failed"),
        }
    }
}
