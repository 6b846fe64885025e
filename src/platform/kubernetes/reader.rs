//! A pod that reads a store for the plugin. It has the credentials, the identity and the network of a backup pod, which the
//! user's machine may lack.
//!
//! Invariant: results travel through `exec`, so no value reaches a container log.

use super::operator::releases;
use crate::api::EtcdBackup;
use crate::backup::continuous::query::Query;
use crate::controller::backups::pod::{self, CONTAINER, Origin};
use crate::planner::resources::short_hash;
use crate::platform::{KnownCluster, Store};
use crate::reconciler::backups::{Attempt, Purpose};
use crate::runtime::kubernetes::{containers, pod_security};
use anyhow::{Context, bail};
use async_trait::async_trait;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, DeleteParams, PostParams};
use kube::{Api, Client, ResourceExt};
use std::fs::File;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const BINARY: &str = "/usr/local/bin/quorate";
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The kubelet ends the pod after this many seconds, if the plugin was interrupted.
const LIFETIME: i64 = 3 * 3600;

/// A store that is read by a pod, which starts with the first query.
pub struct PodStore {
    client: Client,
    /// The pod has the settings of this backup.
    backup: EtcdBackup,
    origin: Origin,
    image: Option<String>,
    reader: Option<Reader>,
}

impl PodStore {
    pub fn new(client: Client, cluster: &KnownCluster, backup: &EtcdBackup, image: Option<&str>) -> PodStore {
        let of_cluster = cluster.object.iter().flat_map(|object| &object.spec.image_pull_secrets);
        let pull_secrets = backup.spec.image_pull_secrets.iter().chain(of_cluster);
        PodStore {
            client,
            backup: backup.clone(),
            origin: Origin {
                pull_secrets: pull_secrets.cloned().collect(),
                db_bytes: cluster.status.db_size,
                ..Origin::default()
            },
            image: image.map(str::to_owned),
            reader: None,
        }
    }
}

#[async_trait(?Send)]
impl Store for PodStore {
    async fn query(&mut self, query: &Query, out: &File) -> anyhow::Result<()> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => Reader::create(&self.client, &self.backup, &self.origin, self.image.as_deref()).await?,
        };
        self.reader.insert(reader).query(query, out).await
    }

    async fn close(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.delete().await;
        }
    }
}

struct Reader {
    pods: Api<Pod>,
    name: String,
    source: String,
}

/// The image of the policy's recorder, or else that of the operator.
async fn image(client: &Client, namespace: &str, policy: &EtcdBackup) -> anyhow::Result<String> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let recorder = pods.get_opt(&pod::name(&policy.name_any(), Purpose::Record)).await?;
    if let Some(image) = recorder.and_then(|pod| containers::spec(&pod, CONTAINER)?.image.clone()) {
        return Ok(image);
    }
    for (namespace, lease) in releases(client, namespace).await? {
        let lease = Api::<Lease>::namespaced(client.clone(), &namespace).get(&lease).await?;
        let holder = lease.spec.and_then(|spec| spec.holder_identity).unwrap_or_default();
        let Some((name, _)) = holder.rsplit_once('_') else {
            continue;
        };
        let operator = Api::<Pod>::namespaced(client.clone(), &namespace).get_opt(name).await?;
        let containers = operator
            .and_then(|pod| pod.spec)
            .into_iter()
            .flat_map(|spec| spec.containers);
        let mut variables = containers.flat_map(|container| container.env.unwrap_or_default());
        if let Some(image) = variables
            .find(|variable| variable.name == "QUORATE_IMAGE")
            .and_then(|found| found.value)
        {
            return Ok(image);
        }
    }
    bail!("no operator is running")
}

impl Reader {
    /// Creates the pod. It must be deleted with [`Reader::delete`].
    async fn create(
        client: &Client,
        backup: &EtcdBackup,
        origin: &Origin,
        given: Option<&str>,
    ) -> anyhow::Result<Reader> {
        let namespace = backup.namespace().unwrap_or_default();
        let image = match given {
            Some(image) => image.to_owned(),
            None => image(client, &namespace, backup)
                .await
                .context("the operator's image is unknown: set --image")?,
        };
        let attempt = Attempt {
            purpose: Purpose::Check,
            number: 1,
            basis: String::new(),
        };
        let mut pod = pod::render(backup, &attempt, origin, &image);
        let name = format!("quorate-history-{}", short_hash(&rand::random::<u64>().to_string()));
        let source = format!("--source={}", serde_json::to_string(&backup.spec.destination)?);
        pod.metadata.name = Some(name.clone());
        pod.labels_mut().remove(pod::BACKUP_LABEL);
        let spec = pod.spec.get_or_insert_default();
        spec.active_deadline_seconds = Some(LIFETIME);
        spec.containers[0].args = Some(vec!["read-history".to_owned(), source.clone()]);
        let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
        eprintln!(
            "starting pod {name} to read the store of EtcdBackup {}",
            backup.name_any()
        );
        pod_security::create(client, &PostParams::default(), &pod)
            .await
            .context("creating the pod that reads the store")?;
        Ok(Reader { pods, name, source })
    }

    async fn wait_for_start(&self) -> anyhow::Result<()> {
        let end = Instant::now() + START_TIMEOUT;
        loop {
            let pod = self.pods.get(&self.name).await?;
            let state = containers::status(&pod, CONTAINER)
                .and_then(|container| container.state.clone())
                .unwrap_or_default();
            let status = pod.status.unwrap_or_default();
            if state.running.is_some() {
                return Ok(());
            }
            if state.terminated.is_some() || Instant::now() > end {
                let unscheduled = status
                    .conditions
                    .into_iter()
                    .flatten()
                    .find_map(|condition| condition.message);
                let why = state
                    .terminated
                    .and_then(|end| end.message)
                    .or(state.waiting.and_then(|waiting| waiting.message));
                bail!(
                    "pod {} does not run: {}",
                    self.name,
                    why.or(unscheduled).unwrap_or_default()
                );
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Copies the excerpt to `out`, and the progress to stderr.
    async fn query(&self, query: &Query, out: &File) -> anyhow::Result<()> {
        self.wait_for_start().await?;
        let command = [
            BINARY,
            "read-history",
            &self.source,
            &format!("--query={}", serde_json::to_string(query)?),
        ];
        let parameters = AttachParams::default()
            .container(CONTAINER)
            .max_stdout_buf_size(1 << 20);
        let mut process = self
            .pods
            .exec(&self.name, command, &parameters)
            .await
            .context("running a command in the pod")?;
        let streams = process.stdout().zip(process.stderr()).zip(process.take_status());
        let ((mut stdout, stderr), status) = streams.context("the API server did not open a stream")?;
        let mut file = tokio::fs::File::from_std(out.try_clone()?);
        let log = async {
            let (mut lines, mut error) = (BufReader::new(stderr).lines(), None);
            while let Ok(Some(line)) = lines.next_line().await {
                match line.strip_prefix("error: ") {
                    Some(text) => error = Some(text.to_owned()),
                    None => eprintln!("{line}"),
                }
            }
            error
        };
        let (copied, error) = tokio::join!(tokio::io::copy(&mut stdout, &mut file), log);
        copied?;
        file.flush().await?;
        match status.await {
            Some(status) if status.status.as_deref() == Some("Success") => Ok(()),
            status => bail!(
                "{}",
                error
                    .or(status.and_then(|status| status.message))
                    .as_deref()
                    .unwrap_or("the connection to the pod ended")
            ),
        }
    }

    async fn delete(self) {
        if let Err(error) = self
            .pods
            .delete(&self.name, &DeleteParams::default().grace_period(0))
            .await
        {
            eprintln!("warning: cannot delete pod {}: {error}", self.name);
        }
    }
}
