//! Damages database pages of running and restarting members.
//!
//! Invariants:
//! - A damaged member may fail, but never responds wrongly: its responses, events, writes and snapshots are checked
//!   like those of any other member. Only the member itself finds the damage.
//! - A member reports a damaged database only if a page was damaged, or if its disk has lost synced data.

use std::path::Path;

use disk::{Disk, File, Open};
use replica::state_machine::Scrub;

use super::World;
use super::faults::DATABASE;
use crate::fault::Fault;
use crate::random::Random;

/// Small enough for several steps per scrub.
const SCRUB_STEP_BYTES: u64 = 200_000;

impl World {
    /// The database of a running member, without its reserve.
    fn read_database(&self, id: u64) -> Option<Vec<u8>> {
        let member = self.members.get(&id)?;
        let mut bytes = vec![0; member.process.as_ref()?.replica.state().backend().size() as usize];
        let file = member.disk.open(Path::new(DATABASE), Open::Read).ok()?;
        file.read_exact_at(&mut bytes, 0).ok().map(|()| bytes)
    }

    /// Keeps the current pages, which become stale with the next commits.
    pub(super) fn remember_database(&mut self, id: u64) {
        if let (Some(file), Some(member)) = (self.read_database(id), self.members.get_mut(&id)) {
            member.earlier_database = file;
        }
    }

    /// Damages any page except the meta pages. Returns whether one has changed.
    pub(super) fn damage_page(&mut self, fault: Fault, target: u64, random: &mut Random) -> bool {
        let size = self.config.page_size;
        let (Some(file), Some(member)) = (self.read_database(target), self.members.get_mut(&target)) else {
            return false;
        };
        let mut any_page = || (2 + random.below((file.len() / size) as u64 - 2)) as usize * size;
        let (at, other) = (any_page(), any_page());
        let intact = &file[at..at + size];
        let mut page = intact.to_vec();
        match fault {
            Fault::ZeroedPage => page.fill(0),
            Fault::StalePage => page.copy_from_slice(member.earlier_database.get(at..at + size).unwrap_or(intact)),
            Fault::MisplacedPage => page.copy_from_slice(&file[other..other + size]),
            _ => page[random.below(size as u64) as usize] ^= 1 << random.below(8),
        }
        let mut is_changed = false;
        for (offset, mask) in (at as u64..).zip(page.iter().zip(intact).map(|(new, old)| new ^ old)) {
            is_changed |= mask != 0 && member.disk.flip_bits(Path::new(DATABASE), offset, mask).is_ok();
        }
        member.may_fail |= is_changed;
        member.corrupted |= is_changed;
        is_changed
    }

    /// Runs a whole scrub. As in the server, the next tick stops the member if there is damage.
    pub(super) fn scrub(&mut self, id: u64) {
        let Some(process) = self.process(id) else { return };
        let file = process.replica.state().reader().file();
        let mut next = Some(Scrub::default());
        while let Some(position) = next {
            next = file
                .scrub_step(&position, SCRUB_STEP_BYTES)
                .ok()
                .and_then(|progress| progress.next);
        }
    }

    /// Checks the report of a member that its database is damaged.
    pub(super) fn check_damage_report(&mut self, id: u64, reason: &str) {
        if self
            .members
            .get(&id)
            .is_some_and(|member| !member.corrupted && !member.may_lose_data)
        {
            let name = self.name(id);
            self.fail(format!("{name} reports damage in an intact database: {reason}"));
        }
    }
}
