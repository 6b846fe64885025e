//! Injects faults and ends them.
//!
//! Invariants:
//! - At most one disk at a time loses acknowledged data, and only while the other members are a majority. That member
//!   does not come back under its id; the operator guarantees the same for real clusters.
//! - After [`World::end_faults`] no further random fault happens.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use disk::{Disk, File};
use proto::etcdserverpb::{DeleteRangeRequest, InternalRaftRequest};
use replica::{Fatal, Input};

use super::member::Pauses;
use super::replacement::Hindrance;
use super::{Event, MS, SECOND, Time, World};
use crate::fault::{Fault, ScheduledFault};
use crate::random::Random;

pub(super) const DATABASE: &str = "/data/member/snap/db";

/// Where faults come from. They do not use the world's generator, so that a script can replace the random ones.
pub(super) enum FaultSource {
    Random(Random),
    Script(VecDeque<ScheduledFault>),
}

/// The end of a fault.
#[derive(Debug, Clone, Copy)]
pub enum Recovery {
    Links,
    /// The disk of this member.
    Disk(u64),
    /// The periodic pauses of this member.
    Pauses(u64),
}

impl World {
    /// Schedules the next fault, a random one not before `rest` has passed.
    pub(super) fn schedule_fault(&mut self, rest: Time) {
        let at = match &mut self.fault_source {
            FaultSource::Random(random) => self.now + rest + random.around(self.config.fault_pause) + MS,
            FaultSource::Script(faults) => match faults.front() {
                Some(fault) => fault.at,
                None => return,
            },
        };
        self.schedule_at(at, Event::Fault);
    }

    pub(super) fn inject_next_fault(&mut self) {
        if self.faults_over {
            return;
        }

        let (running, leader) = (self.running_members(), self.leader());
        let next = match &mut self.fault_source {
            FaultSource::Script(faults) => faults.pop_front(),
            FaultSource::Random(_) if running.is_empty() => None,
            FaultSource::Random(random) => {
                let fault = *random.pick(&self.config.faults);
                // Faults of the leader have the most consequences.
                let target = leader
                    .filter(|_| random.chance(400))
                    .unwrap_or_else(|| *random.pick(&running));
                let seed = random.any();
                Some(ScheduledFault {
                    at: self.now,
                    fault,
                    member: self.name(target),
                    seed,
                })
            }
        };
        self.schedule_fault(0);

        let Some(next) = next else { return };
        let Some((&target, _)) = self.members.iter().find(|(_, member)| member.name == next.member) else {
            return;
        };
        if !self.inject(next.fault, target, &mut Random::new(next.seed)) {
            return;
        }

        let name = format!("{:?}", next.fault);
        self.trace.record(&[6, next.fault as u64, target, self.now]);
        self.trace.log(self.now, || format!("-- {name} ({})", next.member));
        self.stats.count_fault(&name);
        self.remember_database(target);
        self.injected.push(next);
    }

    /// Returns whether the fault was possible.
    fn inject(&mut self, fault: Fault, target: u64, random: &mut Random) -> bool {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let others: Vec<u64> = ids.iter().copied().filter(|id| *id != target).collect();
        let election = self.config.election_timeout();
        let end = self.now + random.within(election / 2, 5 * election);
        let Some(member) = self.members.get_mut(&target) else {
            return false;
        };

        match fault {
            Fault::PowerCut => self.cut_power(target),
            Fault::PowerCutEverywhere => {
                for id in self.running_members() {
                    self.cut_power(id);
                }
            }
            Fault::Kill => self.restart(target, random),
            Fault::CleanRestart => {
                if let Some(process) = self.process(target)
                    && let Err(fatal) = process.replica.close()
                    && !matches!(fatal, Fatal::Uncommitted { .. })
                {
                    self.process_failed(target, "replica", &fatal.to_string());
                    return true;
                }
                // The stop has completed a partly applied entry, which no other member may have applied yet.
                self.check_progress(target);
                self.restart(target, random);
            }
            Fault::PowerCutAtDiskCall => {
                let calls = random.within(0, 40);
                member.disk.cut_power_at(member.disk.operations() + calls);
            }
            Fault::PowerCutAtMessage => member.power_cut_at_message = true,
            Fault::PowerCutAtSnapshot => self.power_cut_at_snapshot = Some(random.within(0, 25)),
            Fault::Pause => member.paused_until = self.now + random.within(election / 4, 6 * election),
            Fault::PeriodicPause => {
                // Each pause is too short for an election. The last ones continue while the cluster recovers.
                let length = random.within(election / 4, election / 2);
                member.pauses = Some(Pauses {
                    length,
                    period: length + random.within(election / 2, 2 * election),
                    next: self.now,
                });
                self.schedule_at(end, Event::Recover(Recovery::Pauses(target)));
                self.pause_again(target);
            }
            Fault::ClockJump => member.wall_offset += random.within(0, 7_200_000) as i64 - 3_600_000,
            Fault::IsolatedMember => {
                self.isolate(target);
                self.schedule_at(end, Event::Recover(Recovery::Links));
            }
            Fault::StrandedWrites => {
                let Some(leader) = self.leader() else {
                    return false;
                };
                self.isolate(leader);
                self.schedule_at(end, Event::Recover(Recovery::Links));
                self.propose_burst(leader, random.within(20, 200));
            }
            Fault::Partition => {
                let side: Vec<u64> = ids.iter().copied().filter(|_| random.chance(500)).collect();
                for from in &ids {
                    for to in &ids {
                        if side.contains(from) != side.contains(to) {
                            self.block_link(*from, *to);
                        }
                    }
                }
                self.schedule_at(end, Event::Recover(Recovery::Links));
            }
            Fault::OneWayPartition => {
                let is_outbound = random.chance(500);
                for other in others {
                    if random.chance(700) {
                        let (from, to) = if is_outbound { (target, other) } else { (other, target) };
                        self.block_link(from, to);
                    }
                }
                self.schedule_at(end, Event::Recover(Recovery::Links));
            }
            Fault::SlowLink => {
                let delay = random.within(election / 20, election * 2);
                for other in others {
                    self.slow_down_link(target, other, delay);
                }
                self.schedule_at(end, Event::Recover(Recovery::Links));
            }
            Fault::SlowDisk => {
                member.disk_delay = random.within(election / 100, election * 3);
                self.schedule_at(end, Event::Recover(Recovery::Disk(target)));
            }
            Fault::HangingDisk | Fault::HangingDatabase => {
                let until = self.now + random.within(election, 8 * election);
                member.database_hangs_until = until;
                if fault == Fault::HangingDisk {
                    member.log_hangs_until = until;
                }
            }
            Fault::FailedDiskCall
            | Fault::FullDisk
            | Fault::LyingDisk
            | Fault::LogBitFlip
            | Fault::PageBitFlip
            | Fault::ZeroedPage
            | Fault::StalePage
            | Fault::MisplacedPage
            | Fault::EmptyDisk
            | Fault::OldDiskImage => {
                return self.may_break_disk(target) && self.break_disk(fault, target, end, random);
            }
            Fault::SnapshotBitFlip => {
                // The member has everything it needs without this file.
                let is_flipped = self.flip_bit(target, "/data/member/snap", "snap", 300, random);
                if is_flipped {
                    self.restart(target, random);
                }
                return is_flipped;
            }
            Fault::MetaBitFlip => return self.flip_bit_in_old_meta(target, random),
            Fault::LeaderTransfer => {
                let Some(leader) = self.leader() else {
                    return false;
                };
                let to = *random.pick(&ids);
                self.feed(self.process_id(leader), Input::TransferLeader(to));
            }
            Fault::LeaseHandover => return self.hand_over_leases(&ids, random),
            Fault::Defragmentation => self.feed(self.process_id(target), Input::Defragment),
            Fault::Backup => self.feed(self.process_id(target), Input::TakeSnapshot),
            Fault::FalseExitReport => {
                for other in others {
                    if random.chance(800) {
                        self.feed_soon(random.within(0, MS), self.process_id(other), Input::PeerGone(target));
                    }
                }
            }
            Fault::Scrub => self.scrub(target),
            Fault::MembershipChange => self.maintenance.requested_changes.push(target),
            Fault::TornCatchUp => return self.start_replacement(target, Hindrance::TornWrite),
            Fault::SlowCatchUp => return self.start_replacement(target, Hindrance::SlowApply),
        }
        true
    }

    /// Proposes deletions of a key that never exists. They are not retried with the next leader.
    pub(super) fn propose_burst(&mut self, at: u64, count: u64) {
        let end = self.now + self.config.election_timeout() / 2;
        let deadline = self.process(at).map(|process| process.uptime(end));
        let request = InternalRaftRequest {
            delete_range: Some(DeleteRangeRequest {
                key: "absent".into(),
                ..DeleteRangeRequest::default()
            }),
            ..InternalRaftRequest::default()
        };
        for _ in 0..count {
            self.propose_until(at, request.clone(), deadline);
        }
    }

    /// Whether a member's disk may lose acknowledged data: only if no other disk is affected, and the other members are
    /// a majority.
    pub(super) fn may_break_disk(&self, id: u64) -> bool {
        let members = self.cluster_members();
        let is_affected = |other: u64| {
            let member = self.members.get(&other);
            member.is_none_or(|member| member.may_lose_data || member.lost || member.may_fail)
        };
        let others_affected = members.iter().any(|member| member.id != id && is_affected(member.id));
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let is_voter = members.iter().any(|member| member.id == id && !member.is_learner);
        // A member that has not applied the last change counts votes in the old configuration.
        let all_up_to_date = members.iter().all(|member| {
            let process = self.members.get(&member.id).and_then(|member| member.process.as_ref());
            let applied = process.map(|process| process.replica.applied());
            applied.is_some_and(|applied| applied >= self.membership.0 && !self.has_other_data(member.id, applied))
        });
        self.open_changes.is_empty()
            && all_up_to_date
            && !others_affected
            && self.config.members > 2
            && (!is_voter || voters > 2)
            && members.len() == self.config.members
    }

    /// Injects a fault that may lose acknowledged data.
    fn break_disk(&mut self, fault: Fault, target: u64, end: Time, random: &mut Random) -> bool {
        let segment_bytes = self.config.segment_bytes;
        let Some(member) = self.members.get_mut(&target) else {
            return false;
        };

        match fault {
            Fault::FailedDiskCall => {
                let calls = random.within(0, 30);
                let kind = *random.pick(&[ErrorKind::StorageFull, ErrorKind::Other, ErrorKind::TimedOut]);
                member.disk.fail_at(member.disk.operations() + calls, kind);
                member.may_fail = true;
                // The next process can read data of a failed sync, but a power cut loses it.
                member.may_lose_data = true;
            }
            Fault::FullDisk => {
                let free = random.within(0, 64 << 10);
                member.disk.set_capacity(Some(member.disk.used() + free));
                member.disk_limited = true;
                self.schedule_at(end, Event::Recover(Recovery::Disk(target)));
            }
            Fault::LyingDisk => {
                member.disk.set_ignore_syncs(true);
                member.may_lose_data = true;
                self.schedule_at(end, Event::Recover(Recovery::Disk(target)));
            }
            Fault::LogBitFlip => {
                if !self.flip_bit(target, "/data/member/wal", "wal", segment_bytes, random) {
                    return false;
                }
                if let Some(member) = self.members.get_mut(&target) {
                    member.may_fail = true;
                    member.may_lose_data = true;
                }
                self.restart(target, random);
            }
            Fault::PageBitFlip | Fault::ZeroedPage | Fault::StalePage | Fault::MisplacedPage => {
                if !self.damage_page(fault, target, random) {
                    return false;
                }
                if random.chance(300) {
                    self.restart(target, random);
                }
            }
            Fault::OldDiskImage => {
                let image = member.disk.fork(random.any());
                image.set_tear_sectors(false);
                image.crash();
                // Raft does not tolerate the old image, so the member is replaced. But the image itself must be
                // consistent.
                if !member.may_fail && !member.may_lose_data {
                    self.check_disk_image(target, image);
                }
                self.lose_disk(target);
            }
            _ => self.lose_disk(target),
        }
        true
    }

    fn lose_disk(&mut self, id: u64) {
        self.stop(id);
        if let Some(member) = self.members.get_mut(&id) {
            member.lost = true;
        }
    }

    fn restart(&mut self, id: u64, random: &mut Random) {
        self.stop(id);
        self.schedule(random.within(10 * MS, SECOND), Event::Start(id));
    }

    /// Flips a bit within the first `max` bytes of a file.
    fn flip_bit(&self, target: u64, directory: &str, extension: &str, max: u64, random: &mut Random) -> bool {
        let Some(member) = self.members.get(&target) else {
            return false;
        };
        let directory = Path::new(directory);
        let names = member.disk.list(directory).unwrap_or_default().into_iter();
        let mut files: Vec<PathBuf> = names.map(|name| directory.join(name)).collect();
        files.retain(|path| path.extension().is_some_and(|found| found == extension));
        if files.is_empty() {
            return false;
        }
        let path = random.pick(&files).clone();
        let offset = random.within(0, max);
        member.disk.flip_bits(&path, offset, 1 << random.below(8)).is_ok()
    }

    /// Flips a bit in the older meta page of the database, which must never be taken for the newer one.
    fn flip_bit_in_old_meta(&mut self, target: u64, random: &mut Random) -> bool {
        let Some(member) = self.members.get(&target) else {
            return false;
        };
        let disk = member.disk.clone();
        let path = Path::new(DATABASE);

        // After the page header, a meta page has a transaction id and an FNV-1a checksum at these offsets.
        const HEADER: u64 = 16;
        const TXID: usize = 48;
        const CHECKSUM: usize = 56;
        let start = |slot: u64| slot * self.config.page_size as u64 + HEADER;
        let txid = |slot: u64| -> Option<u64> {
            let mut bytes = [0; CHECKSUM + 8];
            let file = disk.open(path, disk::Open::Read).ok()?;
            file.read_exact_at(&mut bytes, start(slot)).ok()?;
            let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|n| bytes[at + n]));
            let checksum = bytes[..CHECKSUM].iter().fold(0xcbf2_9ce4_8422_2325, |sum: u64, byte| {
                (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
            });
            (checksum == number(CHECKSUM)).then(|| number(TXID))
        };

        // A meta page that a power cut has torn is damaged already.
        let (Some(first), Some(second)) = (txid(0), txid(1)) else {
            return false;
        };
        let older = u64::from(second < first);
        let offset = if random.chance(500) {
            random.within(TXID as u64, TXID as u64 + 7)
        } else {
            random.within(0, CHECKSUM as u64 + 7)
        };
        let mask = 1 << random.below(8);

        let is_affected = member.may_fail || member.may_lose_data || member.disk_limited;
        if is_affected || disk.flip_bits(path, start(older) + offset, mask).is_err() {
            return false;
        }
        self.restart(target, random);
        true
    }

    pub(super) fn recover(&mut self, recovery: Recovery) {
        match recovery {
            Recovery::Links => self.restore_links(),
            Recovery::Pauses(id) => {
                if let Some(member) = self.members.get_mut(&id).filter(|_| !self.faults_over) {
                    member.pauses = None;
                }
            }
            Recovery::Disk(id) if self.liveness.faulty.contains(&id) => {}
            Recovery::Disk(id) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.log_hangs_until = member.log_hangs_until.min(self.now);
                    member.database_hangs_until = member.database_hangs_until.min(self.now);
                    member.disk_delay = 0;
                    member.disk.set_capacity(None);
                    member.disk_limited = false;
                    member.disk.set_ignore_syncs(false);
                }
            }
        }
    }

    pub(super) fn pause_again(&mut self, id: u64) {
        let now = self.now;
        // The events of earlier pauses that this fault has replaced come too soon.
        if let Some(member) = self.members.get_mut(&id)
            && let Some(pauses) = member.pauses.as_mut().filter(|pauses| pauses.next <= now)
        {
            member.paused_until = member.paused_until.max(now + pauses.length);
            pauses.next = now + pauses.period;
            let period = pauses.period;
            self.schedule(period, Event::Pause(id));
        }
    }

    pub(super) fn end_faults(&mut self) {
        self.faults_over = true;
        self.trace
            .log(self.now, || "== no more faults: the cluster must recover".into());
        self.restore_links();
        self.maintenance.requested_changes.clear();
        self.power_cut_at_snapshot = None;
        self.replacement = None;

        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            self.recover(Recovery::Disk(id));
            let Some(member) = self.members.get_mut(&id) else {
                continue;
            };
            if !self.liveness.faulty.contains(&id) {
                member.paused_until = member.paused_until.min(self.now);
            }
            if !self.config.pre_vote {
                // A fast member whose log is too old to win would start elections before the slow one that could win.
                member.pauses = None;
            }
            member.power_cut_at_message = false;
            member.power_cut_at_entries = false;
            member.power_cut_at_start = None;
            member.disk.clear_faults();
            if member.process.is_none() {
                self.schedule(10 * MS, Event::Start(id));
            }
            self.scrub(id);
        }

        for client in &mut self.clients {
            client.replies_after_faults = 0;
        }
    }
}
