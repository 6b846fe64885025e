//! The steps that give a cluster other data, and the rules for what the planner may choose in each.

use super::check::{self, Rule, Violation};
use super::model::{Model, Position};
use super::operator::{Choice, REPAIR_AFTER, User};
use super::policy::{self, CLUSTER, HOUR};
use super::steps::Background;
use super::store::Body;
use super::world::{Cluster, PAUSE, World, choose};
use proto::mvccpb::event::EventType;
use quorate::api::continuous::RestoreTarget;
use quorate::api::etcd_cluster::FromBackup;
use quorate::backup::artifact::manifest::SUFFIX;
use quorate::planner::backup::Phase;
use quorate::planner::continuous::Target;

/// What the manifests of a rebuild ask for.
#[derive(Clone, Copy, Debug)]
pub enum Manifests {
    Latest,
    Target {
        pick: usize,
    },
    /// They still have the target of the last rebuild, if it had one.
    Unchanged,
}

impl World {
    /// A point that a policy advertises in a store that is up.
    fn advertised(&self, pick: usize) -> Option<(Target, Position)> {
        let policies = self.cluster.policies.iter();
        let policies = policies.filter(|policy| self.cloud.open(&policy.object.spec.destination).is_some());
        let windows: Vec<_> = policies.flat_map(|policy| self.windows(policy)).collect();
        let targets = windows.iter().flat_map(|window| check::targets(self, window));
        choose(targets.map(|(target, position, _)| (target, position)).collect(), pick)
    }

    /// Continues with the chosen data. The stores learn of that only when the operator next runs its jobs.
    fn start_from(&mut self, choice: Choice) -> Result<(), Violation> {
        check::start_revision(self, choice.start)?;
        self.now += PAUSE;
        let cluster = &mut self.cluster;
        cluster.model.start_branch(choice.start, choice.restored.data, self.now);
        cluster.model.note_origin(choice.restored.position, cluster.created);
        cluster.provenance = choice.provenance;
        // The recovery ends when its member serves.
        cluster.journal.cluster_id = Some(quorate::planner::ClusterId(cluster.model.head().position.0));
        (cluster.journal.recovery, cluster.object.spec.recovery.acknowledge) = (None, None);
        self.request_rollback(None);
        self.observe();
        Ok(())
    }

    fn roll_back(&mut self, request: String, expected: Position, has_quorum: bool) -> Result<(), Violation> {
        let journal = self.cluster.journal.clone();
        self.request_rollback(Some(request.clone()));
        let members = if has_quorum {
            self.healthy_members()
        } else {
            self.members_after_loss(None)
        };
        self.cluster.object.spec.recovery.from_backup = FromBackup::Acknowledge;
        let choice = self.choose(members, None, User::ApprovesAtOnce)?;
        let refused = || Rule::AdvertisedPointRestores.broken(format!("{request}: {}", self.refusal));
        let choice = choice.ok_or_else(refused)?;
        check::exact(&self.cluster.model, &choice.restored, expected, &request)?;
        self.cluster.journal.members = journal.members;
        self.start_from(choice)
    }

    pub fn roll_back_to_point(&mut self, pick: usize, has_quorum: bool) -> Result<(), Violation> {
        let Some((target, expected)) = self.advertised(pick) else {
            return Ok(());
        };
        let skip = if pick.is_multiple_of(2) && self.are_stores_up() {
            ""
        } else {
            " no-backup"
        };
        self.count(
            if has_quorum {
                "rollbacks"
            } else {
                "rollbacks without quorum"
            },
            1,
        );
        self.roll_back(
            format!("daily {} at={}{skip}", self.now, target.encode()),
            expected,
            has_quorum,
        )
    }

    pub fn roll_back_to_backup(&mut self, pick: usize) -> Result<(), Violation> {
        let policy = &mut self.cluster.policies[0];
        policy.check_backups(&self.cloud);
        let destination = &policy.object.spec.destination;
        // A backup in a previous destination keeps the credentials that it was taken with.
        let here = policy
            .backups
            .iter()
            .filter(|backup| backup.spec.destination.is_same_place(destination));
        let runs = here
            .filter_map(quorate::api::convert::run)
            .filter(|run| run.phase == Phase::Completed);
        let Some(run) = choose(runs.collect(), pick).filter(|_| self.cloud.open(destination).is_some()) else {
            return Ok(());
        };
        self.count("rollbacks to a backup", 1);
        let expected = (run.stored.cluster_id.unwrap().0, run.stored.revision);
        self.roll_back(format!("{} {} no-backup", run.name, self.now), expected, true)
    }

    /// Loses the quorum. With `lag`, a member survives that lacks so many revisions.
    pub fn recover(&mut self, lag: Option<usize>, user: User, is_automatic: bool) -> Result<(), Violation> {
        self.observe();
        let model = &self.cluster.model;
        let (id, journal) = (model.head().position.0, self.cluster.journal.clone());
        let survivor = lag
            .and_then(|lag| model.branch(id).rev().take(lag + 1).last())
            .map(|commit| commit.position);
        self.cluster.object.spec.recovery.from_backup = if is_automatic {
            FromBackup::Automatic
        } else {
            FromBackup::Acknowledge
        };
        let members = self.members_after_loss(survivor.map(|(_, revision)| revision));
        let Some(choice) = self.choose(members, survivor, user)? else {
            // The members return.
            self.cluster.journal = journal;
            return Rule::NothingIsDiscarded.require(survivor.is_none() && !self.was_settled, || self.refusal.clone());
        };
        let (restored, what) = (choice.restored.position, format!("the recovery \"{}\"", choice.text));
        check::exact(&self.cluster.model, &choice.restored, restored, &what)?;
        let stored = self
            .evidence()
            .filter(|object| object.position.0 == id && !matches!(object.body, Body::Mark));
        let newest = stored.map(|object| object.position).max().max(survivor);
        // After damage, or beside encrypted data, stored writes may be out of reach. The user must then accept their loss.
        let is_accepted =
            choice.is_approved && (self.cloud.has_damage() || !self.cloud.keys.is_empty() || !self.was_settled);
        let model = &self.cluster.model;
        let keeps = |held: Option<Position>| {
            held.is_none_or(|held| {
                model.written_at(restored) == model.written_at(held) || (restored.0 == id && restored.1 > held.1)
            })
        };
        Rule::NothingIsDiscarded.require(keeps(survivor) && (keeps(newest) || is_accepted), || {
            format!("{what} yields {restored:?}, but the survivor has {survivor:?} and the sources have {newest:?}")
        })?;
        let line = self.cluster.model.line();
        Rule::LatestIsCurrent.require(
            choice.is_approved && self.cloud.has_damage()
                || line.iter().any(|(id, cut)| restored.0 == *id && restored.1 <= *cut),
            || format!("{what} yields {restored:?}, which a rollback has discarded"),
        )?;
        self.check_delay(&choice, user, &what)?;
        let event = match survivor {
            Some(survivor) if restored != survivor => "survivors that lack archived writes",
            Some(_) => "recoveries from a member",
            None => "recoveries from the store",
        };
        self.count(event, 1);
        self.start_from(choice)
    }

    /// A store that is down is waited for, but not for longer than `repair.after`, and the plan names it.
    fn check_delay(&mut self, choice: &Choice, user: User, what: &str) -> Result<(), Violation> {
        if self.are_stores_up() {
            return Ok(());
        }
        self.count("restores beside a store that is down", 1);
        let is_in_time = (REPAIR_AFTER..REPAIR_AFTER + 30_000).contains(&choice.waited);
        Rule::UnreadableIsNotEmpty.require(
            choice.text.contains("cannot be read") && (choice.is_approved || is_in_time),
            || {
                format!(
                    "a store is down, and {what} has waited {} ms for it ({user:?})",
                    choice.waited
                )
            },
        )
    }

    /// The cluster as its manifests create it again, on this machine or on another one.
    fn recreated(&self, model: Model) -> Cluster {
        let mut cluster = Cluster::new(model, self.now);
        cluster
            .object
            .spec
            .bootstrap
            .clone_from(&self.cluster.object.spec.bootstrap);
        cluster.policies = self
            .cluster
            .policies
            .iter()
            .map(|policy| policy.recreated(self.now))
            .collect();
        cluster
    }

    pub fn rebuild(&mut self, hours: u64, manifests: Manifests) -> Result<(), Violation> {
        let point = match manifests {
            Manifests::Latest => None,
            Manifests::Target { pick } => self.advertised(pick),
            Manifests::Unchanged => self.cluster.target,
        };
        self.now += hours * HOUR + PAUSE;
        let new = self.recreated(self.cluster.model.clone());
        let lost = std::mem::replace(&mut self.cluster, new);
        self.cluster.set_target(point, None);
        let mut choice = self.choose(Vec::new(), None, User::Waits)?;
        // The user picks the side of a fork.
        if choice.is_none() && self.refusal.contains("clusterID") {
            self.count("rebuilds that wait for a cluster id", 1);
            self.cluster = self.recreated(lost.model.clone());
            let stored = check::newest_stored(self).map(|(id, _)| id);
            self.cluster.set_target(point, point.map(|(_, (id, _))| id).or(stored));
            choice = self.choose(Vec::new(), None, User::Waits)?;
        }
        let Some(choice) = choice.filter(|choice| !check::is_unrecognizable_clone(self, choice.restored.position))
        else {
            let is_promised = matches!((manifests, point), (Manifests::Target { .. }, Some(_))) && self.are_stores_up();
            self.cluster = lost;
            return Rule::AdvertisedPointRestores.require(!is_promised, || format!("{point:?}: {}", self.refusal));
        };
        let (restored, what) = (choice.restored.position, format!("the rebuild for {point:?}"));
        if choice.provenance.is_none() {
            let is_empty = self.are_stores_up() && self.evidence().next().is_none();
            self.cluster = lost;
            return Rule::UnreadableIsNotEmpty.require(is_empty, || "the cluster starts empty".to_owned());
        }
        match point {
            None => check::latest(self, &choice.restored, false)?,
            Some((_, expected)) => {
                check::exact(&self.cluster.model, &choice.restored, expected, &what)?;
                let model = &self.cluster.model;
                let is_later_write = |position: Position| {
                    model.at(position).is_some_and(|commit| !commit.events.is_empty())
                        && model.incarnation(position.0) > model.incarnation(restored.0)
                };
                let descendant = self
                    .evidence()
                    .map(|object| object.position)
                    .find(|position| is_later_write(*position));
                Rule::NoSilentReturn.require(choice.is_approved || descendant.is_none(), || {
                    format!("{what} goes back behind {descendant:?} without approval")
                })?;
                self.count("rebuilds behind a descendant", usize::from(descendant.is_some()));
            }
        }
        self.check_delay(&choice, User::Waits, &what)?;
        self.count("rebuilds", 1);
        self.start_from(choice)
    }

    /// Runs `work` on the second cluster.
    pub fn on_drill<T>(&mut self, work: impl FnOnce(&mut World) -> T) -> Option<T> {
        let drill = self.drill.take()?;
        let production = std::mem::replace(&mut self.cluster, drill);
        let (counts, is_settled) = (self.counts.clone(), self.is_settled);
        let result = work(self);
        (self.counts, self.is_settled) = (counts, is_settled);
        self.drill = Some(std::mem::replace(&mut self.cluster, production));
        Some(result)
    }

    /// Applies the same manifests on a second machine, or ends the cluster there.
    pub fn toggle_drill(&mut self) -> Result<(), Violation> {
        if self.drill.take().is_some() || !self.are_stores_up() {
            return Ok(());
        }
        let mut drill = self.recreated(Model::with_salt(self.now));
        drill.set_target(None, Some(self.cluster.model.head().position.0));
        self.drill = Some(drill);
        let start = |world: &mut World| {
            let Some(choice) = world.choose(Vec::new(), None, User::ApprovesAtOnce)? else {
                return Ok(false);
            };
            world.start_from(choice)?;
            world.run_background(Background::RecordersAndOperator);
            world.write(0..3, EventType::Put, Background::Recorders);
            Ok(true)
        };
        match self.on_drill(start).transpose()? {
            Some(true) => self.count("drills", 1),
            Some(false) | None => self.drill = None,
        }
        Ok(())
    }

    /// Another environment stores a cluster with the same name below the prefix.
    pub fn add_neighbour(&mut self, pick: usize) {
        let Some(access) = self.cloud.open(&self.cluster.policies[0].object.spec.destination) else {
            return;
        };
        let key = format!(
            "{}/{CLUSTER}/daily-{:x}.db.zst",
            ["staging", CLUSTER][pick % 2],
            self.now
        );
        let state = ((1, 7), self.now);
        let manifest = policy::manifest("daily-203001010000", &key, state.0, self.now);
        let objects = [
            (key.clone(), Body::Snapshot(Default::default())),
            (key + SUFFIX, Body::Manifest(manifest.into())),
        ];
        for (key, body) in objects {
            self.cloud.put(&access, key, body, state);
        }
    }
}

impl Cluster {
    fn set_target(&mut self, point: Option<(Target, Position)>, cluster_id: Option<u64>) {
        self.target = point;
        let restore = self.object.spec.bootstrap.as_mut().unwrap().restore.as_mut().unwrap();
        restore.cluster_id = cluster_id.map(|id| format!("{id:x}"));
        restore.target = point.map(|(target, (_, revision))| match target {
            Target::Time(time) => RestoreTarget {
                time: Some(time.exact()),
                revision: None,
            },
            _ => RestoreTarget {
                time: None,
                revision: Some(revision),
            },
        });
    }
}
