//! Scripted scenarios: `testdata/*.txt` describe what happens to a cluster and what the operator does, step by step.
//!
//! A script consists of blocks separated by empty lines: commands, then `----`, then their output. `#` starts a
//! comment. `UPDATE=1 cargo test -p quorate-planner` writes the current output; review the difference before you commit
//! it.
//!
//! - `bootstrap N` creates a cluster of N members named a, b, c, ...; a leads
//! - `set KEY [VALUE..]` edits the spec
//! - `opening NAME SECONDS`: the member reports progress in opening its data for this long
//! - `external`: from now on, the members are external, and the operator sees the cluster for the first time. `restart`
//!   starts members that were killed
//! - `adopt`: the same, but the operator is about to take over the cluster; `adopt GOAL` changes the goal
//! - `expel NAME..`: the owner of the external members removes these; `service NAME` adds a Service that selects the
//!   old members, or points it back to them; `cluster-version VERSION` precedes the bootstrap of an older etcd; `flags`
//!   prints the compaction flags that members are started with
//! - `handover GOAL` gives the operator's own cluster away, and `handover off` removes the annotation;
//!   `join NAME [VERSION]` adds an external learner
//! - `nodes NAME[@ZONE]..`: those that can run members; `placement` prints which do; `cordon MEMBER..` cordons their
//!   nodes, and binds their volumes there
//! - `predecessor volumes|running NAME..`, `predecessor restored on|off`: what is left of an earlier cluster
//! - Faults of the named members: `kill`, `crash` (repeatedly), `lose-disk`, `partition`, `delete-node` (with its
//!   volume), `delete-volume` (while the process runs). `heal` ends the partition of the named members, or of all
//! - `flip NAME` damages data without the member noticing; `trust NAME` decides a difference in favour of that member
//! - `silence NAME SECONDS`: the member serves, but does not respond to the operator
//! - `reject login|certificate|connection SECONDS`: all members serve, but deny the operator access
//! - `data NAME lost|corrupt|foreign`, `alarm NAME nospace|corrupt`, `leader NAME`,
//!   `db NAME SIZE USED LIVE [frees [cuts] [refuses]]` (MiB), `sick NAME on|off`
//! - `variables` prints those of the members; `unhashed-detect` records that their hash stands for `nospace detect`;
//!   `lose-settings` removes all member settings from the record
//! - `recorder REVISION`: the policies are continuous, and their recorders are stuck at that revision
//! - `delete-keys N` raises the revision by N, which is possible without space too
//! - `unschedulable spec`: members with the settings of the current spec wait for a node
//! - Switches, `on` or `off`: `unschedulable` (started members wait for a node), `stall-learners` (new learners never
//!   catch up), `interrupt-recovery` (recoveries fail while they change data), `fail-restores`, `no-expansion` (of
//!   volumes), `volumes-stay` (they do not grow)
//! - [`super::updates`] has the commands for updates
//! - `policy NAME` adds a backup policy without a schedule; `no-backups on` lets its backups fail
//! - `volume-size GIB` sets the size of all volumes; `backup NAME REVISION` adds a verified backup; `acknowledge`
//!   approves the recovery plan
//! - `archive REVISION` continues the newest backup up to a revision; `store-down on` makes the store unreadable
//! - `other-site on`: the store was written at another site; `discard` takes the advice for an empty start; `recreate`
//!   gives a cluster without members a new uid and journal; `expire` deletes all backups
//! - `backup NAME REVISION foreign [ID]` adds one of an earlier cluster; `spoil NAME` lets the restore of a backup fail;
//!   `salvageable REVISION [partly]` sets what is found in damaged data
//! - `tick SECONDS` runs the cluster without the operator; `sleep SECONDS` only advances the clock
//! - `reconcile N` reconciles N times without output
//! - `run [SECONDS]` reconciles until nothing has changed for that long (default 60) and prints every step, wait and
//!   block
//! - `status` prints phase, members and the conditions that differ from a healthy cluster; `condition TYPE..` prints
//!   only these

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use super::{Database, Faults, World};
use crate::backups::backup;
use crate::members::migration::Outcome;
use crate::prelude::*;
use crate::vocabulary::spec::{
    AutoCompaction, Bootstrap, DeletionPolicy, Engine, Goal, Migration, MinorVersion, Mode, RecoveryPreference,
    RestoreRequest,
};
use crate::vocabulary::state::{
    AdoptedService, Alarm, AlarmKind, Data, Node, NodeState, Rejected, Route, Scheduling, Topology,
};
use crate::vocabulary::values::{ConditionStatus, ConditionType};
use crate::{ClusterId, Next, Reason, plan};

const MIB: u64 = 1 << 20;

struct Script {
    world: World,
    last: Option<Next>,
}

impl Script {
    fn new() -> Script {
        let mut world = World::new(1, 3);
        world.single_letter_names = true;
        world.no_delays = true;
        Script { world, last: None }
    }

    fn command(&mut self, line: &str, out: &mut String) -> Result<(), String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (command, rest) = words.split_first().ok_or("empty command")?;
        let number = |i: usize| {
            rest.get(i)
                .and_then(|w| w.parse::<u64>().ok())
                .ok_or(format!("{line}: a number is missing"))
        };
        let on = rest == ["on"];
        match *command {
            "bootstrap" => {
                self.world.spec.replicas = u32::try_from(number(0)?).map_err(|e| e.to_string())?;
                self.run(120, &mut String::new());
            }
            "set" => self.set(rest)?,
            "external" => self.world.give_away(),
            "adopt" if rest.is_empty() => self.world.adopt(Goal::Join),
            "adopt" => self.world.adopt_goal(goal(rest[0])?),
            "handover" if rest == ["off"] => self.world.spec.mode = Mode::Managed,
            "handover" => {
                self.world.spec.mode = Mode::Migrating(Migration::new(goal(rest[0])?, None));
            }
            "flip" => self.each(rest, World::flip_bit)?,
            "dispute-backup" => {
                self.world
                    .backups
                    .last_mut()
                    .ok_or("there is no backup")?
                    .members_differed = true
            }
            "trust" => self.each(rest, World::trust)?,
            "condition" => {
                let status = plan(&self.world.spec.clone(), &self.world.observe(), self.world.now).status;
                for c in status.conditions.iter().filter(|c| rest.contains(&c.kind.name())) {
                    let _ = writeln!(out, "{}={} {}: {}", c.kind, c.status, c.reason, c.message);
                }
            }
            "expel" => self.each(rest, super::World::expel)?,
            "service" => {
                let (name, route) = (rest[0].into(), Route::OldMembers);
                self.world.services = vec![AdoptedService { name, route }];
            }
            "unhashed-detect" => {
                let updates = self.world.journal.updates.as_mut().ok_or("no settings are recorded")?;
                let switch = updates
                    .working
                    .quota_compaction
                    .as_mut()
                    .ok_or("no switch is recorded")?;
                (switch.is_on, switch.unhashed) = (false, false);
            }
            "lose-settings" => self.world.journal.updates = None,
            "variables" => {
                let plan = plan(&self.world.spec.clone(), &self.world.observe(), self.world.now);
                let _ = writeln!(out, "{:?}", crate::resources::member_variables(&plan.effective));
            }
            "flags" => {
                let plan = plan(&self.world.spec.clone(), &self.world.observe(), self.world.now);
                let flags = crate::vocabulary::resources::member_flags(&plan.effective);
                let compaction: Vec<_> = flags
                    .iter()
                    .filter(|(flag, _)| flag.starts_with("auto-compaction"))
                    .collect();
                let _ = writeln!(out, "compaction flags: {compaction:?}");
            }
            "cluster-version" => self.world.cluster_version = MinorVersion::parse(rest[0]).ok_or("not a version")?,
            "join" => {
                let version = rest.get(1).and_then(|version| MinorVersion::parse(version));
                self.world
                    .join_external(rest[0], version.unwrap_or(MinorVersion::SERVER))?;
            }
            "restart" => self.each(rest, |w, i| {
                w.members[i].running = Some(w.now);
                w.members[i].exited = None;
            })?,
            "kill" => self.each(rest, |w, i| {
                w.members[i].exited = w.members[i].running.take().map(|_| (w.now, 0))
            })?,
            "crash" => self.each(rest, |w, i| {
                w.members[i].running = None;
                w.members[i].exited = Some((w.now, 9));
            })?,
            "lose-disk" => self.each(rest, |w, i| {
                w.members[i].disk = None;
                w.members[i].exited = w.members[i].running.take().map(|_| (w.now, 0));
            })?,
            "unschedulable" if rest == ["spec"] => {
                self.world.unschedulable_template = Some(crate::vocabulary::resources::template(&self.world.spec))
            }
            "unschedulable" => {
                self.world.unschedulable = on;
                if !on {
                    self.world.members.iter_mut().for_each(|m| m.pending = None);
                }
            }
            "nodes" => {
                let node = |word: &&str| {
                    let (name, zone) = word.split_once('@').unzip();
                    Node {
                        name: name.unwrap_or(word).to_owned(),
                        zone: zone.map(str::to_owned),
                        ..Node::default()
                    }
                };
                self.world.nodes = rest.iter().map(node).collect();
            }
            "cordon" => self.each(rest, |w, i| {
                let member = &mut w.members[i];
                member.volume.topology = Topology::Node;
                member.node.scheduling = Scheduling::Cordoned;
                w.nodes.retain(|node| node.name != member.node.name);
            })?,
            "placement" => {
                for member in &self.world.members {
                    let _ = writeln!(out, "{} on {}", member.name, member.node.name);
                }
            }
            "predecessor" => {
                let earlier = &mut self.world.predecessor;
                let names = || rest[1..].iter().map(|name| (*name).to_owned()).collect();
                match rest.first().copied() {
                    Some("volumes") => {
                        (earlier.volumes.names, earlier.volumes.is_first_newest) = (names(), rest.len() == 2)
                    }
                    Some("running") => earlier.running = names(),
                    Some("restored") => earlier.restored = rest[1..] == ["on"],
                    other => return Err(format!("predecessor {other:?}")),
                }
            }
            "operator" | "turn" | "trial" | "window" | "rollout-status" => self.world.update_command(&words, out)?,
            "partition" => self.each(rest, |w, i| w.members[i].partitioned = true)?,
            "silence" => {
                let end = self.world.now.plus(Duration::from_secs(number(1)?));
                self.each(&rest[..1], |w, i| w.members[i].silent_until = end)?;
            }
            "opening" => {
                let end = self.world.now.plus(Duration::from_secs(number(1)?));
                self.each(&rest[..1], |w, i| w.members[i].opens_until = Some(end))?;
            }
            "heal" if rest.is_empty() => self.world.members.iter_mut().for_each(|n| n.partitioned = false),
            "heal" => self.each(rest, |w, i| w.members[i].partitioned = false)?,
            "reject" => {
                self.world.rejected = Some(match rest.first().copied() {
                    Some("login") => Rejected::Login,
                    Some("certificate") => Rejected::Certificate,
                    Some("connection") => Rejected::Connection,
                    other => return Err(format!("reject {other:?}")),
                });
                let end = self.world.now.plus(Duration::from_secs(number(1)?));
                self.world.members.iter_mut().for_each(|m| m.silent_until = end);
            }
            "stall-learners" => self.world.stall_learners = on,
            "interrupt-recovery" => self.world.interrupt_recovery = on,
            "fail-restores" => self.world.fail_restores = on,
            "no-expansion" => self.world.no_expansion = on,
            "volumes-stay" => self.world.volumes_stay = on,
            "volume-size" => {
                let bytes = number(0)? << 30;
                self.world.members.iter_mut().for_each(|n| n.volume.size_bytes = bytes);
            }
            "reconcile" => {
                for _ in 0..number(0)? {
                    self.world.tick();
                    self.last = Some(self.world.reconcile(Faults::None));
                }
            }
            "disk-full" => self.each(rest, |w, i| w.members[i].disk_full = true)?,
            "hang-disk" => self.each(rest, |w, i| w.members[i].disk_hangs = true)?,
            "resume-disk" => self.each(rest, |w, i| w.members[i].disk_hangs = false)?,
            "free-space" => self.each(rest, |w, i| w.members[i].disk_full = false)?,
            "delete-node" => self.each(rest, |w, i| {
                w.members[i].running = None;
                w.members[i].disk = None;
                w.members[i].partitioned = true;
                w.members[i].volume.topology = Topology::Node;
                w.members[i].node.state = NodeState::Deleted;
            })?,
            "delete-volume" => self.each(rest, |w, i| w.members[i].volume.deleted = true)?,
            "data" => {
                let data = match rest.get(1).copied() {
                    Some("lost") => Data::Lost,
                    Some("corrupt") => Data::Corrupt {
                        reason: "page 7 is reachable twice".into(),
                    },
                    Some("foreign") => Data::Foreign {
                        found: "member 8e9e05c52164694d of cluster cdf818194e3a8c32".into(),
                    },
                    other => return Err(format!("data {other:?}")),
                };
                self.each(&rest[..1], move |w, i| {
                    w.members[i].data_override = Some(data.clone());
                    w.members[i].exited = w.members[i].running.take().map(|_| (w.now, 0));
                })?;
            }
            "alarm" => {
                let kind = if rest.get(1) == Some(&"corrupt") {
                    AlarmKind::Corrupt
                } else {
                    AlarmKind::NoSpace
                };
                self.each(&rest[..1], move |w, i| {
                    let member = w.members[i].disk.as_ref().expect("an alarm needs a member").id;
                    w.alarms.push(Alarm { member, kind });
                })?;
            }
            "db" => {
                let database = Database {
                    size: number(1)? * MIB,
                    used: number(2)? * MIB,
                    live: number(3)? * MIB,
                    frees_space: rest.get(4) == Some(&"frees"),
                    space: super::Remedies {
                        cuts: rest.contains(&"cuts"),
                        refuses: rest.contains(&"refuses"),
                    },
                };
                self.each(&rest[..1], move |w, i| w.members[i].database = database)?;
            }
            "sick" => {
                let is_sick = rest[1..] == ["on"];
                self.each(&rest[..1], move |w, i| w.members[i].is_sick = is_sick)?;
            }
            "recorder" => {
                let revision = rest[0].parse().map_err(|_| "recorder REVISION")?;
                let recorded = Some((revision, crate::Timestamp(0)));
                for policy in &mut self.world.spec.backups {
                    policy.continuous = Some(crate::backups::continuous::Continuous {
                        recorded,
                        ..Default::default()
                    });
                }
            }
            "delete-keys" => {
                let leader = self.world.leader(false).ok_or("there is no leader")?;
                let disk = self.world.members[leader].disk.as_mut();
                disk.ok_or("the leader has no data")?.log_length += number(0)?;
            }
            "leader" => self.each(rest, |w, i| {
                w.preferred_leader = w.members[i].disk.as_ref().map(|d| d.id)
            })?,
            "tick" => (0..number(0)?).for_each(|_| self.world.tick()),
            "sleep" => self.world.now = self.world.now.plus(Duration::from_secs(number(0)?)),
            "backup" => self.world.backups.push(backup::Run {
                name: rest[0].into(),
                policy: None,
                scheduled: self.world.now,
                phase: backup::Phase::Completed,
                completed: Some(self.world.now),
                verifies: true,
                verified: true,
                stored: backup::Fingerprint {
                    cluster_id: rest
                        .get(2)
                        .map(|_| ClusterId(number(3).unwrap_or(1)))
                        .or(self.world.journal.cluster_id),
                    revision: i64::try_from(number(1)?).unwrap_or(0),
                    checksum: rest[0].into(),
                },
                keys: 1,
                ..Default::default()
            }),
            "spoil" => self.world.unusable.push(rest[0].into()),
            "salvageable" => {
                self.world.salvageable = Some((i64::try_from(number(0)?).unwrap_or(0), rest.get(1) != Some(&"partly")))
            }
            "policy" => self.world.spec.backups.push(backup::Policy {
                name: rest[0].into(),
                created: self.world.now,
                ticks: Vec::new(),
                next_tick: None,
                starting_deadline: None,
                immediate: false,
                suspended: false,
                verifies: true,
                continuous: None,
                read_failure: None,
                retention: backup::Retention {
                    keep_last: 7,
                    max_age: None,
                    min_keep: 1,
                },
            }),
            "archive" => {
                let last = rest[0].parse().map_err(|_| "archive REVISION")?;
                self.world.archive_up_to(last).ok_or("there is no backup")?;
            }
            "uncommitted" => {
                let count = number(0)?;
                self.each(&rest[1..], |w, i| w.members[i].uncommitted = count)?;
            }
            "store-down" => self.world.is_store_down = on,
            "other-site" => self.world.is_store_foreign = on,
            "expire" => self.world.backups.clear(),
            "recreate" => {
                self.world.spec.uid.push('2');
                self.world.journal = crate::Journal::default();
            }
            "discard" => {
                let Some(Reason::EarlierData { discard, .. }) = self.last.as_ref().and_then(Next::reason) else {
                    return Err("no empty start is offered".into());
                };
                self.world.spec.bootstrap = Bootstrap::Discard(discard.clone());
            }
            "no-backups" => self.world.no_backups = on,
            "no-room" => self.world.has_no_room = on,
            "acknowledge" if !rest.is_empty() => self.world.spec.recovery.acknowledged = vec![rest[0].into()],
            "acknowledge" => {
                let Some(Next::Blocked {
                    reason: Reason::RecoveryRequired { hash, .. },
                }) = &self.last
                else {
                    return Err("there is no recovery plan to acknowledge".into());
                };
                self.world.spec.recovery.acknowledged = vec![hash.clone()];
            }
            "run" => self.run(number(0).unwrap_or(60), out),
            "status" => self.status(out),
            other => return Err(format!("unknown command {other}")),
        }
        Ok(())
    }

    fn each(&mut self, names_used: &[&str], change: impl Fn(&mut World, usize)) -> Result<(), String> {
        for name in names_used {
            let i = self
                .world
                .members
                .iter()
                .position(|n| n.name == *name)
                .ok_or(format!("there is no member {name}"))?;
            change(&mut self.world, i);
        }
        Ok(())
    }

    fn set(&mut self, words: &[&str]) -> Result<(), String> {
        let spec = &mut self.world.spec;
        spec.generation += 1;
        let seconds = |text: &str| {
            text.parse()
                .map(Duration::from_secs)
                .map_err(|_| format!("{text} is not a number"))
        };
        match words {
            ["replicas", n] => spec.replicas = n.parse().map_err(|_| "replicas".to_string())?,
            ["bootstrap", "new"] => spec.bootstrap = Bootstrap::New,
            ["bootstrap", "optional", policy] => {
                spec.bootstrap = Bootstrap::Restore(crate::spec::RestoreSource {
                    from: crate::spec::BackupSource::Backup((*policy).to_owned()),
                    target: None,
                    cluster_id: None,
                    is_optional: true,
                    revision_bump: None,
                    skip_hash_check: false,
                });
            }
            ["repair", "manual"] => spec.repair.automatic = false,
            ["repair.after", n] => spec.repair.after = seconds(n)?,
            ["recovery", mode] => spec.recovery.automatic = *mode == "automatic",
            ["recovery.from", "backup"] => {
                spec.recovery.from = RecoveryPreference::Backup {
                    name: None,
                    target: None,
                }
            }
            ["recovery.from", "backup", name] => {
                spec.recovery.from = RecoveryPreference::Backup {
                    name: Some((*name).into()),
                    target: None,
                }
            }
            ["recovery.target", target] => {
                let target = crate::backups::continuous::Target::decode(target);
                spec.recovery.from = RecoveryPreference::Backup { name: None, target };
            }
            ["recovery.from", "survivor"] => spec.recovery.from = RecoveryPreference::Survivor,
            ["recovery.from", "salvage"] => spec.recovery.from = RecoveryPreference::Salvage,
            ["restore", request @ ..] => {
                spec.restore = Some(RestoreRequest(request.join(" "))).filter(|_| !request.is_empty())
            }
            ["rejected"] => spec.rejected = Some("spec.replicas is invalid".into()),
            ["fromBackup", "automatic"] => spec.recovery.from_backup_automatic = true,
            ["nospace", policy @ ("detect" | "auto")] => spec.maintenance.nospace_auto = *policy == "auto",
            ["corrupt", "detect"] => spec.maintenance.corrupt_replace = false,
            ["engine", "etcd"] => spec.engine = Engine::Etcd,
            ["engine", "etcd", version] => {
                spec.engine = Engine::Etcd;
                spec.version = Some((*version).into());
                spec.image = Some(format!("etcd:v{version}"));
            }
            ["engine", "quorate"] => (spec.engine, spec.version, spec.image) = (Engine::Quorate, None, None),
            ["flag", name, value] => {
                spec.extra_args.insert((*name).into(), (*value).into());
            }
            ["storage", gib] => {
                let gib: u64 = gib.parse().map_err(|_| "storage".to_string())?;
                spec.storage.size_bytes = gib << 30;
            }
            ["expansion", "replace"] => spec.storage.expands_in_place = false,
            ["quota", gib] => {
                let gib: u64 = gib.parse().map_err(|_| "quota".to_string())?;
                spec.options.quota_bytes = gib << 30;
            }
            ["compaction", n] => {
                spec.options.auto_compaction = AutoCompaction::Periodic(seconds(n)?);
                spec.options.compaction_is_explicit = true;
            }
            ["attempt", n] => {
                if let Mode::Migrating(migration) = &mut spec.mode {
                    migration.attempt = n.parse().map_err(|_| "attempt".to_string())?;
                }
            }
            ["update", "onDelete"] => spec.update.rolling = false,
            ["paused", on] => spec.paused = *on == "true",
            ["replace", name] => spec.replace_member = Some((*name).into()),
            ["leader", request @ ..] => spec.move_leader = Some(request.join(" ")),
            ["defrag", token @ ..] => spec.defrag_token = token.join(" "),
            ["deletion", policy] => {
                spec.deletion_policy = match *policy {
                    "retain" => DeletionPolicy::Retain,
                    "delete" => DeletionPolicy::Delete,
                    _ => DeletionPolicy::SnapshotThenDelete,
                }
            }
            ["deleted"] => spec.deleting = Some(self.world.now),
            other => return Err(format!("set {other:?}")),
        }
        Ok(())
    }

    /// Reconciles once a second and prints changes, until nothing has changed for `calm` seconds.
    fn run(&mut self, calm: u64, out: &mut String) {
        let mut printed = String::new();
        let mut quiet = 0;
        let start = self.world.now;
        while quiet < calm && self.world.now.since(start) < Duration::from_secs(1800) {
            self.world.tick();
            let (purged, backups) = (self.world.retired.len(), self.world.backups.len());
            let next = self.world.reconcile(Faults::None);
            for run in &self.world.backups[backups..] {
                let _ = writeln!(out, "backup {}: {:?}", run.name, run.phase);
            }
            if self.world.retired.len() < purged {
                let _ = writeln!(out, "purge {} retired volumes", purged - self.world.retired.len());
            }
            let line = match &next {
                Next::Settled => "settled".to_string(),
                Next::Take { step, reason } => format!("{step} [{}]", reason.name()),
                // The message of a wait contains a countdown: compare only its name.
                Next::Wait { reason, .. } => format!("wait: {}", reason.name()),
                Next::Blocked { reason } => format!("blocked: {}", reason.name()),
            };
            if line != printed {
                let text = match &next {
                    Next::Wait { reason, .. } => format!("wait: {reason} [{}]", reason.name()),
                    Next::Blocked { reason } => format!("blocked: {reason} [{}]", reason.name()),
                    Next::Settled | Next::Take { .. } => line.clone(),
                };
                let _ = writeln!(out, "{text}");
                printed = line;
            }
            let changing = matches!(next, Next::Take { .. });
            quiet = if changing { 0 } else { quiet + 1 };
            let done = next == Next::Settled && quiet > 3;
            let released = matches!(
                &next,
                Next::Take {
                    step: super::Step::Release { .. },
                    ..
                }
            );
            self.last = Some(next);
            if done || released {
                break;
            }
        }
    }

    fn status(&mut self, out: &mut String) {
        let state = self.world.observe();
        let plan = plan(&self.world.spec, &state, self.world.now);
        let status = &plan.status;
        let _ = writeln!(
            out,
            "{}: {} of {} voters ready",
            status.phase, status.ready_replicas, status.replicas
        );
        for member in &status.members {
            let _ = writeln!(out, "{member}");
        }
        if let Some(migration) = &status.migration {
            let _ = writeln!(out, "{}: {}", migration.stage, migration.message);
            for check in &migration.checks {
                let outcome = match &check.outcome {
                    Outcome::Passed => "ok".to_owned(),
                    Outcome::Failed(problem) => problem.clone(),
                    Outcome::Unchecked(why) => format!("not checked: {why}"),
                };
                let _ = writeln!(out, "- {}: {outcome}", check.name);
            }
        }
        let good = [
            "Available",
            "Ready",
            "QuorumHealthy",
            "AlarmsClear",
            "DataVerified",
            "PlatformReady",
            "StorageReady",
            "CertificatesValid",
            "BackupReady",
            "Spread",
        ];
        for c in status
            .conditions
            .iter()
            .filter(|c| c.kind != ConditionType::DataVerified || c.status == ConditionStatus::False)
        {
            if (c.status == ConditionStatus::True) != good.contains(&c.kind.name()) {
                let _ = writeln!(out, "{}={} {}: {}", c.kind, c.status, c.reason, c.message);
            }
        }
    }
}

fn goal(name: &str) -> Result<Goal, String> {
    match name {
        "join" => Ok(Goal::Join),
        "replace" => Ok(Goal::Replace),
        "leave" => Ok(Goal::Leave),
        other => Err(format!("unknown goal {other}")),
    }
}

/// Runs a script and returns it with its current output.
fn replay(text: &str) -> String {
    let mut script = Script::new();
    let mut replayed = String::new();
    let mut skip = false;
    let mut out = String::new();
    for line in text.lines() {
        match line {
            "----" => {
                let _ = writeln!(replayed, "----\n{}", out.trim_end());
                out.clear();
                skip = true;
            }
            "" => {
                skip = false;
                replayed.push('\n');
            }
            _ if skip => {}
            _ => {
                let _ = writeln!(replayed, "{line}");
                if !line.starts_with('#')
                    && let Err(error) = script.command(line, &mut out)
                {
                    let _ = writeln!(out, "error: {error}");
                }
            }
        }
    }
    replayed
}

#[test]
fn scripts_match_expected_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .expect("testdata exists")
        .flatten()
        .map(|e| e.path())
        .collect();
    files.sort();
    assert!(files.len() >= 10, "scripts are missing in {}", folder.display());
    let mut stale = Vec::new();
    for path in files {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).expect("a script can be read");
        let now = replay(&text);
        if option_env!("UPDATE").is_some() {
            std::fs::write(&path, &now).expect("a script can be written");
        } else if let Some((line, (was, is))) = text
            .lines()
            .chain([""])
            .zip(now.lines().chain([""]))
            .enumerate()
            .find(|(_, (a, b))| a != b)
        {
            stale.push(format!(
                "{name}, line {}: expected\n  {was}\ngot\n  {is}\nof\n{now}",
                line + 1
            ));
        }
    }
    assert!(stale.is_empty(), "{}", stale.join("\n"));
}
