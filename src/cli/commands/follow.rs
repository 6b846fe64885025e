//! Waits for a request and prints its progress.
//!
//! Invariant: a timeout does not cancel the request.

use crate::api::status::Activity;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use anyhow::bail;
use clap::Args;
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// The operator has seen a request after this long.
const STALE_MAX: Duration = Duration::from_secs(10);

/// The options of every command that requests a change.
#[derive(Debug, Clone, Args)]
pub struct ChangeOptions {
    /// Show what would be done, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Return at once; `explain` shows the progress
    #[arg(long)]
    pub no_wait: bool,
    /// Seconds to wait; the operator continues after a timeout
    #[arg(long, default_value_t = 900, value_name = "SECONDS")]
    pub timeout: u64,
}

/// How far a request has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Progress {
    pub done: usize,
    pub total: usize,
    /// An estimate.
    pub left: Duration,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} done", self.done, self.total)?;
        match self.left.as_secs() {
            0 => Ok(()),
            seconds @ ..120 => write!(f, ", about {seconds} s left"),
            seconds => write!(f, ", about {} min left", seconds.div_ceil(60)),
        }
    }
}

/// Prints each new action to stderr until `done` returns true.
pub(super) async fn follow(
    backend: &dyn Backend,
    cluster: &str,
    wait: &ChangeOptions,
    mut progress: impl FnMut(&KnownCluster) -> Option<Progress>,
    done: impl Fn(&KnownCluster) -> bool,
) -> anyhow::Result<KnownCluster> {
    let start = Instant::now();
    let mut first_blocker = None;
    let end = start + Duration::from_secs(wait.timeout);
    let mut printed = (String::new(), None);
    loop {
        let known = reread(backend, cluster, end).await?;
        if done(&known) {
            return Ok(known);
        }

        let blocked_by = known.status.plan.as_ref().and_then(|plan| plan.blocked_by.clone());
        let first_blocker: &Option<String> = first_blocker.get_or_insert(blocked_by);
        let line = match &known.status.plan {
            Some(plan) => match &plan.blocked_by {
                // The operator may need `STALE_MAX` to see the request. Until then, the blocker from the first poll is
                // not reported, because the request may be the approval that removes it.
                Some(why) if Some(why) == first_blocker.as_ref() && start.elapsed() < STALE_MAX => {
                    "waiting for the operator".to_owned()
                }
                Some(why) => format!("blocked: {why}"),
                // The request is not done, so a settled status does not reflect it yet.
                None if plan.activity() == Activity::Settled => "waiting for the operator".to_owned(),
                None => plan.next_action.clone(),
            },
            None => "no plan yet".to_owned(),
        };

        let progress = progress(&known);
        // A new estimate of the remaining time alone does not print another line.
        let news = (line, progress.map(|progress| progress.done));
        if news != printed {
            let progress = progress.map_or(String::new(), |progress| format!("{progress}: "));
            eprintln!("{cluster}: {progress}{}", news.0);
            printed = news;
        }

        if Instant::now() > end {
            bail!(
                "not finished after {} s; the operator continues: {}",
                wait.timeout,
                backend.command("explain", &known)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads a cluster again. Errors that may pass are retried until `end`, because the API server often shares an outage.
pub(super) async fn reread(backend: &dyn Backend, cluster: &str, end: Instant) -> anyhow::Result<KnownCluster> {
    let mut has_warned = false;
    loop {
        match backend.one(Some(cluster)).await {
            Err(error) if may_pass(&error) && Instant::now() < end => {
                if !std::mem::replace(&mut has_warned, true) {
                    eprintln!("{cluster}: its state is unknown; retrying: {}", describe::error(error));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn may_pass(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.code == 429 || status.code >= 500,
        Some(_) => true,
        None => false,
    }
}

pub(super) fn settled(known: &KnownCluster) -> bool {
    known.status.plan.as_ref().is_some_and(|plan| plan.is_at_rest())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_outage_of_the_api_server_is_retried() {
        let passes = |code: u16| {
            let status = serde_json::from_value(serde_json::json!({ "code": code })).unwrap();
            may_pass(&anyhow::Error::new(kube::Error::Api(status)).context("reading the EtcdCluster"))
        };
        assert_eq!([403, 429, 503].map(passes), [false, true, true]);
        assert!(!may_pass(&anyhow::anyhow!("EtcdCluster db does not exist")));
    }

    #[test]
    fn describes_progress() {
        let progress = |left| {
            let left = Duration::from_secs(left);
            Progress {
                done: 2,
                total: 5,
                left,
            }
            .to_string()
        };
        assert_eq!(progress(0), "2 of 5 done");
        assert_eq!(progress(72), "2 of 5 done, about 72 s left");
        assert_eq!(progress(121), "2 of 5 done, about 3 min left");
    }
}
