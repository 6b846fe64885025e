//! Keeps an optional restore from continuing the history of a cluster that is alive at another site.
//!
//! Invariants:
//! - Silence is observed, between two surveys and by this operator's clock. The times in a store prove nothing, because
//!   the clock of the other site may be wrong.
//! - Once the archive has grown, only an approval ends the wait. A later silence may be an outage of its recorder.

use core::time::Duration;

use super::approval::{Candidate, Objection};
use crate::backups::continuous::SEGMENT_PAUSE_MAX;
use crate::backups::resolver::{self, ForeignArchive, Reading};
use crate::facts::inquiry::Inquiry;
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::journal::WatchedArchive;
use crate::vocabulary::reason::rounded;
use crate::{ClusterView, Journal};

/// Longer than an idle recorder is silent, with a minute for its upload.
const SILENCE: Duration = SEGMENT_PAUSE_MAX.saturating_add(Duration::from_secs(60));

/// Whether an archive has been watched for long enough, so that the next survey decides.
pub(super) fn has_waited(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let watched = journal.watched_archive.as_ref();
    watched.is_some_and(|watched| view.now.since(watched.since) >= SILENCE)
}

/// Lets the wait start again if a store cannot be read. It may be down for the other recorder too.
pub(super) fn note_outage(view: &ClusterView<'_>, journal: &mut Journal, inquiry: &Inquiry) {
    let sources = inquiry.sources(view, journal);
    let is_down = sources
        .iter()
        .any(|source| matches!(source.reading, Reading::Failed(_)));
    if is_down && let Some(watched) = &mut journal.watched_archive {
        watched.scope.clear();
    }
}

/// Notes what the archive holds now, and objects unless it has stayed silent.
pub(super) fn objection(view: &ClusterView<'_>, journal: &mut Journal, candidate: &Candidate<'_>) -> Option<Objection> {
    if !candidate.source.is_optional {
        return None;
    }
    let sources = candidate.inquiry.sources(view, journal);
    let archive = resolver::foreign_archive(&sources, candidate.plan.cluster_id?, view.state.stores.site.as_deref());
    // Whoever names a cluster id has chosen that data. The id stays in Git, so it does not allow a second writer.
    let archive = archive.filter(|archive| candidate.source.is_rebuild() || archive.shares_store);

    // A store that was not read shows neither silence, nor that the archive is gone.
    let is_complete = candidate.resolution.unread.is_empty();
    match &archive {
        Some(archive) if is_complete => watch(view, journal, candidate, archive),
        None if is_complete || journal.watched_archive.is_none() => return None,
        Some(_) | None => {}
    }

    let end = match &journal.watched_archive {
        Some(watched) if watched.has_grown => {
            "Its archive has grown since this cluster was created, so approve only once it has stopped for good"
                .to_owned()
        }
        Some(_) if is_complete && has_waited(view, journal) => return None,
        Some(watched) if is_complete => format!(
            "If it is gone, the restore starts by itself once its archive has stayed silent ({} left)",
            rounded(SILENCE.saturating_sub(view.now.since(watched.since)))
        ),
        Some(_) | None => "Whether its archive is silent is unknown until every store can be read".to_owned(),
    };
    Some(Objection {
        key: "other site".to_owned(),
        loss: "the later writes of the cluster at the other site".to_owned(),
        why: format!(
            "a cluster in another Kubernetes cluster or local directory has archived this data, and may still run. For \
             a copy, give this cluster's policy a prefix of its own, and name the present destination in \
             bootstrap.restore.source, without optional. {end}"
        ),
    })
}

fn watch(view: &ClusterView<'_>, journal: &mut Journal, candidate: &Candidate<'_>, archive: &ForeignArchive) {
    let stores = Vec::from_iter(view.state.stores.known.iter().map(|store| store.id.as_str()));
    let scope = short_hash(&format!("{} {}", candidate.plan.lineage, stores.join(" ")));
    let state = short_hash(&archive.state);
    match &mut journal.watched_archive {
        Some(watched) if watched.has_grown || watched.scope == scope => watched.has_grown |= watched.state != state,
        // Other stores hold other objects, which is no sign of life.
        unwatched => {
            *unwatched = Some(WatchedArchive {
                scope,
                state,
                since: view.now,
                has_grown: false,
            });
        }
    }
}
