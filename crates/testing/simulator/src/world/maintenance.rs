//! The administrator of a simulated cluster, who replaces lost members, promotes learners that have caught up, changes
//! members on request and frees space. At most one membership change is in progress.

use prost::Message as _;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, InternalRaftRequest, RequestHeader};
use proto::raftpb::{ConfChange, ConfChangeType};
use replica::state_machine::Uptime;
use replica::state_machine::membership::{ChangeContext, Member as ClusterMember};
use replica::{Input, Proposal, Start};

use super::{Event, MS, SECOND, Time, World};

/// Timeout of a membership change.
const CHANGE_TIMEOUT: Time = 6 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Maintenance {
    names_used: u64,
    change: Option<PendingChange>,
    /// Healthy members that should be removed or changed.
    pub requested_changes: Vec<u64>,
}

#[derive(Debug)]
struct PendingChange {
    id: u64,
    proposed_at: u64,
    since: Time,
}

impl Maintenance {
    pub fn new_name(&mut self) -> String {
        self.names_used += 1;
        format!("m{}", self.names_used)
    }
}

impl World {
    /// Proposes a request at a member and returns its id.
    pub(crate) fn propose(&mut self, at: u64, request: InternalRaftRequest) -> Option<u64> {
        self.propose_until(at, request, None)
    }

    /// As [`World::propose`], with a deadline by the member's clock.
    pub(crate) fn propose_until(
        &mut self,
        at: u64,
        mut request: InternalRaftRequest,
        deadline: Option<Uptime>,
    ) -> Option<u64> {
        let id = self.process(at)?.replica.ids().next();
        request.header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        let proposal = Proposal {
            deadline,
            ..Proposal::new(id, request.encode_to_vec().into())
        };
        self.feed(self.process_id(at), Input::Propose(proposal));
        Some(id)
    }

    pub(super) fn maintain(&mut self) {
        let pause = self.admin_delay(150 * MS, 400 * MS);
        self.schedule(pause, Event::Maintenance);
        self.continue_replacement();
        if self.is_change_pending() {
            return;
        }
        let Some(leader) = self.leader() else {
            return;
        };
        if self
            .members
            .get(&leader)
            .is_some_and(|member| member.paused_until > self.now)
        {
            return;
        }
        self.free_space(leader);
        self.publish_versions(leader);
        self.maintain_members(leader);
    }

    /// The administrator hurries with a replacement, so that the leader may still have the entries that the bystander
    /// misses.
    fn admin_delay(&mut self, low: Time, high: Time) -> Time {
        self.random.within(low, high) / if self.replacement.is_some() { 8 } else { 1 }
    }

    fn is_change_pending(&mut self) -> bool {
        let Some(PendingChange { id, proposed_at, since }) = self.maintenance.change else {
            return false;
        };
        let is_done = self
            .process(proposed_at)
            .is_none_or(|process| process.finished_changes.contains(&id));
        if !is_done && self.now < since + CHANGE_TIMEOUT {
            return true;
        }
        if !is_done {
            self.feed(self.process_id(proposed_at), Input::Cancel(id));
        }
        self.maintenance.change = None;
        false
    }

    /// While a NOSPACE alarm is active, compacts and defragments until the databases are small enough. Then disarms the
    /// alarm.
    fn free_space(&mut self, leader: u64) {
        let (Some(member_id), Some(quota)) = (self.oracle.model.full.first().copied(), self.config.quota) else {
            return;
        };

        let members = self.serving_members();
        let is_large = |member: &ClusterMember| {
            let process = self.members.get(&member.id).and_then(|member| member.process.as_ref());
            process.is_some_and(|process| process.replica.state().backend().size() * 4 > quota * 3)
        };
        let request = if members.iter().any(is_large) {
            for member in &members {
                self.feed(self.process_id(member.id), Input::Defragment);
            }
            InternalRaftRequest {
                compaction: Some(CompactionRequest {
                    revision: self.oracle.model.revision,
                    physical: false,
                }),
                ..InternalRaftRequest::default()
            }
        } else {
            InternalRaftRequest {
                alarm: Some(AlarmRequest {
                    action: AlarmAction::Deactivate as i32,
                    member_id,
                    alarm: AlarmType::Nospace as i32,
                }),
                ..InternalRaftRequest::default()
            }
        };
        self.propose(leader, request);
    }

    /// The server reports the versions of all members until the cluster version is decided.
    fn publish_versions(&mut self, leader: u64) {
        let Some(process) = self.process(leader) else {
            return;
        };
        if process.replica.state().membership().version().is_some() {
            return;
        }
        let members = process.replica.members();
        let versions = members.iter().map(|member| (member.id, Some("3.7.0".to_owned())));
        self.feed(self.process_id(leader), Input::Versions(versions.collect()));
    }

    fn maintain_members(&mut self, leader: u64) {
        let Some(process) = self.process(leader) else {
            return;
        };
        let members = process.replica.members();
        let caught_up = members.iter().find(|member| {
            let progress = process.replica.node().match_index(member.id);
            member.is_learner && progress.is_some_and(|(matched, own)| matched * 10 >= own * 9)
        });
        let caught_up = caught_up.map(|member| member.id);
        let ids = |is_learner: bool| -> Vec<u64> {
            let members = members.iter().filter(|member| member.is_learner == is_learner);
            members.map(|member| member.id).collect()
        };
        let (voters, learners) = (ids(false), ids(true));
        let healthy: Vec<u64> = voters.iter().copied().filter(|id| self.is_healthy(*id)).collect();

        // 1. Remove lost members, learners first.
        let is_lost = |id: &u64| {
            let member = self.members.get(id);
            member.is_none_or(|member| member.lost || member.removed)
                || self.liveness.retired.contains(id)
                || (learners.contains(id) && self.is_cut_off(*id))
        };
        let lost = learners.iter().chain(&voters).copied().find(is_lost);
        if let Some(id) = lost
            && has_quorum_without(&voters, &healthy, id)
        {
            return self.remove_member(leader, id);
        }

        // Sometimes a learner gets another URL.
        if let Some(id) = learners.first()
            && !self.faults_over
            && self.random.chance(150)
        {
            return self.update_member(leader, &members, *id);
        }

        // 2. Promote a learner that has caught up.
        if let Some(id) = caught_up {
            // The healthy voters and the learner must be a majority after the promotion, or the quorum is lost.
            if self.process(id).is_some() && healthy.len() + 1 > voters.len().div_ceil(2) {
                self.promote_member(leader, id);
            }
            return;
        }

        // 3. Add a member if there are too few.
        if members.len() < self.desired_members() {
            if healthy.len() > voters.len() / 2 {
                self.add_learner(leader);
            }
            return;
        }

        // 4. Remove a voter if there are too many.
        if voters.len() > self.desired_members() && self.liveness.retired.is_empty() {
            let bystander = self.replacement.map(|replacement| replacement.bystander);
            let mut spare = voters.clone();
            spare.retain(|id| Some(*id) != bystander && has_quorum_without(&voters, &healthy, *id));
            if !spare.is_empty() {
                let id = *self.random.pick(&spare);
                self.remove_member(leader, id);
            }
            return;
        }

        // 5. Change healthy members on request.
        while let Some(id) = self.maintenance.requested_changes.pop() {
            if !voters.contains(&id) || !learners.is_empty() || self.faults_over {
                continue;
            }
            if self.random.chance(300) {
                return self.update_member(leader, &members, id);
            }
            if has_quorum_without(&voters, &healthy, id) {
                return self.remove_member(leader, id);
            }
        }
    }

    fn is_healthy(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| {
            let is_suspect =
                member.lost || member.may_lose_data || member.corrupted || self.liveness.faulty.contains(&id);
            member.process.is_some() && !is_suspect && member.paused_until <= self.now
        })
    }

    fn propose_change(&mut self, leader: u64, kind: ConfChangeType, node_id: u64, context: String) {
        let Some(process) = self.process(leader) else {
            return;
        };
        let id = process.replica.ids().next();
        let change = ConfChange {
            id,
            r#type: kind as i32,
            node_id,
            context: context.into(),
        };
        self.open_changes.insert(id);
        self.feed(self.process_id(leader), Input::ProposeConfChange(change));
        self.maintenance.change = Some(PendingChange {
            id,
            proposed_at: leader,
            since: self.now,
        });
    }

    fn remove_member(&mut self, leader: u64, id: u64) {
        let name = self.name(id);
        self.trace.log(self.now, || format!("removing {name}"));
        self.propose_change(leader, ConfChangeType::ConfChangeRemoveNode, id, String::new());
    }

    fn promote_member(&mut self, leader: u64, id: u64) {
        let name = self.name(id);
        self.trace.log(self.now, || format!("promoting {name}"));
        let context = ChangeContext {
            member: ClusterMember {
                id,
                ..ClusterMember::default()
            },
            is_promote: true,
        };
        self.propose_change(leader, ConfChangeType::ConfChangeAddNode, id, context.to_json());
    }

    fn update_member(&mut self, leader: u64, members: &[ClusterMember], id: u64) {
        let Some(member) = members.iter().find(|member| member.id == id) else {
            return;
        };
        let name = self.name(id);
        self.trace.log(self.now, || format!("changing the URL of {name}"));
        let member = ClusterMember {
            id,
            peer_urls: vec![format!("http://{}-{}:2380", member.name, self.now)],
            ..ClusterMember::default()
        };
        self.propose_change(leader, ConfChangeType::ConfChangeUpdateNode, id, member.to_json());
    }

    fn add_learner(&mut self, leader: u64) {
        let name = self.maintenance.new_name();
        let created = 1_700_000_000 + self.maintenance.names_used as i64;
        let member = ClusterMember {
            is_learner: true,
            ..ClusterMember::new("", &[format!("http://{name}:2380")], "", Some(created))
        };
        let id = member.id;
        self.trace.log(self.now, || format!("adding {name} as a learner"));
        let Some(process) = self.process(leader) else {
            return;
        };
        let cluster_id = process.replica.identity().cluster_id;
        let mut members = process.replica.members();
        members.push(member.clone());
        let context = ChangeContext {
            member,
            is_promote: false,
        };
        let start = Start::Join {
            cluster_id,
            member_id: id,
            members,
        };
        self.add_member(id, &name, start);
        self.propose_change(leader, ConfChangeType::ConfChangeAddLearnerNode, id, context.to_json());
        let delay = self.admin_delay(100 * MS, SECOND);
        self.schedule(delay, Event::Start(id));
    }
}

/// Whether the members that remain after a removal have a healthy quorum.
fn has_quorum_without(voters: &[u64], healthy: &[u64], id: u64) -> bool {
    let remaining = voters.iter().filter(|voter| **voter != id).count();
    let healthy = healthy.iter().filter(|voter| **voter != id).count();
    remaining > 0 && healthy > remaining / 2
}
