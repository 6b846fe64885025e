//! Decides which server the members run. Another engine, image or version is used at once if it can read the data of
//! all members, and [`super::rollout`] then restarts them one at a time. For an earlier minor version, etcd's downgrade
//! protocol has to convert the data first.
//!
//! Invariants:
//! - Members run at most two successive minor versions at a time.
//! - No member starts with a version that cannot read its data: until the data is converted, members keep the previous
//!   program, also after a crash.
//! - Members that adopt an older cluster join with its minor version, and are upgraded only after its members are gone.
//! - If a policy takes verified backups, the data is converted only after one that is newer than the request.

use core::time::Duration;

use crate::backups::backup::{self, Policy, Request};
use crate::facts::versions::{can_join, data_version, next, running_downgrade};
use crate::members::migration;
use crate::prelude::*;
use crate::vocabulary::journal::{Downgrade, Journal};
use crate::vocabulary::resources;
use crate::vocabulary::spec::{ClusterSpec, Engine, MinorVersion, Mode, Program};
use crate::vocabulary::state::{Member, MemberReport};
use crate::{ClusterView, Next, Reason, Step};

/// The oldest version that etcd can be downgraded to.
const OLDEST_TARGET: MinorVersion = MinorVersion { major: 3, minor: 5 };

/// The first version that reports the version of its data.
const REPORTS_STORAGE: MinorVersion = MinorVersion { major: 3, minor: 6 };

/// The server that members run now.
pub(crate) struct SelectedProgram {
    pub program: Program,
    /// What keeps them from running that of the spec.
    pending: Option<Pending>,
    data_version: Option<MinorVersion>,
    /// `program` is a stage between the version of an adopted cluster and that of the spec.
    is_intermediate: bool,
}

enum Pending {
    /// The previous change has not reached all members yet.
    Unfinished,
    /// The data has to be converted first.
    Downgrade(MinorVersion),
    TooFar {
        from: MinorVersion,
        to: MinorVersion,
    },
}

/// Selects the program of the spec, or the current one as long as a member could not run the other.
pub(crate) fn select(view: &ClusterView<'_>) -> SelectedProgram {
    let data_version = data_version(view);
    let intermediate = data_version.and_then(|data| intermediate(view, data));
    let desired = intermediate.cloned().unwrap_or_else(|| view.spec.program());
    let journal = &view.state.journal;
    let (pending, program) = match (&journal.program, data_version) {
        (Some(current), Some(data)) => match obstacle(view, current, &desired, data) {
            None => (None, desired),
            pending => (pending, current.clone()),
        },
        _ => (None, desired),
    };
    SelectedProgram {
        program,
        pending,
        data_version,
        is_intermediate: intermediate.is_some(),
    }
}

/// The version in `bootstrap.adopt.via` that members run while the spec's is too far from that of the data.
fn intermediate<'a>(view: &'a ClusterView<'_>, data: MinorVersion) -> Option<&'a Program> {
    let Mode::Migrating(migration) = &view.spec.mode else {
        return None;
    };
    let target = view.spec.program();
    let stage = |minor: MinorVersion| {
        let mut stages = migration.via.iter();
        stages.find(|stage| stage.minor_version() == minor && minor < target.minor_version())
    };
    if migration::adoption(view).is_some() {
        return if can_join(&target, data) { None } else { stage(data) };
    }
    // etcd converts the data a few seconds after the last member was upgraded.
    let is_converted = |report: &MemberReport| MinorVersion::parse(&report.storage_version) >= Some(data);
    let is_unfinished = data >= REPORTS_STORAGE && !(view.quorate && view.reports().all(is_converted));
    let current = stage(data).filter(|stage| is_unfinished && view.state.journal.program.as_ref() == Some(stage));
    current.or_else(|| stage(next(data)?))
}

fn obstacle(view: &ClusterView<'_>, current: &Program, desired: &Program, data: MinorVersion) -> Option<Pending> {
    // Images of this project's server have no version in the spec: its releases read each other's data.
    if current == desired || (current.engine, desired.engine) == (Engine::Quorate, Engine::Quorate) {
        return None;
    }
    let (from, to) = (current.minor_version(), desired.minor_version());
    if to == data || Some(to) == next(data) {
        return None;
    }
    let servers = || view.reports().filter_map(|report| MinorVersion::parse(&report.version));
    let is_mixed = servers().min() != servers().max();
    let raises = data < from && from < to;
    let lowers = to < data && (is_mixed || running_downgrade(view) == Some(data));
    if raises || lowers {
        return Some(Pending::Unfinished);
    }
    Some(if next(to) == Some(data) && to >= OLDEST_TARGET {
        Pending::Downgrade(to)
    } else {
        Pending::TooFar { from: data, to }
    })
}

impl SelectedProgram {
    /// Whether members may be restarted with other settings. Those for another version could keep them from starting.
    pub fn allows_rollout(&self) -> bool {
        matches!(self.pending, None | Some(Pending::Unfinished))
    }

    /// Records what members run, and a requested downgrade.
    pub fn note(&self, view: &ClusterView<'_>, journal: &mut Journal) {
        journal.data_version = self.data_version;
        let running = view.spec.program();
        if journal.program.as_ref() != Some(&running) {
            journal.previous_program = journal.program.replace(running);
        }
        let template = resources::template(view.spec);
        let is_current = |member: &Member| member.template.as_ref().is_none_or(|used| *used == template);
        if journal.previous_program.is_some() && view.quorate && view.members().all(is_current) {
            journal.previous_program = None;
        }
        if let Some(to) = self.downgrade() {
            let known = journal.downgrade.take().filter(|known| known.to == to);
            journal.downgrade = known.or(Some(Downgrade { to, since: view.now }));
        } else if view.quorate && running_downgrade(view).is_none() {
            // etcd ends it once all members run the earlier version.
            journal.downgrade = None;
        }
    }

    /// The downgrade that the spec no longer needs. One that others started is left alone.
    fn finished_downgrade(&self, view: &ClusterView<'_>, journal: &Journal) -> Option<MinorVersion> {
        let ours = journal.downgrade.as_ref().map(|ours| ours.to);
        let is_finished = view.quorate && running_downgrade(view) == ours && self.downgrade().is_none();
        if is_finished { ours } else { None }
    }

    /// Ends a downgrade that keeps a new member from starting (etcd server/etcdserver/cluster_util.go,
    /// allowedVersionRange). etcd would not end it either, because it waits for the version of that member. With one
    /// member of the earlier version, the data stays converted.
    pub fn admit_new_member(&self, view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
        let to = self.finished_downgrade(view, journal)?;
        let joining = view.list.iter().find(|listed| listed.name.is_empty())?;
        let is_earlier = |report: &MemberReport| MinorVersion::parse(&report.version) == Some(to);
        view.reports().any(is_earlier).then(|| Next::Take {
            step: Step::CancelDowngrade { to },
            reason: Reason::JoinsDuringDowngrade {
                member: view.name_of(joining.id),
            },
        })
    }

    /// The step that lets etcd convert the data, or that ends a downgrade which the spec no longer asks for.
    pub fn prepare(&self, view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
        if !view.quorate {
            return None;
        }
        let running = running_downgrade(view);
        if let Some(to) = self.finished_downgrade(view, journal)
            && self.program.minor_version() > to
        {
            let step = Step::CancelDowngrade { to };
            let reason = Reason::DowngradeUnwanted { to };
            return Some(Next::take(step, reason));
        }
        let to = self.downgrade()?;
        let is_complete = view.learners().next().is_none() && unhealthy(view).is_none();
        let is_ready = running.is_none() && missing_backup(view, journal).is_none() && is_complete;
        is_ready.then_some(Next::Take {
            step: Step::EnableDowngrade { to },
            reason: Reason::Downgrade { to },
        })
    }

    /// What the change of the program waits for.
    pub fn wait(&self, view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
        if !view.quorate || view.update.hold.is_some() {
            return None;
        }
        let is_upgrading = self.is_intermediate && migration::adoption(view).is_none();
        let pending = self.pending.as_ref().or(is_upgrading.then_some(&Pending::Unfinished))?;
        let reason = match pending {
            Pending::TooFar { from, to } => {
                let reason = Reason::VersionTooFar { from: *from, to: *to };
                return Some(Next::blocked(reason));
            }
            Pending::Unfinished => Reason::ChangeUnfinished {
                program: self.program.to_string(),
            },
            Pending::Downgrade(to) => match (missing_backup(view, journal), unhealthy(view)) {
                (Some(policy), _) => Reason::DowngradeBackup {
                    to: *to,
                    policy: policy.name.clone(),
                },
                (None, Some(reason)) => reason,
                (None, None) => Reason::Downgrade { to: *to },
            },
        };
        Some(Next::wait(reason, Duration::from_secs(1)))
    }

    fn downgrade(&self) -> Option<MinorVersion> {
        match self.pending {
            Some(Pending::Downgrade(to)) => Some(to),
            _ => None,
        }
    }

    /// The backup to take before a downgrade.
    pub fn backup(&self, view: &ClusterView<'_>, journal: &Journal) -> Option<Request> {
        if self.downgrade().is_none() || view.spec.paused || view.spec.deleting.is_some() {
            return None;
        }
        let policy = missing_backup(view, journal)?;
        backup::one_since(
            &policy.into(),
            &view.state.backups,
            journal.downgrade.as_ref()?.since,
            view.now,
        )
    }
}

/// The policy that has to take a verified backup before the downgrade.
fn missing_backup<'a>(view: &ClusterView<'a>, journal: &Journal) -> Option<&'a Policy> {
    let since = journal.downgrade.as_ref()?.since;
    let is_new = |run: &backup::Run| run.verified && run.phase == backup::Phase::Completed && run.scheduled >= since;
    if view.state.backups.iter().any(is_new) {
        return None;
    }
    let mut policies = view.spec.backups.iter();
    policies.find(|policy| policy.verifies && !policy.suspended)
}

/// etcd converts the data only while it knows the versions of all members.
fn unhealthy(view: &ClusterView<'_>) -> Option<Reason> {
    view.list.iter().find_map(|listed| {
        let member = view.member_for(listed);
        let detail = match member {
            Some(member) if member.healthy() => return None,
            Some(member) => member.health.message.clone(),
            None => "no volume".into(),
        };
        let member = view.name_of(listed.id);
        Some(Reason::OtherUnhealthy { member, detail })
    })
}

/// How the current program differs from the one before; `None` if no member has to change it.
pub(crate) fn change(spec: &ClusterSpec, journal: &Journal) -> Option<String> {
    let (before, now) = (journal.previous_program.as_ref()?, spec.program());
    let (from, to) = (before.to_string(), now.to_string());
    match (&before.image, &now.image) {
        _ if from != to => Some(format!("{from} to {to}")),
        (Some(from), Some(to)) if from != to => Some(format!("{from} to {to}")),
        _ => None,
    }
}
