//! Carries out steps on the model, with the refusals of a real runtime.

use super::{Disk, SimMember, World};
use crate::backups::backup::{Fingerprint, Provenance};
use crate::backups::resolver::REVISION_MARGIN;
use crate::prelude::*;
use crate::vocabulary::resources;
use crate::vocabulary::state::{Data, HealthStatus, ListedMember, Member, Node, RetiredVolume, Route, Salvage};
use crate::vocabulary::step::{CreateMode, MemberRef, Placement, RestoreData, StartMode, Step};
use crate::{ClusterId, MemberId};

pub(super) const UNUSABLE: &str = "it is damaged";
const MIB: u64 = 1 << 20;

fn provenance(parent: Option<ClusterId>, revision: i64) -> Provenance {
    Provenance {
        cluster_id: parent.map(|id| id.to_string()),
        revision,
        start_revision: revision + REVISION_MARGIN,
        ..Provenance::default()
    }
}

impl World {
    pub(super) fn carry_out(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::CreateMember {
                create: CreateMode::Restored { .. },
                ..
            } if self.fail_restores => return Err("no space left".into()),
            Step::Record { .. } | Step::Release { .. } => {}
            Step::CreateMember {
                create: CreateMode::Restored { data, .. },
                ..
            } if data.backup().is_some_and(|name| self.unusable.contains(&name)) => return Err(UNUSABLE.into()),
            Step::CreateMember { .. } if self.has_no_room => return Err("the quota is exceeded".into()),
            Step::CreateMember { name, create } => self.create(name, create),
            Step::StartMember { member, start } => self.start(member, start)?,
            Step::FenceMember { member } => {
                self.find(member)?.running = None;
                self.start(member, &StartMode::Fenced)?;
            }
            Step::StopMember { member } | Step::SuspendMember { member } => {
                let stopped = self.find(member)?;
                stopped.is_suspended = matches!(step, Step::SuspendMember { .. });
                (stopped.running, stopped.exited, stopped.pending) = (None, None, None);
            }
            Step::RestartMember { member, template, .. } => {
                let (now, unschedulable) = (self.now, self.is_unschedulable());
                let found = self.find(member)?.clone();
                let server_version = self.started_version(&found);
                let restarted = self.find(member)?;
                restarted.server_version = server_version;
                restarted.running = (!unschedulable).then_some(now);
                restarted.pending = unschedulable.then_some(now);
                restarted.exited = None;
                restarted.template = Some(template.clone());
            }
            Step::AddLearner { member, peer_url } => self.add_learner(member, peer_url)?,
            Step::Promote { member } => self.promote(member)?,
            Step::MoveLeader { to, .. } => self.preferred_leader = to.id,
            Step::RemoveMember { id, .. } => self.remove(*id)?,
            Step::RetireMember { member } => self.retire(member)?,
            Step::InspectLog { member } => self.find(member)?.inspected = true,
            Step::InspectDamage { member } => {
                let found = self.salvageable;
                self.find(member)?.salvage = Some(Salvage {
                    content: found.map(|(revision, _)| Fingerprint {
                        revision,
                        checksum: "salvage".into(),
                        cluster_id: None,
                    }),
                    keys: 1,
                    consistent: found.is_some_and(|(_, consistent)| consistent),
                    complete: false,
                    problem: "pages are damaged".into(),
                });
            }
            Step::RecoverQuorum { survivor, hash, .. } => self.recover_quorum(survivor, hash)?,
            Step::Compact { .. } => self.members.iter_mut().for_each(|m| m.database.used = m.database.live),
            Step::Defragment { member, .. } => {
                let database = &mut self.find(member)?.database;
                database.size = database.used;
            }
            Step::DisarmAlarm { member, kind } => self.alarms.retain(|a| a.member != *member || a.kind != *kind),
            Step::EnableDowngrade { to } => self.enable_downgrade(*to)?,
            Step::RevokeCredentials { .. } => {}
            Step::CancelDowngrade { .. } => self.downgrade = None,
            Step::PointService { name, to_new_members } => {
                for service in self.services.iter_mut().filter(|service| service.name == *name) {
                    service.route = if *to_new_members {
                        Route::NewMembers
                    } else {
                        Route::OldMembers
                    };
                }
            }
            Step::ExpandVolume { .. } if self.no_expansion => {
                return Err("the storage class does not allow expansion".into());
            }
            Step::ExpandVolume { member, bytes } => {
                let grows = !self.volumes_stay;
                let volume = &mut self.find(member)?.volume;
                volume.requested_bytes = *bytes;
                if grows {
                    volume.size_bytes = *bytes;
                }
            }
        }
        Ok(())
    }

    fn find(&mut self, member: &MemberRef) -> Result<&mut SimMember, String> {
        self.members
            .iter_mut()
            .find(|m| m.name == member.name && m.volume.uid == member.volume)
            .ok_or_else(|| format!("{member} is gone"))
    }

    pub(super) fn create(&mut self, name: &str, create: &CreateMode) {
        let used = self.members.iter().any(|m| m.name == name) || self.retired.iter().any(|(r, _)| r.name == name);
        assert!(!used, "the name {name} is reused");
        self.counter += 1;
        self.names_used += 1;
        let peer_url = format!("http://{name}:2380");
        let created = Member::new(
            name,
            &peer_url,
            &format!("volume-{}", self.counter),
            create.origin(),
            self.now,
        );
        let mut member = SimMember {
            name: name.into(),
            volume: created.volume,
            peer_url,
            disk: None,
            is_sick: false,
            wrote: false,
            running: None,
            exited: None,
            template: None,
            health: (HealthStatus::Unknown, self.now),
            inspected: false,
            is_fenced: false,
            is_suspended: false,
            uncommitted: 0,
            pending: None,
            partitioned: false,
            silent_until: self.now,
            opens_until: None,
            database: super::Database {
                size: MIB,
                used: MIB,
                live: MIB,
                frees_space: false,
                space: Default::default(),
            },
            node: Node::default(),
            data_override: None,
            salvage: None,
            stalled: self.stall_learners,
            disk_full: false,
            disk_hangs: false,
            server_version: self.program.minor_version(),
            data_version: self.program.minor_version(),
            external: false,
            damage: 0,
        };
        if let CreateMode::Restored { data, .. } = create {
            let id = MemberId(1000 + self.counter);
            let cluster = ClusterId(500 + self.counter);
            member.disk = Some(Disk {
                id,
                cluster,
                log_length: self.acknowledged,
                config: vec![ListedMember {
                    id,
                    name: name.into(),
                    peer_urls: vec![member.peer_url.clone()],
                    learner: false,
                }],
                config_version: 0,
            });
            member.wrote = true;
            member.volume.recovering = create.recovery();
            if let RestoreData::Backup(plan) = data {
                member.volume.provenance = Some(provenance(plan.cluster_id, plan.route.revision));
            }
            self.loss_accepted = true;
            self.recovered = true;
        }
        self.members.push(member);
        self.members.sort_by(|a, b| a.name.cmp(&b.name));
    }

    fn is_unschedulable(&self) -> bool {
        self.unschedulable || self.unschedulable_template.as_ref() == Some(&self.template)
    }

    fn start(&mut self, reference: &MemberRef, start: &StartMode) -> Result<(), String> {
        let (now, unschedulable) = (self.now, self.is_unschedulable());
        let template = self.template.clone();
        let found = self.find(reference)?.clone();
        let server_version = self.started_version(&found);
        let is_admitted = self.admits(server_version);
        let member = self.find(reference)?;
        if member.running.is_some() || member.pending.is_some() {
            return Err("already running".into());
        }
        (member.is_fenced, member.is_suspended) = (*start == StartMode::Fenced, false);
        if unschedulable {
            member.running = None;
            member.volume.started = true;
            member.template = Some(template);
            member.pending = Some(now);
            member.exited = None;
            return Ok(());
        }
        let (wrote, name) = (member.wrote, member.name.clone());
        let placement = match start {
            StartMode::Join { placement, .. } => placement.clone(),
            StartMode::New { .. } | StartMode::Resume | StartMode::Fenced => Placement::default(),
        };
        let disk = match start {
            StartMode::New { .. } | StartMode::Join { .. } if wrote => return Err("the data is not fresh".into()),
            StartMode::New { initial_cluster, .. } => Some(initial_disk(&name, initial_cluster)),
            StartMode::Join { .. } if !is_admitted => {
                return Err("the version of the cluster is incompatible".into());
            }
            StartMode::Join { .. } => Some(self.learner_disk(reference)?),
            StartMode::Resume | StartMode::Fenced if member.disk.is_none() => return Err("no data".into()),
            StartMode::Resume | StartMode::Fenced => None,
        };
        self.schedule(&name, &placement);
        let inherited = self.leader(false).map_or(0, |leader| self.members[leader].damage);
        let member = self.find(reference)?;
        if let Some(disk) = disk {
            member.damage = inherited;
            member.volume.member_id = Some(disk.id);
            member.volume.cluster_id = Some(disk.cluster);
            member.disk = Some(disk);
        }
        member.server_version = server_version;
        member.volume.started = true;
        member.wrote = true;
        member.running = Some(now);
        member.exited = None;
        member.inspected = false;
        member.template = Some(template);
        Ok(())
    }

    fn learner_disk(&self, member: &MemberRef) -> Result<Disk, String> {
        let leader = self.leader(false).ok_or("no quorum")?;
        let disk = self.members[leader].disk.as_ref().expect("a leader has data");
        let id = member.id.ok_or("no id")?;
        if !disk.config.iter().any(|l| l.id == id) {
            return Err("not in the member list".into());
        }
        Ok(Disk {
            id,
            cluster: disk.cluster,
            log_length: 0,
            config: Vec::new(),
            config_version: 0,
        })
    }

    fn add_learner(&mut self, member: &MemberRef, peer_url: &str) -> Result<(), String> {
        self.find(member)?;
        self.counter += 1;
        let added = ListedMember {
            id: MemberId(1000 + self.counter),
            name: String::new(),
            peer_urls: vec![peer_url.into()],
            learner: true,
        };
        let id = self.change_membership(|config| {
            if let Some(existing) = config.iter().find(|l| l.peer_urls == added.peer_urls) {
                return Ok(existing.id);
            }
            let id = added.id;
            config.push(added);
            Ok(id)
        })?;
        // The operator may crash before it records the id; the member is then identified by its URL.
        if !self.random.one_in(4) {
            self.find(member)?.volume.member_id = Some(id);
        }
        Ok(())
    }

    fn promote(&mut self, member: &MemberRef) -> Result<(), String> {
        let id = member.id.ok_or("no id")?;
        let learner = self.find(member)?;
        if learner.running.is_none() || learner.partitioned {
            return Err("no response".into());
        }
        self.change_membership(|config| {
            let entry = config.iter_mut().find(|l| l.id == id).ok_or("not found")?;
            entry.learner = false;
            Ok(())
        })
    }

    fn remove(&mut self, id: MemberId) -> Result<(), String> {
        let healthy: Vec<MemberId> = (0..self.members.len())
            .filter(|i| self.health(*i) == HealthStatus::Healthy)
            .filter_map(|i| self.members[i].disk.as_ref().map(|d| d.id))
            .collect();
        self.change_membership(|config| {
            let remaining = || config.iter().filter(|l| !l.learner && l.id != id);
            let healthy = remaining().filter(|l| healthy.contains(&l.id)).count();
            if config.iter().any(|l| l.id == id && !l.learner) && healthy <= remaining().count() / 2 {
                return Err("no quorum would remain");
            }
            config.retain(|l| l.id != id);
            Ok(())
        })
    }

    fn retire(&mut self, member: &MemberRef) -> Result<(), String> {
        self.find(member)?.running = None;
        let index = self.members.iter().position(|m| m.name == member.name);
        let member = self.members.remove(index.expect("found above"));
        let retired = RetiredVolume {
            name: member.name.clone(),
            volume: member.volume.uid.clone(),
            member_id: member.volume.member_id,
            cluster_id: member.volume.cluster_id,
            data: match (&member.disk, member.wrote) {
                (Some(_), _) => Data::Present,
                (None, true) => Data::Lost,
                (None, false) => Data::Fresh,
            },
            at: self.now,
        };
        self.retired.push((retired, member));
        Ok(())
    }

    fn recover_quorum(&mut self, survivor: &MemberRef, hash: &str) -> Result<(), String> {
        let interrupted = self.interrupt_recovery;
        // The recovered cluster has a new id, so that it rejects old members.
        let cluster = ClusterId(901 + self.counter);
        let member = self.find(survivor)?;
        if member.running.is_some() {
            return Err("still running".into());
        }
        member.volume.recovering = Some(hash.into());
        if interrupted {
            return Err("interrupted".into());
        }
        member.volume.cluster_id = Some(cluster);
        let disk = member.disk.as_mut().ok_or("no data")?;
        disk.log_length += core::mem::take(&mut member.uncommitted);
        member.volume.provenance = Some(provenance(Some(disk.cluster), disk.log_length.cast_signed()));
        disk.cluster = cluster;
        disk.config.retain(|l| l.id == disk.id);
        disk.config.iter_mut().for_each(|l| l.learner = false);
        disk.config_version += 1000;
        member.volume.recovered = Some(hash.into());
        self.counter += 1;
        let bound = self.journal.recovery.as_ref().map(|r| r.loss_bound.as_str());
        self.loss_accepted |= bound != Some("no acknowledged writes");
        self.recovered = true;
        Ok(())
    }

    /// A configuration change through the leader; members that it reaches apply it immediately.
    pub(super) fn change_membership<T>(
        &mut self,
        change: impl FnOnce(&mut Vec<ListedMember>) -> Result<T, &'static str>,
    ) -> Result<T, String> {
        let leader = self.leader(false).ok_or("no quorum")?;
        let before = self.members[leader].disk.clone().expect("a leader has data");
        let mut after = before.clone();
        let result = change(&mut after.config)?;
        after.config_version += 1;
        after.log_length += 1;
        let reachable = |m: &&mut SimMember| m.running.is_some() && !m.partitioned && !m.stalled;
        for member in self.members.iter_mut().filter(reachable) {
            let Some(own) = member.disk.as_mut().filter(|d| d.cluster == before.cluster) else {
                continue;
            };
            if before.config.iter().any(|l| l.id == own.id) && own.config_version <= before.config_version {
                own.log_length = after.log_length;
                own.config.clone_from(&after.config);
                own.config_version = after.config_version;
            }
        }
        self.acknowledged = self.acknowledged.max(after.log_length);
        Ok(result)
    }
}

/// The empty log of an initial member. Ids are derived from the URLs, as in etcd.
fn initial_disk(name: &str, initial_cluster: &[(String, String)]) -> Disk {
    let entry = |(name, url): &(String, String)| ListedMember {
        id: MemberId(u64::from_str_radix(&resources::short_hash(url)[..8], 16).unwrap_or(1)),
        name: name.clone(),
        peer_urls: vec![url.clone()],
        learner: false,
    };
    let config: Vec<ListedMember> = initial_cluster.iter().map(entry).collect();
    Disk {
        id: config
            .iter()
            .find(|l| l.name == name)
            .expect("it is an initial member")
            .id,
        cluster: ClusterId(77),
        log_length: 0,
        config,
        config_version: 0,
    }
}
