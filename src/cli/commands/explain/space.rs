//! What fills a database that rejects writes.

use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::commands::table::bytes;
use crate::cli::commands::top::select_member;
use crate::cli::describe;
use crate::etcd_client::usage::{Prefix, Usage};
use crate::planner::capacity::SHORT_PERCENT;
use crate::planner::reason::{DELETE_KEYS, SPACE_IS_BEING_FREED};
use serde::Serialize;
use std::cmp::Reverse;
use std::time::Duration;

/// Measuring reads every key. `top` takes as long as a large database needs, but `explain` must answer.
const MEASURING_TIMEOUT: Duration = Duration::from_secs(10);
const PREFIXES_MAX: usize = 5;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Space {
    /// By the size of their live keys, because a compaction removes the history.
    largest_prefixes: Vec<Prefix>,
    /// Why they are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
    /// The next compaction will free enough.
    #[serde(skip)]
    will_fit: bool,
}

impl Space {
    /// `None` unless the alarm NOSPACE is raised.
    pub async fn measure(backend: &dyn Backend, known: &KnownCluster) -> Option<Space> {
        let mut alarms = known.status.members.iter().flat_map(|member| &member.alarms);
        alarms.find(|alarm| *alarm == "NOSPACE")?;

        eprintln!("measuring what fills the database");
        let mut space = Space::default();
        space.problem = match tokio::time::timeout(MEASURING_TIMEOUT, space.read(backend, known)).await {
            Ok(result) => result.err().map(describe::error),
            Err(_) => Some(format!("measuring takes longer than {MEASURING_TIMEOUT:?}")),
        };
        Some(space)
    }

    async fn read(&mut self, backend: &dyn Backend, known: &KnownCluster) -> anyhow::Result<()> {
        let members = backend.connect(known).await?;
        let (_, member) = select_member(&members, None).await?;
        let usage = member.usage("", 2, |_, _| ()).await?;
        self.will_fit = will_fit(&usage);

        let mut prefixes = usage.prefixes;
        prefixes.retain(|prefix| prefix.keys > 0);
        prefixes.sort_by_key(|prefix| Reverse(prefix.bytes));
        prefixes.truncate(PREFIXES_MAX);
        self.largest_prefixes = prefixes;
        Ok(())
    }

    /// `top` is the command that shows more.
    pub fn line(&self, top: &str) -> String {
        if let Some(why) = &self.problem {
            return format!("the largest prefixes are unknown ({why}): run {top}");
        }
        let prefixes = self.largest_prefixes.iter();
        let sizes = prefixes.map(|prefix| format!("{} {} in {} keys", prefix.name(), bytes(prefix.bytes), prefix.keys));
        let sizes = Vec::from_iter(sizes).join(", ");
        format!("largest prefixes: {}", if sizes.is_empty() { "none" } else { &sizes })
    }

    /// The operator sees a deletion only after its next compaction. Meanwhile, a line of its status must not ask for more.
    pub fn update_remedy(&self, line: &str) -> String {
        match line.split_once(DELETE_KEYS) {
            Some((cause, _)) if self.will_fit => format!("{cause}{SPACE_IS_BEING_FREED}"),
            _ => line.to_owned(),
        }
    }
}

/// Whether the database is below the operator's limit without its history, which includes the deleted keys.
fn will_fit(usage: &Usage) -> bool {
    // The pages have overhead, which shrinks with their content.
    let live_share = usage.bytes as f64 / (usage.bytes + usage.history_bytes).max(1) as f64;
    let limit = usage.quota_bytes as f64 * f64::from(SHORT_PERCENT) / 100.0;
    usage.db_in_use_bytes as f64 * live_share < limit
}
