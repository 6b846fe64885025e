//! Creates, starts and stops members: one directory and one process each.
//!
//! Invariants:
//! 1. Directories are moved by rename: one is in use, retired or being created, never half of it.
//! 2. A process is started only on the member's own data.

use super::presence::{self, Presence};
use super::records::{ProcessRecord, RetiredRecord, VolumeRecord};
use super::{LocalRuntime, arguments, now, ports::Ports, random_uid};
use crate::api::events::EventReason;
use crate::backup::recovery::restore::{self, Fetched};
use crate::operator::reconciler::data_dir;
use crate::operator::reconciler::data_dir::{DataDir, NewMember, PrivatePorts, RevisionFloor};
use crate::operator::reconciler::runtime::{Error, Event, MemberRuntime, Runtime};
use crate::operator::reconciler::volume::{Refusal, VolumeState};
use crate::planner::resources::{member_variables, template};
use crate::planner::spec::Bootstrap;
use crate::planner::step::RestoreData;
use crate::planner::step::{CreateMode, StartMode};
use crate::system::clock;
use crate::system::files;
use crate::system::process::{self, RunningProcess};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Time to transfer the leadership and close all files before a member is killed.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(15);
/// A first start has written its log, or exited, within this time. A joining member calls the others first.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(20);

impl LocalRuntime {
    pub(super) fn data_dir(&self, member: &str) -> DataDir {
        DataDir {
            root: self.observer.layout.member(member),
            programs: self.observer.programs.clone(),
        }
    }

    /// Creates a member's directory: complete in a staging directory, then renamed.
    pub(super) async fn create(&mut self, member: &str, create: &CreateMode) -> Result<(), Error> {
        let place = self.observer.layout.member(member);
        if self.observer.record.retired.contains_key(member) || place.exists() {
            return Err(Error::refused(format!("a volume named {member} exists")));
        }

        let mut ports = Ports::find(self.observer.layout.root(), &self.ports_in_use()).map_err(Error::runtime)?;
        // A recovery replaces all members, and no Service redirects their clients. The new member therefore takes over
        // the client port of the oldest one.
        let previous = self
            .observer
            .record
            .volumes
            .values()
            .min_by_key(|volume| volume.created);
        if let Some(previous) = previous
            && create.recovery().is_some()
        {
            ports.client = previous.ports.client;
        }

        let mut volume = VolumeRecord {
            uid: random_uid(),
            cluster: self.observer.record.uid.clone(),
            created: now().0,
            ports,
            own_disk: false,
            refused_print: None,
            state: VolumeState::created(create),
        };

        // A member's directory must never be half complete, so it is built elsewhere and then renamed.
        let stage = self.observer.layout.file("staging").join(member);
        files::remove(&stage)?;
        files::make_directory(&stage)?;
        if let CreateMode::Restored {
            data,
            token,
            above_revision,
            revision_bump,
            skip_hash_check,
            ..
        } = create
        {
            self.require_login()?;
            let snapshot = stage.join("snapshot.db");
            let fetched = self.fetch(data, &snapshot).await;
            if fetched.is_err() {
                files::remove(&stage)?;
            }
            let fetched = fetched?;
            let event = Event {
                normal: fetched.provenance.warning.is_none(),
                ..Event::normal(EventReason::BackupFound, format!("found {fetched}"))
            };
            if !fetched.is_empty || matches!(self.observer.desired.bootstrap, Bootstrap::Restore(_)) {
                self.emit(&event).await;
            }

            let dir = DataDir {
                root: stage.clone(),
                programs: self.observer.programs.clone(),
            };
            let floor = RevisionFloor {
                above: *above_revision,
                bump: *revision_bump,
            };
            let peer_url = arguments::peer_url(&self.observer.desired, &ports);
            let restored = NewMember::new(member, &peer_url, token, self.users());
            volume.state.provenance = dir
                .restore(&restored, &snapshot, fetched, floor, *skip_hash_check)
                .await?;
            (volume.state.started, volume.state.wrote) = (true, true);
        }

        files::write_json(&stage.join("volume.json"), &volume)?;
        files::make_directory(&self.observer.layout.file("members"))?;
        files::rename(&stage, &place)?;
        Ok(self.observer.record.put_volume(&self.observer.layout, member, volume)?)
    }

    /// Writes the data to restore into a snapshot file, and describes it.
    async fn fetch(&self, data: &RestoreData, into: &Path) -> Result<Fetched, Error> {
        match data {
            RestoreData::Backup(plan) => self.observer.download(plan, into).await,
            RestoreData::Salvage { member, expected } => {
                let fetched = self.data_dir(member).fetch_salvaged(member, expected, into).await?;
                fetched.map_err(Error::Unusable)
            }
            RestoreData::Empty => restore::write_empty(into).await.map_err(Error::runtime),
        }
    }

    /// Ports of all volumes of all clusters in the same directory.
    pub(super) fn ports_in_use(&self) -> BTreeSet<u16> {
        let directory = self
            .observer
            .layout
            .root()
            .parent()
            .unwrap_or(self.observer.layout.root());
        let siblings = std::fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| {
                files::read_json::<super::ClusterRecord>(&entry.path().join("cluster.json"))
                    .ok()
                    .flatten()
            });
        siblings
            .flat_map(|record| record.volumes.into_values())
            .chain(self.observer.record.volumes.values().cloned())
            .flat_map(|volume| volume.ports.all())
            .collect()
    }

    /// Starts a member's process and stores its volume's `state`. A member that resumes must have its own write-ahead
    /// log, and one that bootstraps or joins must have none.
    pub(super) async fn start(&mut self, member: &str, start: &StartMode, state: VolumeState) -> Result<(), Error> {
        if self.observer.find_process(member).is_some() {
            return Err(Error::refused(format!("{member} is running")));
        }

        let volume = self.observer.record.volumes[member].clone();
        let resumes = matches!(start, StartMode::Resume | StartMode::Fenced);
        match presence::of_log(&self.observer.layout, member, volume.own_disk) {
            Presence::Inaccessible(why) => return Err(Error::refused(why)),
            Presence::Absent if resumes => return Err(Error::refused("the member has no data to resume from")),
            Presence::Present if !resumes => return Err(Error::refused("its data directory is not empty")),
            Presence::Present | Presence::Absent => {}
        }

        if let Some(port) = volume.ports.busy() {
            return Err(Error::refused(format!(
                "port {port} of 127.0.0.1, which belongs to {member}, is in use by another process: stop that process \
                 (`ss -ltnp` shows it)"
            )));
        }
        if resumes {
            self.check_identity(member).await?;
        }
        let server = self
            .observer
            .server_program()
            .await
            .map_err(|error| Error::refused(error.to_string()))?;

        let fence_port = (*start == StartMode::Fenced)
            .then(|| self.unused_fence_port())
            .transpose()?;

        // The state guards the data, so it is stored before the process can write.
        self.save_volume(member, state).await?;
        let arguments = arguments::arguments(
            &self.observer.desired,
            &self.observer.layout,
            member,
            &volume.ports,
            start,
            fence_port,
        );

        let previous = self.observer.process_record(member)?;
        let template = template(&self.observer.desired);
        let record = ProcessRecord {
            // `template` is the hash of the settings. Exits under previous settings do not count against new ones.
            restarts: if previous.template == template {
                previous.restarts
            } else {
                0
            },
            desired: true,
            template,
            fence_port,
            since: now(),
            log_from: process::length(&self.observer.layout.of(member, "log")),
            ended: None,
            ..previous
        };
        self.put_process_record(member, &record)?;

        let (process, exit) = process::start(
            &server,
            &arguments,
            &member_variables(&self.observer.desired),
            &self.observer.layout.of(member, "log"),
            &self.observer.layout.of(member, "pid"),
            Arc::clone(&self.wake),
        )?;
        let running = RunningProcess { process, exit };
        self.observer.processes.insert(member.to_owned(), running);
        // The connection to the previous process would wait out its back-off before it dials again.
        self.observer.connections.forget(&arguments::listen_url(
            &self.observer.desired,
            &volume.ports,
            fence_port,
        ));

        if !resumes {
            // Record the first write at once. If the data vanished before the next observation, the empty directory
            // would look new instead of lost.
            self.wait_for_first_write(member).await?;
        }
        Ok(())
    }

    fn unused_fence_port(&self) -> Result<u16, Error> {
        // A member that was just fenced may not have bound its port yet.
        let mut taken = self.ports_in_use();
        for name in self.observer.record.volumes.keys() {
            taken.extend(self.observer.process_record(name)?.fence_port);
        }
        let ports = Ports::find(self.observer.layout.root(), &taken).map_err(Error::runtime)?;
        // Clients may still have the client port of a former member.
        Ok(ports.metrics)
    }

    /// Whether all running members were started with this template.
    pub(super) fn all_run(&self, template: &str) -> bool {
        let mut names = self.observer.record.volumes.keys();
        names.all(|name| {
            let record = self.observer.process_record(name).unwrap_or_default();
            !record.desired || record.template == template
        })
    }

    /// Refuses to start on another member's data: a directory that was swapped would serve another cluster's content at
    /// this member's address.
    async fn check_identity(&mut self, member: &str) -> Result<(), Error> {
        let mut volume = self.observer.record.volumes[member].clone();
        let (Some(id), Some(cluster)) = (volume.state.member_id, volume.state.cluster_id) else {
            return Ok(());
        };
        let dir = self.data_dir(member);
        // The server judges an unreadable log itself: it repairs what it can, and reports the rest.
        let Ok(found) = dir.identity().await else {
            return Ok(());
        };
        if found.member_id == id && found.cluster_id == cluster {
            return Ok(());
        }
        let owner = format!("member {} of cluster {}", found.member_id, found.cluster_id);
        let why = format!(
            "{} holds the data of {owner}, and {member} is member {id} of cluster {cluster}: put its own data back",
            dir.data().display()
        );
        volume.state.refused = Some(Refusal::Foreign(owner));
        volume.refused_print = presence::fingerprint(&self.observer.layout, member);
        self.observer.record.put_volume(&self.observer.layout, member, volume)?;
        Err(Error::refused(why))
    }

    async fn wait_for_first_write(&mut self, member: &str) -> Result<(), Error> {
        let end = clock::now() + FIRST_WRITE_TIMEOUT;
        while clock::now() < end && self.observer.find_process(member).is_some() {
            if presence::of_log(&self.observer.layout, member, false) == Presence::Present {
                let mut state = self.observer.record.volumes[member].state.clone();
                state.wrote = true;
                return self.save_volume(member, state).await;
            }
            clock::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Does nothing if the member's directory is gone.
    pub(super) fn put_process_record(&self, name: &str, record: &ProcessRecord) -> Result<(), files::Error> {
        if self.observer.layout.member(name).is_dir() {
            files::write_json(&self.observer.layout.of(name, "process.json"), record)?;
        }
        Ok(())
    }

    /// Records that the member is meant to be stopped.
    pub(super) fn forget_process(&mut self, name: &str) -> Result<(), files::Error> {
        self.observer.processes.remove(name);
        let record = ProcessRecord {
            desired: false,
            ..self.observer.process_record(name)?
        };
        self.put_process_record(name, &record)
    }

    pub(super) async fn stop(&mut self, member: &str) -> Result<(), Error> {
        let process = self.observer.find_process(member);
        self.forget_process(member)?;
        if let Some(process) = process {
            process.stop(STOP_GRACE).await;
            if process.alive() {
                return Err(Error::runtime(format!(
                    "cannot stop process {} of {member}",
                    process.pid
                )));
            }
        }
        Ok(())
    }

    pub(super) async fn recover(
        &mut self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> Result<Option<data_dir::Recovered>, Error> {
        let private = Ports::find(self.observer.layout.root(), &self.ports_in_use()).map_err(Error::runtime)?;
        let private = PrivatePorts {
            client: private.client,
            peer: private.peer,
        };
        let peer_url = arguments::peer_url(&self.observer.desired, &self.observer.record.volumes[member].ports);
        let survivor = NewMember::new(
            member,
            &peer_url,
            &format!("{}-{hash}", self.observer.record.uid),
            self.users(),
        );
        let dir = self.data_dir(member);
        Ok(dir.recover(&survivor, above_revision, hash, private).await?)
    }

    pub(super) async fn retire(&mut self, member: &str) -> Result<(), Error> {
        self.stop(member).await?;
        let Some(volume) = self.observer.record.volumes.get(member).cloned() else {
            return Ok(());
        };
        let directory = self.observer.layout.member(member);
        if directory.is_dir() {
            files::make_directory(&self.observer.layout.file("retired"))?;
            files::rename(&directory, &self.observer.layout.retired(member))?;
        }
        self.observer.record.volumes.remove(member);
        let retired = RetiredRecord {
            uid: volume.uid,
            member_id: volume.state.member_id,
            cluster_id: volume.state.cluster_id,
            at: now(),
        };
        self.observer.record.retired.insert(member.to_owned(), retired);
        self.observer.health.remove(member);
        Ok(self.observer.record.save(&self.observer.layout)?)
    }

    /// Deletes the data of a retired volume.
    pub(super) fn purge(&mut self, member: &str, volume: &str) -> Result<(), files::Error> {
        if self
            .observer
            .record
            .retired
            .get(member)
            .is_some_and(|retired| retired.uid == volume)
        {
            files::remove(&self.observer.layout.retired(member))?;
            self.observer.record.retired.remove(member);
            self.observer.record.save(&self.observer.layout)?;
        }
        Ok(())
    }
}
