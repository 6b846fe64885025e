//! The model's state as the runtime observes it.

use super::{Disk, START, SimMember, World};
use crate::prelude::*;
use crate::vocabulary::state::{ClusterState, Data, Health, LogEnd, Member, MemberReport, Origin, Process};

impl World {
    pub(super) fn observe(&mut self) -> ClusterState {
        let leader = self.leader(false);
        let lead = leader.and_then(|l| self.members[l].disk.clone());
        // Those that were removed cannot be found any more.
        let is_gone = |m: &&SimMember| {
            let id = m.disk.as_ref().map(|disk| disk.id);
            m.external
                && lead
                    .as_ref()
                    .is_some_and(|lead| lead.config.iter().all(|l| Some(l.id) != id))
        };
        let sees_external = self.spec.has_external_members(&self.journal);
        let members = self
            .members
            .iter()
            .filter(|m| !is_gone(m) && (sees_external || !m.external));
        let members = members.map(|m| self.member(m, lead.as_ref())).collect();
        let retired = self.retired.iter().map(|(r, _)| r.clone()).collect();
        let fresh_names = (0..12).map(|i| self.name(self.names_used + i)).collect();
        ClusterState {
            limits: Vec::new(),
            comparison: None,
            is_comparing: false,
            credentials: Default::default(),
            members,
            retired,
            fresh_names,
            journal: self.journal.clone(),
            backups: self.backups.clone(),
            stores: self.observe_stores(),
            defrag_tick: None,
            running_settings: None,
            operator: self.operator.clone(),
            problems: Vec::new(),
            eligible_nodes: Some(self.nodes.clone()),
            predecessor: self.predecessor.clone(),
            services: self.services.clone(),
        }
    }

    fn name(&self, number: u64) -> String {
        match u8::try_from(number) {
            Ok(n) if self.single_letter_names && n < 26 => char::from(b'a' + n).to_string(),
            _ => format!("m{number}"),
        }
    }

    fn member(&self, m: &SimMember, lead: Option<&Disk>) -> Member {
        if m.external {
            return self.external_member(m, lead);
        }
        let process = match (m.partitioned, m.running, m.exited) {
            (true, ..) => Process::Unknown { since: m.health.1 },
            _ if m.pending.is_some() => Process::Pending {
                since: m.pending.unwrap_or_default(),
                reason: "Unschedulable: 0/3 nodes are available".into(),
            },
            (false, Some(since), _) => Process::Running { since },
            (false, None, Some((at, restarts))) => Process::Exited {
                at,
                restarts,
                message: "killed".into(),
                restarts_automatically: false,
                was_killed: true,
            },
            (false, None, None) => Process::Absent,
        };
        let data = match (&m.disk, m.wrote) {
            _ if m.partitioned => Data::Unknown,
            _ if m.data_override.is_some() => m.data_override.clone().unwrap_or(Data::Unknown),
            (Some(_), _) => Data::Present,
            (None, true) => Data::Lost,
            (None, false) => Data::Fresh,
        };
        let report = self.report(m, lead);
        let log = m.disk.as_ref().filter(|_| m.inspected).map(|d| LogEnd {
            term: d.config_version + u64::from(m.uncommitted == 0),
            index: d.log_length + m.uncommitted,
            commit: d
                .log_length
                .saturating_sub(u64::from(self.spec.engine == crate::vocabulary::spec::Engine::Etcd)),
            revision: i64::try_from(d.log_length).unwrap_or(0),
        });
        Member {
            name: m.name.clone(),
            peer_url: m.peer_url.clone(),
            volume: m.volume.clone(),
            in_service: matches!(process, Process::Running { .. }),
            is_fenced: m.is_fenced && process != Process::Absent,
            is_suspended: m.is_suspended,
            process,
            node: m.node.clone(),
            data,
            disk_full: m.disk_full,
            health: Health {
                status: m.health.0,
                message: String::new(),
                since: m.health.1,
                at: self.now,
            },
            report,
            log,
            salvage: m.salvage.clone(),
            last_crash: None,
            template: m.template.clone(),
            is_resizable: false,
            has_unstarted_pod: m.pending.is_some(),
            resized: None,
            certificate: None,
            external_url: None,
            peer_problem: None,
            tokens: None,
            v2_keys: None,
            opening_progress: m.opens_until.map(|end| end.min(self.now)),
            access_denied: self
                .rejected
                .filter(|_| m.running.is_some() && m.silent_until > self.now),
        }
    }

    /// What the member reports about itself, if it responds.
    fn report(&self, m: &SimMember, lead: Option<&Disk>) -> Option<MemberReport> {
        let responds = m.running.is_some() && !m.partitioned && m.silent_until <= self.now;
        let d = m.disk.as_ref().filter(|_| responds)?;
        let follows = lead.filter(|l| l.cluster == d.cluster && l.config.iter().any(|listed| listed.id == d.id));
        let stuck = self.members.iter().filter(|m| m.disk_hangs || m.disk_full).count();
        Some(MemberReport {
            at: self.now,
            member_id: d.id,
            cluster_id: d.cluster,
            leader: follows.map(|l| l.id),
            learner: d.config.iter().any(|l| l.id == d.id && l.learner),
            term: d.config_version + 1,
            index: d.log_length,
            applied: d.log_length,
            revision: i64::try_from(d.log_length).unwrap_or(0),
            db_bytes: m.database.size,
            db_in_use_bytes: m.database.used,
            quota_bytes: 8 << 30,
            version: format!("{}.3", m.server_version),
            storage_version: format!("{}.0", m.data_version),
            downgrade: self.downgrade.map(|to| format!("{to}.0")),
            scrubbed: None,
            sickness: m.is_sick.then(|| "its syncs take 300 ms".into()),
            frees_space: m.database.frees_space,
            space: crate::space::SpaceReport {
                live_bytes: m.database.frees_space.then_some(m.database.live),
                cut: m.database.space.cuts.then(|| crate::space::HistoryCut {
                    age: core::time::Duration::ZERO,
                    kept_revisions: 100,
                    kept: Some(core::time::Duration::from_secs(200)),
                    source: Some("/hot".into()),
                }),
                refused: Vec::from_iter(m.database.space.refuses.then(|| "/registry/events/".into())),
            },
            alarms: self.alarms.clone(),
            linearizable: follows.is_some(),
            write_error: (2 * stuck > d.config.len()).then(|| "timed out".into()),
            members: follows.map_or(d.config.clone(), |l| l.config.clone()),
        })
    }

    /// An external member: it shows nothing but its responses.
    fn external_member(&self, m: &SimMember, lead: Option<&Disk>) -> Member {
        let report = self.report(m, lead);
        let responds = report.is_some();
        let mut member = Member::new(&m.name, &m.peer_url, &m.volume.uid, Origin::Joiner, START);
        member.external_url = Some(format!("http://{}:2379", m.name));
        member.volume.member_id = m.disk.as_ref().map(|disk| disk.id).or(m.volume.member_id);
        member.data = if responds { Data::Present } else { Data::Unknown };
        member.process = if responds {
            Process::Running { since: START }
        } else {
            Process::Unknown { since: m.health.1 }
        };
        member.in_service = responds;
        member.health = Health {
            status: m.health.0,
            message: if responds { "" } else { "connection refused" }.into(),
            since: m.health.1,
            // Members are queried before the plan is made.
            at: crate::Timestamp(self.now.0 - 1),
        };
        member.report = report;
        member
    }
}
