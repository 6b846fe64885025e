//! Members as child processes under one directory of this machine: needs nothing but this binary.
//!
//! ```text
//! records   files of a cluster                  observe    directories, processes and members
//! secure    certificates on disk                members    create, start, stop, retire
//! presence  whether a member's data is there    backups    EtcdBackup objects and their work
//! up        `quorate local up`                  manifests  the file that it applies
//! clients   credentials of clients in the spec   external   external members
//! upstream  etcd's programs on PATH              observer   everything that only reads
//! surveys        reads the stores                credentials  passwords, keys and records
//! arguments, kept, ports, journal, lock, namespaces, unreadable
//! ```
//! Invariants:
//! 1. Members outlive the operator. An operator that was killed at any moment resumes from what it observes: nothing
//!    that matters is in memory only.
//! 2. A process is started on an empty data directory only if nothing was ever written there.
//! 3. Data is deleted only when a retired volume is purged, or by a deletion that the owner asked for.

pub mod arguments;
pub mod backups;
mod clients;
pub mod credentials;
mod external;
pub mod journal;
pub mod kept;
pub mod lock;
pub mod manifests;
mod members;
mod namespaces;
mod observe;
mod observer;
pub mod ports;
pub mod presence;
pub mod records;
mod removed_clients;
pub mod secure;
mod surveys;
mod unreadable;
pub mod up;
mod upstream;

use crate::api::events::EventReason;
use crate::api::status::EtcdClusterStatus;
use crate::api::status::MemberRole;
use crate::backup::jobs::run::SourceCluster;
use crate::etcd_client::login;
use crate::operator::reconciler::access::{self, AccessSync};
use crate::operator::reconciler::backups::JobInputs;
use crate::operator::reconciler::certificates::Rotations;
use crate::operator::reconciler::data_dir::Recovered;
use crate::operator::reconciler::runtime::{Error, Event, MemberRuntime, Runtime};
use crate::operator::reconciler::volume::{SalvageRecord, VolumeState};
use crate::operator::reconciler::{self, passwords};
use crate::planner::backup::Request;
use crate::planner::credentials::{Keeping, PeerPort};
use crate::planner::resources::template;
use crate::planner::spec::Engine;
use crate::planner::state::LogEnd;
use crate::planner::step::{CreateMode, StartMode};
use crate::planner::survey::SurveyJob;
use crate::planner::{ClusterSpec, ClusterState, Ensure, Journal, Next, Plan, Step, Timestamp};
use crate::system::environment::timestamp_of;
use crate::system::process::Programs;
use crate::system::{files, shell};
pub use observer::LocalObserver;
use records::{ClusterRecord, Layout};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;

/// `client.env` no longer names a member for this long before it is removed, so that clients can leave it.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// One cluster in a directory.
pub struct LocalRuntime {
    observer: LocalObserver,
    /// Notified when a process exits.
    wake: Arc<Notify>,
    /// Events are printed as well.
    verbose: bool,
    access: AccessSync,
    rotations: Rotations,
    sources: backups::Sources,
    /// The members that serve no clients, because they are learners.
    learners: Vec<String>,
}

impl LocalRuntime {
    /// Opens the cluster `name` under `directory`, and creates its record if there is none. `wake` is notified when a
    /// member's process exits. Without `verbose`, events are written to events.log only.
    pub fn open(
        directory: &Path,
        name: &str,
        programs: Programs,
        wake: Arc<Notify>,
        verbose: bool,
    ) -> Result<LocalRuntime, files::Error> {
        let observer = LocalObserver::open(directory, name, programs)?;
        let mut runtime = LocalRuntime {
            observer,
            wake,
            verbose,
            access: AccessSync::default(),
            rotations: Rotations::default(),
            sources: Arc::default(),
            learners: Vec::new(),
        };
        runtime.keep_unreadable_records()?;
        runtime.observer.record.save(runtime.layout())?;
        Ok(runtime)
    }

    pub fn layout(&self) -> &Layout {
        &self.observer.layout
    }

    /// Stops all processes and keeps their data. Returns the members that were running.
    pub async fn stop_all(&mut self) -> Vec<String> {
        let mut stopped = Vec::new();
        let names: Vec<String> = self.observer.record.volumes.keys().cloned().collect();
        let mut stopping = tokio::task::JoinSet::new();
        for name in names {
            if let Some(process) = self.observer.find_process(&name) {
                // Recorded first, so that the next observation does not report a crash.
                let _ = self.forget_process(&name);
                stopped.push(name);
                stopping.spawn(async move { process.stop(members::STOP_GRACE).await });
            }
        }
        stopping.join_all().await;
        stopped
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Error {
        Error::runtime(error)
    }
}

impl From<crate::operator::reconciler::data_dir::Error> for Error {
    fn from(error: crate::operator::reconciler::data_dir::Error) -> Error {
        Error::runtime(error)
    }
}

impl LocalRuntime {
    /// Tells the backup jobs how to reach the cluster.
    fn offer_to_backups(&self, plan: &Plan) {
        let observer = &self.observer;
        let inputs = JobInputs::new(
            &EtcdClusterStatus::from(plan),
            &observer.record.uid,
            observer.desired.created,
        );
        let source = SourceCluster {
            cluster: observer.desired.name.clone(),
            namespace: Some(observer.desired.namespace.clone()),
            site: observer.layout.site(),
            cluster_id: inputs.cluster_id,
            cluster_uid: inputs.cluster_uid.clone(),
            parent: inputs.parent(),
            undecided: inputs.undecided.clone(),
            settings: None,
            earlier_search: None,
            endpoints: inputs
                .voters
                .iter()
                .filter_map(|name| observer.endpoints.get(name).cloned())
                .collect(),
            connections: Arc::clone(&observer.connections),
        };
        self.sources.lock().insert(source.cluster.clone(), (source, inputs));
    }
}

impl Runtime for LocalRuntime {
    type Observer = LocalObserver;

    fn observer(&self) -> &LocalObserver {
        &self.observer
    }

    fn observer_mut(&mut self) -> &mut LocalObserver {
        &mut self.observer
    }

    async fn record_observation(&mut self, state: &mut ClusterState) -> Result<(), Error> {
        for (name, record) in std::mem::take(&mut self.observer.exits) {
            self.put_process_record(&name, &record)?;
        }
        self.observer.record.save_changes(&self.observer.layout)?;
        state
            .problems
            .extend(self.store_external_access().err().map(|error| error.to_string()));
        Ok(())
    }

    /// The lock of the directory keeps other operators out.
    async fn check_record(&mut self) -> Result<(), Error> {
        Ok(())
    }

    async fn create_backup(&mut self, request: &Request) -> Result<(), Error> {
        Ok(backups::create_requested(&self.observer.layout, request)?)
    }

    async fn persist(&mut self, journal: &Journal) -> Result<(), Error> {
        self.keep_unreadable_journal()?;
        Ok(journal::save(&self.observer.layout, journal)?)
    }

    async fn publish(&mut self, plan: &Plan) -> Result<(), Error> {
        let learners = plan
            .status
            .members
            .iter()
            .filter(|member| member.role == MemberRole::Learner);
        self.learners = learners.map(|member| member.name.clone()).collect();
        self.offer_to_backups(plan);
        self.write_client_env(plan)?;
        Ok(self.write_status(plan)?)
    }

    async fn emit(&mut self, event: &Event) {
        log_event(&self.observer.layout, event, self.verbose);
    }

    async fn run_surveys(&mut self, jobs: &[SurveyJob]) -> Vec<String> {
        let problem = self.observer.keep_surveys(jobs).err();
        Vec::from_iter(problem.map(|error| format!("cannot read the stores: {error}")))
    }

    async fn release(&mut self, delete_data: bool) -> Result<(), Error> {
        self.sources.lock().remove(&self.observer.desired.name);
        self.stop_all().await;
        if delete_data {
            // A backup's task may store a file during the first attempt. The next pass could not finish the deletion,
            // because its request is in this directory.
            let root = self.observer.layout.root();
            files::remove(root).or_else(|_| files::remove(root))?;
        }
        // As on Kubernetes, a deleted cluster has no status.
        Ok(files::remove(&self.observer.layout.file("status.yaml"))?)
    }
}

impl MemberRuntime for LocalRuntime {
    fn use_spec(&mut self, spec: Arc<ClusterSpec>) {
        self.observer.desired = spec;
    }

    async fn route_clients(&mut self, _service: &str, _to_new_members: bool) -> Result<(), Error> {
        Err(Error::refused("Services exist only on Kubernetes"))
    }

    async fn check_program(&mut self) -> Result<(), Error> {
        self.observer
            .server_program()
            .await
            .map(drop)
            .map_err(|error| Error::refused(error.to_string()))
    }

    async fn ensure(&mut self, ensure: &Ensure) -> Result<(), Error> {
        match ensure {
            Ensure::Certificates {
                tls,
                members,
                may_separate_cas,
            } => {
                let has_members = !members.is_empty();
                self.store_first_cas(tls, has_members).map_err(Error::runtime)?;
                let running: Vec<Timestamp> = self.observer.start_times();
                let mut desired = ClusterSpec::clone(&self.observer.desired);
                // A member with outdated settings may still run upstream etcd, which reads its CAs only when it starts.
                // Assuming that engine makes a CA rotation wait for restarts.
                if !self.all_run(&template(&desired)) {
                    desired.engine = Engine::Etcd;
                }
                // A missing volume gets no certificates: creating its directory again would hide the loss.
                let members: Vec<String> = members
                    .iter()
                    .filter(|name| self.observer.layout.member(name).is_dir())
                    .cloned()
                    .collect();

                secure::separate_cas(&self.observer.layout, &desired, *may_separate_cas).map_err(Error::runtime)?;
                let rotated =
                    secure::ensure(&self.observer.layout, &desired, tls, &members, &running).map_err(Error::runtime)?;
                self.observer
                    .connections
                    .trust(secure::access(&self.observer.layout, tls).map_err(Error::runtime)?);
                let shares_provided_ca = secure::shares_provided_ca(&self.observer.layout, tls)?;
                let issued = self.revoke_removed_clients().map_err(Error::runtime)?;
                self.rotations = rotated.rotations;
                issued.iter().for_each(|issued| self.rotations.note_issued(issued));
                // All members have the same address, so no name is known that only their certificates have.
                self.rotations.peer_port = Some(if shares_provided_ca {
                    PeerPort::Shared
                } else {
                    PeerPort::Separate
                });
                for message in rotated.messages {
                    log_event(
                        &self.observer.layout,
                        &Event::normal(EventReason::Certificates, message),
                        self.verbose,
                    );
                }
                Ok(())
            }
            Ensure::Login(settings) => passwords::ensure_login(self, settings).await,
            Ensure::Access {
                enabled,
                clients,
                cluster,
            } => access::ensure(self, *enabled, clients, *cluster).await,
            Ensure::ClientSecrets(clients) => self.publish_clients(clients).await,
            // Endpoints are published with the status. One machine has no Services, budgets or network policies.
            Ensure::PeerService
            | Ensure::ClientService(_)
            | Ensure::OrdinalNames
            | Ensure::NoOrdinalNames
            | Ensure::ImageTrial(_)
            | Ensure::InitialCluster { .. }
            | Ensure::DisruptionBudget { .. }
            | Ensure::UnboundVolumes
            | Ensure::NoDisruptionBudget
            | Ensure::NetworkPolicy { .. }
            | Ensure::NoNetworkPolicy => Ok(()),
        }
    }

    fn rotations(&self) -> Rotations {
        self.rotations.clone()
    }

    fn access(&self) -> &AccessSync {
        &self.access
    }

    async fn keep_credentials(&mut self, keeping: &Keeping) -> Result<reconciler::kept::Credentials, Error> {
        reconciler::kept::carry_out(self, keeping).await
    }

    async fn revoke_credentials(&mut self, token: &str) -> Result<(), Error> {
        secure::revoke(&self.observer.layout, &self.observer.desired, token).map_err(Error::runtime)?;
        passwords::revoke(self, token).await
    }

    /// A process needs only its binary, which [`MemberRuntime::check_program`] checks.
    async fn check_restart(&mut self, _member: &str, _start: &StartMode) -> Result<(), Error> {
        Ok(())
    }

    /// Each operation checks the member's directory itself.
    async fn check_volume(&mut self, _member: &str) -> Result<(), Error> {
        Ok(())
    }

    async fn resize_in_place(&mut self, _member: &str) -> Result<bool, Error> {
        Ok(false)
    }

    async fn expand_volume(&mut self, _member: &str, _bytes: u64) -> Result<(), Error> {
        Err(Error::refused("a directory cannot be expanded"))
    }

    async fn save_volume(&mut self, member: &str, state: VolumeState) -> Result<(), Error> {
        let Some(mut volume) = self.observer.record.volumes.get(member).cloned() else {
            return Ok(());
        };
        if state.refused.is_none() {
            volume.refused_print = None;
        } else if volume.state.refused.is_none() {
            volume.refused_print = presence::fingerprint(&self.observer.layout, member);
        }
        volume.state = state;
        Ok(self.observer.record.put_volume(&self.observer.layout, member, volume)?)
    }

    async fn is_running(&mut self, member: &str) -> Result<bool, Error> {
        Ok(self.observer.find_process(member).is_some())
    }

    async fn create_member(&mut self, member: &str, create: &CreateMode) -> Result<(), Error> {
        self.create(member, create).await
    }

    async fn start_member(&mut self, member: &str, start: &StartMode, state: VolumeState) -> Result<(), Error> {
        self.start(member, start, state).await
    }

    async fn stop_member(&mut self, member: &str) -> Result<(), Error> {
        self.stop(member).await
    }

    async fn drain_clients(&mut self, member: &str) {
        if self.observer.endpoints.contains_key(member) {
            tokio::time::sleep(DRAIN_TIME).await;
        }
    }

    async fn retire_member(&mut self, member: &str) -> Result<(), Error> {
        self.retire(member).await
    }

    async fn purge_volume(&mut self, member: &str, volume: &str) -> Result<(), Error> {
        Ok(self.purge(member, volume)?)
    }

    async fn inspect_data(&mut self, member: &str) -> Result<LogEnd, Error> {
        match self.data_dir(member).inspect().await {
            Err(error) if error.is_damage() => Err(Error::Damaged(error.to_string())),
            inspected => Ok(inspected?),
        }
    }

    async fn inspect_damage(&mut self, member: &str) -> Result<SalvageRecord, Error> {
        Ok(self
            .data_dir(member)
            .inspect_damage(&self.observer.layout.file("salvage.db"))
            .await?)
    }

    async fn recover_data(
        &mut self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> Result<Option<Recovered>, Error> {
        self.recover(member, above_revision, hash).await
    }
}

impl LocalRuntime {
    /// Writes the file that users source before they call etcdctl. It omits a member that is about to be removed.
    fn write_client_env(&self, plan: &Plan) -> Result<(), files::Error> {
        let leaving = match &plan.next {
            Next::Take { step, .. } => match step {
                Step::RemoveMember { name, .. } => Some(name),
                Step::RetireMember { member } => Some(&member.name),
                _ => None,
            },
            Next::Settled | Next::Wait { .. } | Next::Blocked { .. } => None,
        };

        // Learners are omitted too, because they serve no clients.
        let own = self
            .observer
            .record
            .volumes
            .iter()
            .filter(|(name, volume)| {
                volume.state.started
                    && self.observer.layout.member(name).is_dir()
                    && leaving != Some(name)
                    && !self.learners.contains(*name)
            })
            .map(|(_, volume)| arguments::client_url(&self.observer.desired, &volume.ports));
        let external = plan
            .status
            .members
            .iter()
            .filter(|m| m.id.is_some() && leaving != Some(&m.name) && !self.learners.contains(&m.name));
        let endpoints: Vec<String> = own
            .chain(external.filter_map(|member| member.external_url.clone()))
            .collect();
        if endpoints.is_empty() {
            return Ok(());
        }

        let mut text = format!("export ETCDCTL_ENDPOINTS={}\n", shell::quoted(&endpoints.join(",")));
        let external = if self.observer.desired.is_external() {
            self.observer.desired.external_source()
        } else {
            None
        };
        if self.observer.desired.tls.client.is_some() || external.is_some_and(|external| external.secret.is_some()) {
            let tls = self.observer.layout.file("tls");
            // The Secret of an external cluster may have only a CA. Then only `CACERT` is exported.
            let has_certificate = self.observer.desired.tls.client.is_some() || tls.join("client.crt").exists();
            let files = [("CACERT", "ca.crt"), ("CERT", "client.crt"), ("KEY", "client.key")];
            for (variable, file) in files.into_iter().take(if has_certificate { 3 } else { 1 }) {
                text.push_str(&format!("export ETCDCTL_{variable}={}\n", quoted(&tls.join(file))));
            }
        }

        if self.observer.desired.passwords.is_some() || external.is_some_and(|external| external.login.is_some()) {
            let directory = self.observer.layout.file(credentials::LOGIN);
            for (variable, file) in [("USER", login::USERNAME), ("PASSWORD", login::PASSWORD)] {
                // The shell drops the newlines at the end of a command's output. The dot protects those of the file.
                let (name, file) = (format!("ETCDCTL_{variable}"), quoted(&directory.join(file)));
                text.push_str(&format!(
                    "{name}=\"$(cat {file}; echo .)\"\nexport {name}=\"${{{name}%.}}\"\n"
                ));
            }
        }

        files::write(&self.observer.layout.file("client.env"), text.as_bytes()).map(drop)
    }

    fn client_endpoints(&self) -> Vec<String> {
        let is_fenced = |name| {
            self.observer
                .process_record(name)
                .is_ok_and(|record| record.fence_port.is_some())
        };
        let serving = self
            .observer
            .endpoints
            .iter()
            .filter(|(name, _)| !self.learners.contains(*name) && !is_fenced(name));
        serving.map(|(_, url)| url.clone()).collect()
    }

    fn write_status(&self, plan: &Plan) -> Result<(), files::Error> {
        let mut status = crate::api::status::EtcdClusterStatus::from(plan);
        status.endpoints = self.client_endpoints();
        let path = self.observer.layout.file("status.yaml");
        let text = serde_yaml::to_string(&status).map_err(|error| files::Error::Damaged {
            path: path.clone(),
            why: error.to_string(),
        })?;
        files::write_unsynced(&path, text.as_bytes())
    }
}

/// Appends an event to the log of a cluster, and prints it.
fn log_event(layout: &Layout, event: &Event, print: bool) {
    let time = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let name = layout
        .root()
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let line = format!("{time} {name} {event}");
    if print {
        crate::system::stdout::print_line(&line);
    }
    let path = layout.file("events.log");
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(&path);
    if let Err(error) = opened.and_then(|mut file| writeln!(file, "{line}")) {
        tracing::warn!("cannot write {}: {error}", path.display());
    }
}

/// Stops all members of all clusters in a directory that no operator manages. Returns their names.
pub async fn stop_directory(directory: &Path, programs: &Programs) -> Result<Vec<String>, lock::Error> {
    let _lock = lock::Lock::take(directory).await?;
    let mut stopped = Vec::new();
    let entries = std::fs::read_dir(directory).map_err(files::failed("list", directory))?;
    for entry in entries
        .flatten()
        .filter(|entry| entry.path().join("cluster.json").is_file())
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let mut cluster = LocalRuntime::open(directory, &name, programs.clone(), Arc::default(), false)?;
        stopped.extend(cluster.stop_all().await);
    }
    Ok(stopped)
}

/// Quotes a path for a POSIX shell.
fn quoted(path: &Path) -> String {
    shell::quoted(&path.display().to_string())
}

fn now() -> Timestamp {
    timestamp_of(SystemTime::now())
}

fn random_uid() -> String {
    format!("{:016x}", rand::random::<u64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::operator::reconciler::{Memory, reconcile};

    #[tokio::test]
    async fn reconciles_when_the_status_cannot_be_written() {
        let directory = tempfile::tempdir().unwrap();
        let programs = Programs::bundled(Path::new("unused"));
        let mut runtime = LocalRuntime::open(directory.path(), "db", programs, Arc::default(), false).unwrap();
        let text = "{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {name: db}, spec: {tls: {insecure: \
            true}}}";
        runtime
            .observer
            .update(&serde_yaml::from_str(text).unwrap(), Arc::default())
            .unwrap();
        std::fs::create_dir(runtime.layout().file("status.yaml")).unwrap();
        let outcome = reconcile(&mut runtime, &mut Memory::default()).await.unwrap();
        assert_eq!(
            outcome.step.map(|step| (step.kind, step.succeeded)),
            Some(("Record", true))
        );
        assert!(journal::load(runtime.layout()).unwrap().bootstrap.is_some());
        let events = std::fs::read_to_string(runtime.layout().file("events.log")).unwrap();
        assert!(events.contains("cannot publish the status"), "{events}");
    }
}
