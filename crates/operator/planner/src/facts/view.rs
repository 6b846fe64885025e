//! A view of the observed state that all deciders share: the current member list, voters, leader and health.
//!
//! Invariants:
//! - `quorate` is true only if a member with the recorded cluster id returned a linearizable member list in this
//!   observation.
//! - `list` is that list. Without quorum it is the last confirmed one, and no membership change may rely on it.

mod outage;
mod verdict;

use crate::backups::backup::{self, Lineage, Run};
use crate::backups::resolver::{Identity, Link};
use crate::prelude::*;
use crate::vocabulary::journal::{BootstrapDecision, Journal, KnownMember, LastLeader, LearnerProgress};
use crate::vocabulary::replacement::Replacements;
use crate::vocabulary::spec::{Bootstrap, ClusterSpec, Goal, Migration, Mode};
use crate::vocabulary::state::{
    Alarm, ClusterState, Data, ListedMember, Member, MemberReport, NodeState, Origin, Process,
};
use crate::vocabulary::update::Decision;
use crate::vocabulary::values::{ConditionStatus, ConditionType};
use crate::vocabulary::verification::Verification;
use crate::{ClusterId, MemberId, MemberRef, Next, Step, Timestamp};

/// The journal keeps this many restores. The stores have the earlier ones.
const LINKS_MAX: usize = 16;

pub(crate) struct ClusterView<'a> {
    pub spec: &'a ClusterSpec,
    pub state: &'a ClusterState,
    pub now: Timestamp,
    /// A quorum confirmed `list` in this observation.
    pub quorate: bool,
    /// The member list that counts.
    pub list: Vec<ListedMember>,
    /// `None` without quorum.
    pub leader: Option<MemberId>,
    /// The report that contains `list`.
    pub confirmed: Option<&'a MemberReport>,
    /// Includes the comparison that has just finished.
    pub verification: Verification,
    pub update: Decision,
    pub replacements: Replacements,
}

impl<'a> ClusterView<'a> {
    /// A view in which no update is under way. The update itself is decided from such a view.
    pub fn new(spec: &'a ClusterSpec, state: &'a ClusterState, now: Timestamp) -> ClusterView<'a> {
        ClusterView::with_update(spec, state, now, Decision::default())
    }

    /// The view of the deciders.
    pub fn with_update(
        spec: &'a ClusterSpec,
        state: &'a ClusterState,
        now: Timestamp,
        update: Decision,
    ) -> ClusterView<'a> {
        let latched = state.journal.cluster_id;
        // The owner of an external cluster may restore it from a backup, which gives it a new id.
        let may_change = state.journal.recovery.is_some() || spec.is_external();
        let confirmed = state
            .reports()
            .filter(|a| a.linearizable && (may_change || latched.is_none_or(|id| id == a.cluster_id)))
            .max_by_key(|a| (a.term, a.index));
        let (list, leader) = match confirmed {
            Some(report) => (report.members.clone(), report.leader),
            None => (last_known_members(state), None),
        };
        let mut view = ClusterView {
            spec,
            state,
            now,
            quorate: confirmed.is_some(),
            list,
            leader,
            confirmed,
            verification: Verification::default(),
            update,
            replacements: state.journal.replacements.clone(),
        };
        view.verification = verdict::updated(&view);
        view
    }

    /// The same observation with another spec.
    pub fn with_spec(self, spec: &'a ClusterSpec) -> ClusterView<'a> {
        ClusterView { spec, ..self }
    }

    /// Whether the operator may take a backup with the settings of a policy, although its schedule calls for none. A
    /// restored cluster may be a drill, so it must not write to a read-only store.
    pub fn may_back_up_with(&self, policy: &backup::Policy) -> bool {
        let is_restored = matches!(self.spec.bootstrap, Bootstrap::Restore(_)) || !self.state.journal.links.is_empty();
        let mut stores = self.state.stores.known.iter();
        !is_restored || !stores.any(|store| store.is_read_only && store.policies.contains(&policy.name))
    }

    /// The recorded cluster id. Before it is recorded, or if the journal was lost, the id on the volumes if they agree.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.state.journal.cluster_id.or_else(|| {
            let mut ids = self.state.members.iter().filter_map(|m| m.volume.cluster_id);
            let first = ids.next()?;
            ids.all(|id| id == first).then_some(first)
        })
    }

    pub fn lineage(&self) -> Lineage {
        Lineage {
            cluster_id: self.cluster_id(),
            since: self.spec.created,
        }
    }

    /// `None` until the cluster has an id.
    pub fn identity(&self, journal: &Journal) -> Option<Identity> {
        Some(Identity {
            cluster_id: journal.cluster_id.or(self.cluster_id())?,
            uid: self.spec.created.map(|_| self.spec.uid.clone()),
            links: journal.links.clone(),
        })
    }

    /// Records the restore or recovery that has given the cluster this id.
    fn note_provenance(&self, journal: &mut Journal, cluster_id: ClusterId) {
        journal.provenance = self.state.provenance(cluster_id);
        let Some(provenance) = &mut journal.provenance else {
            return;
        };
        // The first recovery from a member starts a lineage, which is named as its backups name it.
        if let (None, Some(parent)) = (&provenance.lineage, &provenance.cluster_id) {
            provenance.lineage = Some(self.spec.created.map_or(parent, |_| &self.spec.uid).clone());
        }
        if let Some(parent) = provenance.parent()
            && journal.current_link().is_none()
        {
            let excess = (journal.links.len() + 1).saturating_sub(LINKS_MAX);
            journal.links.drain(..excess);
            journal.links.push(Link {
                cluster_id,
                parent,
                at: Some(self.now),
            });
            journal.recorded_in.clear();
        }
    }

    /// The newest verified backup of this cluster. Those of an earlier cluster with its name do not count.
    pub fn newest_backup(&self) -> Option<&'a Run> {
        backup::newest_verified(&self.state.backups, self.lineage())
    }

    /// Whether the cluster has served since it was created or woken, before this observation.
    pub(crate) fn has_served(&self) -> bool {
        let mut recorded = self.state.journal.conditions.iter();
        match recorded.find(|known| known.kind == ConditionType::Started) {
            Some(known) => known.status == ConditionStatus::True.to_string(),
            // The journal is new, lost, or from an earlier release.
            None => self.cluster_id().is_some(),
        }
    }

    /// The members that deny access, if that may be why no quorum is confirmed. A cluster that is to stop needs no
    /// access.
    pub fn denying_members(&self) -> impl Iterator<Item = &'a Member> {
        let matters = !self.quorate && self.spec.replicas > 0;
        let was_removed = |m: &Member| m.id().is_some() && !self.list.is_empty() && self.listed_for(m).is_none();
        let is_recovering = self.state.journal.recovery.is_some();
        let members = self.state.members.iter();
        members.filter(move |m| matters && m.access_denied.is_some() && (is_recovering || !was_removed(m)))
    }

    pub fn voters(&self) -> impl Iterator<Item = &ListedMember> {
        self.list.iter().filter(|l| !l.learner)
    }

    /// The observed members that vote. A listed voter without a pod or a volume is left out.
    pub fn voter_members(&self) -> impl Iterator<Item = &'a Member> {
        self.voters().filter_map(|listed| self.member_for(listed))
    }

    pub fn members(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        self.state.members.iter()
    }

    pub fn members_with_reports(&self) -> impl Iterator<Item = (&'a Member, &'a MemberReport)> + use<'a> {
        self.members()
            .filter_map(|member| Some((member, member.report.as_ref()?)))
    }

    pub fn reports(&self) -> impl Iterator<Item = &'a MemberReport> + use<'a> {
        self.state.reports()
    }

    /// The highest revision that a member reports; 0 if none responds.
    pub fn revision(&self) -> i64 {
        self.reports().map(|report| report.revision).max().unwrap_or(0)
    }

    /// The members that the operator runs.
    pub fn own_members(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        self.members().filter(|member| member.external_url.is_none())
    }

    pub fn own_voters(&self) -> impl Iterator<Item = &'a Member> {
        self.own_members().filter(|member| self.is_voter(member))
    }

    pub fn learner_members(&self) -> impl Iterator<Item = &'a Member> {
        self.learners().filter_map(|listed| self.member_for(listed))
    }

    pub fn learners(&self) -> impl Iterator<Item = &ListedMember> {
        self.list.iter().filter(|l| l.learner)
    }

    /// Whether a listed member is external. During a migration, one that was never found counts as such: it is not
    /// ours to replace.
    pub fn is_external(&self, listed: &ListedMember) -> bool {
        let known = || self.state.journal.members.iter().find(|known| known.id == listed.id);
        match (self.member_for(listed), self.migration()) {
            (Some(member), _) => member.external_url.is_some(),
            (None, Some(_)) => known().is_none_or(|known| known.external),
            (None, None) => false,
        }
    }

    /// The migration, until it is finished.
    pub(crate) fn migration(&self) -> Option<&'a Migration> {
        static HANDED_OVER: Migration = Migration::new(Goal::Leave, None);
        let migration = match &self.spec.mode {
            Mode::Migrating(migration) => migration,
            Mode::Managed => &HANDED_OVER,
            Mode::External(_) => return None,
        };
        self.spec.has_external_members(&self.state.journal).then_some(migration)
    }

    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    pub fn healthy_voters(&self) -> usize {
        self.voters()
            .filter(|l| self.member_for(l).is_some_and(Member::healthy))
            .count()
    }

    /// The member for an entry of the member list: by id, or by peer URL until it first starts.
    pub fn member_for(&self, listed: &ListedMember) -> Option<&'a Member> {
        let members = &self.state.members;
        members.iter().find(|m| m.id() == Some(listed.id)).or_else(|| {
            members
                .iter()
                .find(|m| m.id().is_none() && listed.peer_urls.contains(&m.peer_url))
        })
    }

    /// The member list entry of a member.
    pub fn listed_for(&self, member: &Member) -> Option<&ListedMember> {
        match member.id() {
            Some(id) => self.list.iter().find(|l| l.id == id),
            None => self.list.iter().find(|l| l.peer_urls.contains(&member.peer_url)),
        }
    }

    pub fn is_learner(&self, member: &Member) -> bool {
        self.listed_for(member).is_some_and(|listed| listed.learner)
    }

    pub fn is_voter(&self, member: &Member) -> bool {
        self.listed_for(member).is_some_and(|listed| !listed.learner)
    }

    pub fn leads(&self, member: &Member) -> bool {
        self.leader.is_some() && member.id() == self.leader
    }

    pub fn member(&self, name: &str) -> Option<&'a Member> {
        self.state.members.iter().find(|m| m.name == name)
    }

    /// The name of a member, or its id if the name is unknown.
    pub fn name_of(&self, id: MemberId) -> String {
        let listed = self.list.iter().find(|l| l.id == id);
        let here = listed.and_then(|l| self.member_for(l)).map(|m| m.name.clone());
        here.or_else(|| listed.map(|l| l.name.clone()).filter(|n| !n.is_empty()))
            .or_else(|| Some(self.members().find(|m| m.id() == Some(id))?.name.clone()))
            .unwrap_or_else(|| id.to_string())
    }

    pub fn member_ref(&self, member: &Member) -> MemberRef {
        let id = self.listed_for(member).map(|l| l.id).or(member.id());
        MemberRef {
            name: member.name.clone(),
            volume: member.volume.uid.clone(),
            id,
        }
    }

    pub fn step_to_stop(&self, member: &Member) -> Step {
        let member = self.member_ref(member);
        Step::StopMember { member }
    }

    /// All alarms, without duplicates.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        let mut all: Vec<Alarm> = self
            .reports()
            .filter(|a| a.linearizable)
            .flat_map(|a| a.alarms.iter().copied())
            .collect();
        all.sort();
        all.dedup();
        all.into_iter()
    }

    /// Entries that the member is behind the leader's commit index.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        let head = self.reports().map(|a| a.index).max()?;
        member.report.as_ref().map(|a| head.saturating_sub(a.applied))
    }

    /// The journal updated with this observation.
    pub fn updated_journal(&self) -> Journal {
        let mut journal = self.state.journal.clone();
        journal.verification = self.verification.clone();
        journal.updates = self.update.updates.clone();
        journal.replacements = self.replacements.clone();
        // A local cluster can run again on the data and the journal that its deletion has retained.
        journal.fence.take_if(|_| self.spec.deleting.is_none());

        let revision = self.revision();
        journal.revision_high_water = journal.revision_high_water.max(revision);
        // Without quorum, a member does not know what others acknowledge.
        if self.quorate && revision > 0 {
            journal.revision_seen = Some(self.now);
        }

        if journal.bootstrap.is_none() {
            journal.bootstrap = self.bootstrap_from_volumes();
        }

        outage::update(self, &mut journal);
        if !self.quorate {
            // A member may know a later change than the last confirmed list, and may stop before it is recorded.
            // An empty list stays empty, or a recovery would assume that a quorum has confirmed it.
            if !journal.members.is_empty() {
                journal.members = self.known_members();
            }
            return journal;
        }

        if let Some(report) = self.confirmed {
            journal.cluster_id = Some(report.cluster_id);
            // The restore plan was needed only to create the first member.
            if let Some(bootstrap) = &mut journal.bootstrap {
                bootstrap.restore = None;
            }
            self.note_provenance(&mut journal, report.cluster_id);
        }

        let before = core::mem::replace(&mut journal.members, self.known_members());
        // A recovery compares a survivor's log with the leader's last report. If the leader has not reported, the
        // previous `last_leader` is therefore kept, unless the voters have changed.
        let voters_before = before.iter().filter(|known| !known.learner).map(|known| known.id);
        let has_same_voters = voters_before.eq(self.voters().map(|listed| listed.id));
        let report = self.reports().find(|report| Some(report.member_id) == self.leader);
        if let Some(leader) = self.leader
            && (report.is_some() || !has_same_voters)
        {
            let gone = self
                .voters()
                .filter(|l| self.proof_of_loss(l).is_some())
                .map(|l| l.id)
                .collect();
            journal.last_leader = Some(LastLeader {
                leader,
                at: report.map_or(self.now, |report| report.at),
                gone,
            });
        }

        self.note_learner_progress(&mut journal);
        let members = &self.state.members;
        journal
            .defragmented
            .retain(|d| members.iter().any(|m| m.name == d.member));
        journal
    }

    /// Records progress only when the lag has halved, to limit writes.
    fn note_learner_progress(&self, journal: &mut Journal) {
        let learners: Vec<(String, Option<u64>)> = self
            .learners()
            .map(|l| (self.name_of(l.id), self.member_for(l).and_then(|m| self.lag(m))))
            .collect();
        let is_learner = |known: &LearnerProgress| learners.iter().any(|(name, _)| *name == known.member);
        journal.learner_progress.retain(is_learner);
        for (member, lag) in learners {
            let Some(lag) = lag else { continue };
            let at = self.now;
            match journal.learner_progress.iter_mut().find(|known| known.member == member) {
                None => journal.learner_progress.push(LearnerProgress { member, lag, at }),
                Some(known) if known.lag > 0 && lag <= known.lag / 2 => {
                    *known = LearnerProgress { member, lag, at };
                    journal.note_progress(at);
                }
                Some(_) => {}
            }
        }
    }

    /// The member list with the last report of each member.
    pub fn known_members(&self) -> Vec<KnownMember> {
        self.list
            .iter()
            .map(|listed| self.known(listed, &self.state.journal.members))
            .collect()
    }

    /// Builds the journal's entry for a listed member. Without a report, it keeps its log position from `before`.
    fn known(&self, listed: &ListedMember, before: &[KnownMember]) -> KnownMember {
        let name = self.name_of(listed.id);
        let member = self.member_for(listed);
        let report = member.and_then(|m| m.report.as_ref());
        let known = before.iter().find(|k| k.id == listed.id);
        let external = self.is_external(listed);
        let observed_url = member
            .and_then(|m| m.external_url.clone())
            .filter(|url| !url.is_empty());
        let client_url = observed_url.or_else(|| Some(known?.client_url.clone()));

        let (term, index, revision, seen) = match (report, known) {
            (Some(report), _) => (report.term, report.index, report.revision, Some(report.at)),
            (None, Some(known)) => (known.term, known.index, known.revision, known.seen),
            (None, None) => (0, 0, 0, None),
        };
        KnownMember {
            id: listed.id,
            name,
            learner: listed.learner,
            external,
            client_url: client_url.filter(|_| external).unwrap_or_default(),
            term,
            index,
            revision,
            seen,
        }
    }

    /// Rebuilds a lost bootstrap decision from the volumes of the initial members.
    fn bootstrap_from_volumes(&self) -> Option<BootstrapDecision> {
        self.state.members.iter().find_map(|m| match &m.volume.origin {
            Origin::Initial { cluster, token } => Some(BootstrapDecision {
                restore: None,
                members: cluster.clone(),
                token: token.clone(),
                at: m.volume.created,
            }),
            Origin::Restored { token } => Some(BootstrapDecision {
                restore: None,
                members: vec![m.name.clone()],
                token: token.clone(),
                at: m.volume.created,
            }),
            Origin::Joiner => None,
        })
    }

    /// Returns proof that a listed member has stopped and has no data to start from, or `None` if it may return. A
    /// [stranded](Member::is_stranded) member counts as lost, because replacing it in a working cluster discards nothing.
    pub fn proof_of_loss(&self, listed: &ListedMember) -> Option<String> {
        let Some(member) = self.member_for(listed) else {
            let name = self.name_of(listed.id);
            // A volume that was retired manually is out of use. Without a volume there is no proof: the member may run
            // elsewhere.
            return self
                .state
                .retired
                .iter()
                .any(|r| r.member_id == Some(listed.id))
                .then(|| format!("{name}: its volume is retired"));
        };

        let name = &member.name;
        match (&member.data, member.node.state) {
            // A running process may still serve from unlinked files.
            (Data::Lost, _) if !matches!(member.process, Process::Running { .. } | Process::Unknown { .. }) => {
                return Some(format!("{name}: its data directory is lost"));
            }
            (_, NodeState::Deleted) if member.volume.is_bound_to_node() || member.volume.deleted => {
                return Some(format!("{name}: its node was deleted with the volume bound to it"));
            }
            (_, NodeState::OutOfService) if member.volume.is_bound_to_node() => {
                return Some(format!(
                    "{name}: its node is out of service with the volume bound to it"
                ));
            }
            _ => {}
        }

        let no_process = !member.may_run() && !matches!(member.process, Process::Unknown { .. });
        (member.volume.deleted && no_process)
            .then(|| format!("{name}: its volume is deleted and no process is running"))
    }
}

/// The last confirmed member list, or a later one that a member reports: applied changes are committed, so a reported
/// list can be old but never wrong. If no list was ever confirmed, it is rebuilt from the volumes.
fn last_known_members(state: &ClusterState) -> Vec<ListedMember> {
    let confirmed_index = state.journal.members.iter().map(|k| k.index).max();
    let latest = state.reports().max_by_key(|a| (a.applied, a.term));
    if let Some(report) =
        latest.filter(|a| confirmed_index.is_none_or(|index| a.applied > index) && !a.members.is_empty())
    {
        return report.members.clone();
    }

    if confirmed_index.is_some() {
        let url = |name: &str| Some(state.members.iter().find(|m| m.name == name)?.peer_url.clone());
        let entry = |k: &KnownMember| ListedMember {
            id: k.id,
            name: k.name.clone(),
            peer_urls: url(&k.name).into_iter().collect(),
            learner: k.learner,
        };
        return state.journal.members.iter().map(entry).collect();
    }

    let entry = |m: &Member| {
        Some(ListedMember {
            id: m.volume.member_id?,
            name: m.name.clone(),
            peer_urls: vec![m.peer_url.clone()],
            learner: false,
        })
    };
    state.members.iter().filter_map(entry).collect()
}

impl Next {
    /// Whether it is a step that is not delayed after a failure.
    pub(crate) fn is_due(&self, view: &ClusterView<'_>) -> bool {
        matches!(self, Next::Take { step, .. } if view.state.journal.failure_backoff(step, view.now).is_none())
    }
}
