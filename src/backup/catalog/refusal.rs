//! The reasons why a store cannot provide a requested state.

use crate::planner::Timestamp;

/// The messages name the choices, or the target that can be reached instead.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("no matching verified backup was found")]
    NoMatch,
    #[error("there is no usable backup")]
    NoUsableBackup,
    #[error(
        "it contains backups of several clusters ({count}). Choose one with restore.clusterID, or name its key or \
         path: {}",
        .choices.join("; ")
    )]
    SeveralClusters { count: usize, choices: Vec<String> },
    #[error(
        "the lineage has forked, because two clusters have written to it at the same time. Choose one with \
         restore.clusterID: {}",
        .sides.join("; ")
    )]
    Forked { sides: [String; 2] },
    #[error("the cluster was restored to revision {revision}, which the store no longer has: set a target")]
    ParentMissing { revision: i64 },
    #[error(
        "the cluster got the id {cluster_id:x} by {}, and has had no verified snapshot since, so its state at \
         revision {last_revision} cannot be reached. {}",
        .since.exact(),
        earlier_target(*.restored_from)
    )]
    BranchWithoutSnapshot {
        cluster_id: u64,
        since: Timestamp,
        last_revision: i64,
        /// The revision from which this branch was restored, if it is known.
        restored_from: Option<i64>,
    },
    #[error("a newer backup cannot be read: {cause}. To do without it, set the target to revision {reached}")]
    NewerUnreadable { cause: String, reached: i64 },
    #[error(
        "the cluster went back to revision {revision} by {}, and has had no verified snapshot since: set a time as \
         the target",
        .since.exact()
    )]
    WentBack { revision: i64, since: Timestamp },
    #[error("{0}")]
    BelowMinimum(Shortfall),
    #[error("{0}. To accept that loss, set the target to revision {reached}", reached = .0.reached)]
    LatestIncomplete(Shortfall),
    /// The text lists the nearest windows.
    #[error("{0}")]
    OutsideWindows(String),
}

/// A revision that was stored, and the lower one that the usable objects lead to.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("revision {needed} was backed up, but only revision {reached} can be reached")]
pub struct Shortfall {
    pub needed: i64,
    pub reached: i64,
}

fn earlier_target(restored_from: Option<i64>) -> String {
    match restored_from {
        Some(revision) => {
            format!("To accept that loss, set the target to revision {revision}, from which it was last restored")
        }
        None => "Set the target to an earlier time or revision".to_owned(),
    }
}
