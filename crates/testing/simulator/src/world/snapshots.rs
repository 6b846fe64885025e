//! Databases that leave a member: snapshots for peers, backups, and images of its disk.

use std::path::Path;

use disk::{Disk, File, MemoryDisk, Open};
use proto::raftpb::Message;
use replica::state_machine::{FileView, check_file};
use replica::{Input, Replica};

use super::liveness::NEVER;
use super::{MS, ProcessId, SECOND, Time, World, uptime};

/// The server aborts a transfer that makes no progress for this long.
const STALL_TIMEOUT: Time = 30 * SECOND;

/// A snapshot that is being sent.
pub struct SnapshotTransfer {
    pub(super) from: ProcessId,
    pub(super) message: Message,
    pub(super) database: FileView<MemoryDisk>,
}

impl World {
    /// Writes a snapshot to the receiver's disk and reports the result to both sides.
    pub(super) fn snapshot_arrives(&mut self, transfer: SnapshotTransfer) {
        let SnapshotTransfer {
            from,
            message,
            database,
        } = transfer;
        let to = message.to;
        if !self.is_running(from) {
            return;
        }

        // The server aborts a transfer that makes no progress.
        let mut ends = [from.member, to].into_iter().filter_map(|id| self.members.get(&id));
        if ends.any(|member| member.database_hangs_until == NEVER || member.paused_until == NEVER) {
            return self.feed_soon(
                STALL_TIMEOUT,
                from,
                Input::SnapshotSent {
                    member_id: to,
                    ok: false,
                },
            );
        }

        let is_connected = self.is_connected(from.member, to) && !self.random.chance(self.config.drop);
        let path = self.new_snapshot_path();
        let breaks_off = self.random.chance(if self.faults_over { 0 } else { 100 });
        let ok = is_connected && self.receive(to, &path, &database, breaks_off);
        let is_repeated = ok && self.random.chance(self.config.duplicate / 2);
        if ok {
            let input = Input::SnapshotReceived {
                message: Box::new(message.clone()),
                path,
            };
            let delay = self.random.within(0, 3 * MS);
            self.feed_soon(delay, self.process_id(to), input);
        }

        if is_repeated {
            let path = self.new_snapshot_path();
            if self.receive(to, &path, &database, false) {
                let message = Box::new(message);
                let delay = self.random.within(0, 50 * MS);
                self.feed_soon(delay, self.process_id(to), Input::SnapshotReceived { message, path });
            }
        }

        let delay = self.random.within(0, 5 * MS);
        self.feed_soon(delay, from, Input::SnapshotSent { member_id: to, ok });
    }

    /// Returns whether the file is complete and durable.
    fn receive(&mut self, to: u64, path: &Path, database: &FileView<MemoryDisk>, breaks_off: bool) -> bool {
        let Some(member) = self.members.get(&to) else {
            return false;
        };
        let disk = member.disk.clone();
        // Crashes around a snapshot are the hardest to survive.
        if !breaks_off && let Some(calls) = self.power_cut_at_snapshot.take() {
            disk.cut_power_at(disk.operations() + calls);
        }

        let write = || -> Result<bool, String> {
            let file = disk.open(path, Open::CreateNew).map_err(|error| error.to_string())?;
            let mut at = 0;
            for chunk in database.stream(4096) {
                let chunk = chunk.map_err(|error| error.to_string())?;
                file.write_all_at(&chunk, at).map_err(|error| error.to_string())?;
                at += chunk.len() as u64;
                if breaks_off && at > database.size() / 2 {
                    return Ok(false);
                }
            }
            file.sync_data().map_err(|error| error.to_string())?;
            Ok(true)
        };

        match write() {
            Ok(true) => true,
            Err(reason) if disk.is_off() => {
                self.process_failed(to, "receiver", &reason);
                false
            }
            // The server removes incomplete files too.
            Ok(false) | Err(_) => {
                disk.remove(path).ok();
                false
            }
        }
    }

    /// A backup must not change while it is being read.
    pub(super) fn check_backup(&mut self, pid: ProcessId, view: &FileView<MemoryDisk>) {
        let problems = check_file(view);
        self.stats.files_checked += 1;
        // The power may have failed meanwhile.
        let damage_expected = self
            .members
            .get(&pid.member)
            .is_some_and(|member| member.may_fail || member.disk.is_off());
        if let Some(problem) = problems.first()
            && !damage_expected
        {
            let name = self.name(pid.member);
            self.fail(format!("a backup of {name} is damaged: {problem:?}"));
        }
    }

    /// Checks that a member can start from an image of its disk. It does not join the cluster.
    pub(super) fn check_disk_image(&mut self, id: u64, image: MemoryDisk) {
        let Some(config) = self.replica_config(id) else {
            return;
        };
        let name = self.name(id);
        match Replica::open(image, config, uptime(0)) {
            Ok((replica, _)) => {
                self.stats.files_checked += 1;
                if let Some(problem) = check_file(&replica.state().snapshot()).first() {
                    self.fail(format!("the database in an image of {name} is damaged: {problem:?}"));
                }
            }
            Err(error) => self.fail(format!("{name} cannot start from an image of its disk: {error}")),
        }
    }
}
