//! `recover` without `--approve`: reports what changes, asks when a plan needs approval, and ends when the cluster
//! serves.

use crate::api::convert::RECOVER_ANNOTATION;
use crate::api::schedule::rfc3339;
use crate::api::status::{Activity, ClusterPhase, RecoveryStatus};
use crate::cli::backend::evidence::{Evidence, Read, reports_quorum};
use crate::cli::backend::{Backend, KnownCluster, Operator};
use crate::cli::commands::cause::brief;
use crate::cli::commands::follow::{ChangeOptions, POLL_INTERVAL, reread};
use crate::cli::commands::request::annotate;
use crate::cli::commands::{Format, dry_run, table};
use crate::cli::describe::conditions::stalled_restore;
use crate::cli::describe::{self, outage};
use crate::planner::reason::approval_reason;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{bail, ensure};
use nix::sys::termios::{FlushArg, tcflush};
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

/// The status reports a lost quorum within this time.
const STATUS_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize)]
struct Outcome {
    cluster: String,
    /// The cluster serves.
    done: bool,
    /// The hash of the plan that this command has approved.
    approved: Option<String>,
    /// The cluster has got a new id while the command was running.
    recovered: bool,
}

struct Guide<'a> {
    backend: &'a dyn Backend,
    output: Format,
    /// The cluster as it was last read.
    known: KnownCluster,
    timeout: Duration,
    first_id: Option<String>,
    approved: Option<String>,
    /// The lines of the last report. A line is printed again only after it has been absent.
    reported: Vec<String>,
    /// Since when the status says that the cluster serves, although no member confirms it.
    doubted_since: Option<Instant>,
    /// Reads the next line of the terminal. It outlives a question that has become unnecessary.
    answer: Option<oneshot::Receiver<String>>,
}

pub(super) async fn run(
    backend: &dyn Backend,
    known: KnownCluster,
    change: &ChangeOptions,
    output: Format,
) -> anyhow::Result<()> {
    ensure!(
        !known.is_external(),
        "the members of {} are external: recover it where it runs",
        known.name
    );
    let timeout = Duration::from_secs(change.timeout);
    let mut guide = Guide {
        backend,
        timeout,
        output,
        first_id: known.status.cluster_id.clone(),
        known,
        approved: None,
        reported: Vec::new(),
        doubted_since: None,
        answer: None,
    };
    let mut waiting_since = Instant::now();

    loop {
        let operator = backend.operator().await;
        let evidence = Evidence::gather(backend, &guide.known, &operator).await;
        if let Some(proof) = guide.proof_of_quorum(&evidence, &operator) {
            return guide.print(Some(&proof));
        }
        guide.must_be_meant_to_run()?;
        guide.report(&evidence, &operator);

        let offer = guide.offer();
        if let Some(offer) = &offer {
            guide.show(offer);
        }
        if change.dry_run {
            let action = offer.map_or("follow the cluster".to_owned(), |offer| {
                format!("ask whether to approve the recovery plan {}", offer.hash)
            });
            return dry_run::print(backend, &guide.known, &action, Vec::new(), output).await;
        }
        if let Some(offer) = offer {
            guide.ask(&offer).await?;
            waiting_since = Instant::now();
        }

        if change.no_wait {
            return guide.print(None);
        }
        ensure!(
            waiting_since.elapsed() < timeout,
            "{} is not known to serve after {} s. To follow it again: {}",
            guide.known.name,
            change.timeout,
            backend.command("recover", &guide.known)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
        guide.refresh().await?;
    }
}

impl Guide<'_> {
    async fn refresh(&mut self) -> anyhow::Result<()> {
        self.known = reread(self.backend, &self.known.name, Instant::now() + self.timeout).await?;
        Ok(())
    }

    fn is_available(&self) -> bool {
        reports_quorum(&self.known.status)
    }

    /// What shows that the cluster serves, and how old that is.
    fn proof_of_quorum(&mut self, evidence: &Evidence, operator: &Operator) -> Option<String> {
        match &evidence.read {
            Some(Read::Served { .. }) => Some("a member has just confirmed it".to_owned()),
            // The user may lack the permission to reach the members.
            Some(Read::NoResponse(why)) if evidence.operator_runs => {
                let is_current = self.doubted_since.get_or_insert_with(Instant::now).elapsed() > STATUS_DELAY;
                let age = describe::age(operator.observed_at(&self.known).filter(|_| is_current)?);
                Some(format!(
                    "only the operator confirms it, as of {age} ago, because a read fails here: {why}"
                ))
            }
            _ => {
                self.doubted_since = None;
                None
            }
        }
    }

    fn must_be_meant_to_run(&self) -> anyhow::Result<()> {
        let remedy = match self.known.status.phase() {
            _ if self.is_available() => return Ok(()),
            Some(ClusterPhase::Paused) => "is paused: remove spec.paused",
            Some(ClusterPhase::Hibernating) => "is hibernating: raise spec.replicas",
            Some(ClusterPhase::Deleting) => "is being deleted: restore a backup into a new cluster",
            _ => return Ok(()),
        };
        bail!("{} {remedy}", self.known.name)
    }

    /// The plan that waits for an approval, which this command has not given yet.
    fn offer(&self) -> Option<RecoveryStatus> {
        let offer = self.known.status.recovery.clone()?;
        // With a quorum, it is somebody's rollback.
        (!offer.acting && !self.is_available() && self.approved.as_ref() != Some(&offer.hash)).then_some(offer)
    }

    /// Prints what is new.
    fn report(&mut self, evidence: &Evidence, operator: &Operator) {
        let status = &self.known.status;
        let mut lines = Vec::new();
        if !evidence.operator_runs {
            lines.push(operator.describe(SystemEnvironment.timestamp()));
            let observed = operator.observed_at(&self.known);
            lines.extend(observed.map(|time| format!("the status is as of {}", rfc3339(time))));
        }
        lines.extend(evidence.doubt().map(|doubt| doubt.reason));
        if outage::is_waiting(status) {
            lines.push("quorum is lost, so writes fail".to_owned());
            lines.extend(outage::missing_members(status).map(|member| {
                let why = brief(member.message.as_deref().unwrap_or("unknown reason"), self.output);
                format!("{} is missing: {why}", outage::name_and_node(member))
            }));
            lines.push(outage::HOW_TO_BRING_BACK.to_owned());
        }
        if let Some(plan) = status.recovery.as_ref().filter(|plan| plan.acting) {
            lines.push(format!("recovering: {}", plan.action()));
            lines.push(format!("may lose: {}", plan.loss_bound));
        }
        lines.extend(self.activity());
        let spec = self.backend.spec(&self.known).ok().flatten();
        lines.extend(outage::deadline(status, spec.as_ref(), SystemEnvironment.timestamp()));

        for line in lines.iter().filter(|line| !self.reported.contains(line)) {
            eprintln!("{}: {line}", self.known.name);
        }
        self.reported = lines;
    }

    /// What the operator does or waits for, unless that is an approval.
    fn activity(&self) -> Option<String> {
        let status = &self.known.status;
        if self.is_available() {
            return Some("waiting for a member to confirm the quorum, or for a new status".to_owned());
        }
        if let Some(stall) = stalled_restore(status) {
            return Some(format!("stalled: {}", stall.message));
        }
        if status.recovery.as_ref().is_some_and(|plan| !plan.acting) {
            return None;
        }
        match status.plan.as_ref()?.activity() {
            Activity::Blocked(why) => Some(format!("blocked: {why}")),
            Activity::Waiting(why) => Some(format!("waiting: {why}")),
            Activity::Step(step) => Some(step.to_owned()),
            Activity::Settled => None,
        }
    }

    fn show(&self, offer: &RecoveryStatus) {
        let status = &self.known.status;
        eprintln!("\nrecovery plan {}: {}", offer.hash, offer.plan);
        eprintln!("may lose: {}", offer.loss_bound);
        // The reason may be a precaution that the user must take first.
        if let Some(message) = status.plan.as_ref().and_then(|plan| plan.blocked_by.as_deref()) {
            eprintln!("it needs approval because {}", approval_reason(message));
        }

        let missing = Vec::from_iter(outage::missing_members(status).map(outage::name_and_node));
        if !missing.is_empty() {
            eprintln!(
                "these members must not be running anywhere, or clients can reach two clusters with different data: {}",
                missing.join(", ")
            );
        }
    }

    /// Approves the plan if the user confirms it. Returns without an approval if the plan is no longer offered.
    async fn ask(&mut self, offer: &RecoveryStatus) -> anyhow::Result<()> {
        ensure!(
            std::io::stdin().is_terminal(),
            "nothing was approved, because there is no terminal to ask. To approve this plan: {} --approve {}",
            self.backend.command("recover", &self.known),
            offer.hash
        );

        // What was typed before the plan was shown is no answer.
        tcflush(std::io::stdin(), FlushArg::TCIFLUSH)?;
        let mut earlier = self.answer.take();
        earlier.take_if(|answer| answer.try_recv() != Err(TryRecvError::Empty));
        eprint!("type the name of the cluster to approve this plan, or wait for the members to return: ");

        let mut answer = earlier.unwrap_or_else(read_line);
        let mut is_void = false;
        let line = loop {
            let line = tokio::time::timeout(POLL_INTERVAL, &mut answer).await.ok();
            self.refresh().await?;
            let is_recovering = self.known.status.recovery.as_ref().is_some_and(|plan| plan.acting);
            if self.is_available() || is_recovering {
                eprintln!("\n{}: no approval is needed any more", self.known.name);
                self.answer = Some(answer);
                return Ok(());
            }

            // The user may have looked away, so an answer to this question must not approve another plan.
            if !is_void && self.offer().is_none_or(|now| now.hash != offer.hash) {
                eprintln!("\nthe plan has changed, so this question approves nothing. Press Enter to continue");
                is_void = true;
            }
            if let Some(line) = line {
                break line.unwrap_or_default();
            }
        };
        if is_void {
            return Ok(());
        }

        ensure!(line.trim() == self.known.name, "not confirmed: nothing was changed");
        annotate(self.backend, &self.known, RECOVER_ANNOTATION, &offer.hash).await?;
        eprintln!(
            "{}: the recovery continues if you interrupt this command",
            self.known.name
        );
        self.approved = Some(offer.hash.clone());
        Ok(())
    }

    fn is_recovered(&self) -> bool {
        self.known.status.cluster_id != self.first_id
    }

    /// `proof` shows that the cluster serves.
    fn print(&self, proof: Option<&str>) -> anyhow::Result<()> {
        let outcome = Outcome {
            cluster: self.known.name.clone(),
            done: proof.is_some(),
            approved: self.approved.clone(),
            recovered: self.is_recovered(),
        };
        let (name, command) = (&outcome.cluster, |name| self.backend.command(name, &self.known));
        table::print(&outcome, self.output, |_| match (proof, outcome.recovered) {
            (None, _) => format!("{name} may not serve yet; to follow it: {}\n", command("recover")),
            (Some(proof), false) => format!("{name} has a quorum, and needs no recovery: {proof}\n"),
            (Some(proof), true) => format!(
                "{name} is recovered, and serves: {proof}. Check your data. Its revision was raised, so watchers list \
                 again. The operator adds new members, and retains the old volumes: {}\n",
                command("status")
            ),
        })
    }
}

/// Reads on a thread that nobody joins, so that the command can end while the question is open.
fn read_line() -> oneshot::Receiver<String> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line).is_ok() {
            let _ = sender.send(line);
        }
    });
    receiver
}
