//! Starts an image of a member's disk with `--force-new-cluster`. The image runs alone, and the world continues without it.
//!
//! Invariants that are checked:
//! - The survivor keeps every entry that it had applied, and applies no entry that a later leader had replaced.
//! - It leads alone, and has the same data after another power cut.

use disk::MemoryDisk;
use proto::mvccpb::KeyValue;
use replica::state_machine::Audit;
use replica::{Config, Fatal, Input, LogWriter, OpenError, Output, Replica};

use super::checks::everything;
use super::{World, uptime};

/// What a member has done from its start until it leads.
struct Run {
    /// The term of the last entry in its database at the start.
    first_term: u64,
    entries: Vec<Audit>,
    applied: u64,
    /// The revision and all keys.
    data: (i64, Vec<KeyValue>),
}

impl World {
    /// Checks a forced start from what a power cut would leave now, in the worlds that do so.
    pub(super) fn maybe_force_new_cluster(&mut self, id: u64) {
        if self.config.forced_starts == 0 || !self.random.chance(self.config.forced_starts) {
            return;
        }
        let seed = self.random.any();
        let (Some(config), Some(member)) = (self.replica_config(id), self.members.get(&id)) else {
            return;
        };
        if member.may_fail || member.may_lose_data || member.disk_limited || member.disk.is_off() {
            return;
        }
        let applied = member.process.as_ref().map_or(0, |process| process.last_applied);
        let image = member.disk.fork(seed);
        image.clear_faults();
        image.set_tear_sectors(false);
        image.crash();
        if !replica::has_data(&image, &config).unwrap_or(true) {
            return;
        }

        self.stats.count_fault("forced new cluster");
        if let Err(reason) = self.check_survivor(&image, config, applied) {
            let name = self.name(id);
            self.fail(format!("{name} with --force-new-cluster: {reason}"));
        }
    }

    fn check_survivor(&self, image: &MemoryDisk, config: Config, applied: u64) -> Result<(), String> {
        let forced = Config {
            force_new_cluster: true,
            ..config.clone()
        };
        let first = match Replica::open(image.clone(), forced, uptime(0)) {
            Err(OpenError::ForcedWithoutVote { .. }) => return Ok(()),
            opened => run_until_leader(opened)?,
        };
        if first.applied < applied {
            return Err(format!("it has {} of the {applied} entries that it had", first.applied));
        }
        let mut term = first.first_term;
        for entry in &first.entries {
            let is_changed = entry.index <= applied && self.oracle.entry(entry.index) != Some(entry);
            if is_changed || entry.term < term {
                return Err(format!(
                    "it applies a replaced entry: index {}, term {}, after term {term}",
                    entry.index, entry.term
                ));
            }
            term = entry.term;
        }

        image.crash();
        let second = run_until_leader(Replica::open(image.clone(), config, uptime(0)))?;
        if second.data != first.data {
            let (before, after) = (first.data.0, second.data.0);
            return Err(format!("a restart changes its data: revision {before}, then {after}"));
        }
        Ok(())
    }
}

/// Runs a member without peers. Its clock stands still, so no lease expires.
fn run_until_leader(opened: Result<(Replica<MemoryDisk>, LogWriter<MemoryDisk>), OpenError>) -> Result<Run, String> {
    let (mut replica, mut writer) = opened.map_err(|error| error.to_string())?;
    let first_term = replica.state().applied().term;
    for _ in 0..4 * replica.config().election_ticks {
        tick(&mut replica, &mut writer).map_err(|fatal| fatal.to_string())?;
        if replica.is_leader() && replica.applied() == replica.node().last_index() {
            let view = replica.state().reader().view();
            let keys = view.range(&everything()).map_err(|error| error.to_string())?;
            return Ok(Run {
                first_term,
                applied: replica.applied(),
                data: (view.current_revision(), keys.kvs),
                entries: replica.take_audits(),
            });
        }
    }
    Err(format!("it does not lead alone: {:x?}", replica.node().conf_state()))
}

/// Feeds a tick, and does all work that follows from it.
pub(super) fn tick(replica: &mut Replica<MemoryDisk>, writer: &mut LogWriter<MemoryDisk>) -> Result<(), Fatal> {
    let now = uptime(0);
    replica.feed(Input::Tick, now)?;
    while replica.has_work() {
        let mut results = Vec::new();
        while let Some(output) = replica.poll(now)? {
            match output {
                Output::Persist(job) => results.push(Input::Persisted(writer.persist(&mut vec![job])?)),
                Output::Database(job) => results.push(Input::Database(job.run()?)),
                Output::Prefetch(job) => {
                    job.run();
                    results.push(Input::Prefetched);
                }
                _ => {}
            }
        }
        results.into_iter().try_for_each(|result| replica.feed(result, now))?;
    }
    Ok(())
}
