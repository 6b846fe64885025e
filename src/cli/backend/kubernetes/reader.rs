//! A pod that reads a store for the plugin. It has the credentials, the identity and the network of a backup pod, which
//! the user's machine may lack.
//!
//! Invariant: results travel through `exec`, so no value reaches a container log.

use super::operator::releases;
use crate::api::EtcdBackup;
use crate::backup::recovery::query::{Query, Response};
use crate::cli::backend::{HistoryStore, KnownCluster};
use crate::cli::describe;
use crate::operator::reconciler::backups::Purpose;
use crate::operator::runtime::kubernetes::api_client::cache::Cache;
use crate::operator::runtime::kubernetes::backups::pod::{self, Origin, READER_START_TIMEOUT};
use crate::operator::runtime::kubernetes::jobs::{self, Progress};
use crate::operator::runtime::kubernetes::objects::containers;
use crate::operator::runtime::kubernetes::{Settings, creation_time};
use crate::planner::resources::short_hash;
use crate::system::proxy::Proxies;
use anyhow::{Context, bail};
use async_trait::async_trait;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::api::{AttachParams, DeleteParams};
use kube::{Api, Client, ResourceExt};
use std::fs::File;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncSeekExt, AsyncWriteExt, BufReader};

const BINARY: &str = "/usr/local/bin/quorate";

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
impl HistoryStore for PodStore {
    async fn query(&mut self, query: &Query, out: &File) -> anyhow::Result<Response> {
        let reader = match self.reader.take() {
            // A pod that has been idle for long has exited, and the operator deletes it.
            Some(reader) if reader.is_running().await => reader,
            _ => Reader::create(&self.client, &self.backup, &self.origin, self.image.as_deref()).await?,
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

fn variable(container: &Container, name: &str) -> Option<String> {
    container
        .env
        .iter()
        .flatten()
        .find(|variable| variable.name == name)?
        .value
        .clone()
}

/// Returns the image and the proxy variables of the policy's recorder, or else those of the operator.
async fn settings(client: &Client, namespace: &str, policy: &EtcdBackup) -> anyhow::Result<Settings> {
    let of_container = |container: &Container, image: Option<String>| {
        Some(Settings {
            operator_image: image?,
            proxy_variables: Proxies::new(|name| variable(container, name)).inherited(),
            ..Settings::default()
        })
    };

    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let recorder = pods.get_opt(&pod::name(&policy.name_any(), Purpose::Record)).await?;
    let recorder = recorder
        .as_ref()
        .and_then(|pod| containers::spec(pod, containers::BACKUP));
    if let Some(settings) = recorder.and_then(|container| of_container(container, container.image.clone())) {
        return Ok(settings);
    }

    // Each operator release that manages clusters in this namespace has a Lease, which leads to its running pod.
    for (namespace, lease) in releases(client, namespace).await? {
        let lease = Api::<Lease>::namespaced(client.clone(), &namespace).get(&lease).await?;
        let holder = lease.spec.and_then(|spec| spec.holder_identity).unwrap_or_default();
        // The holder is the name of the operator's pod, an underscore and a random suffix. A free lease has none.
        let Some((name, _)) = holder.rsplit_once('_') else {
            continue;
        };
        let operator = Api::<Pod>::namespaced(client.clone(), &namespace).get_opt(name).await?;
        let mut containers = operator
            .and_then(|pod| pod.spec)
            .into_iter()
            .flat_map(|spec| spec.containers);
        if let Some(settings) =
            containers.find_map(|container| of_container(&container, variable(&container, "QUORATE_IMAGE")))
        {
            return Ok(settings);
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
        let found = settings(client, &namespace, backup).await;
        let settings = match given {
            Some(image) => Settings {
                operator_image: image.to_owned(),
                ..found.unwrap_or_default()
            },
            None => found.context("the operator's image is unknown: set --image")?,
        };
        let name = format!("quorate-history-{}", short_hash(&rand::random::<u64>().to_string()));
        let source = format!("--source={}", serde_json::to_string(&backup.spec.destination)?);
        let pod = pod::for_reader(backup, name.clone(), source.clone(), origin).render(&settings);
        let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
        eprintln!(
            "starting pod {name} to read the store of EtcdBackup {}",
            backup.name_any()
        );
        jobs::create(client, &pod)
            .await
            .context("creating the pod that reads the store")?;
        Ok(Reader { pods, name, source })
    }

    async fn is_running(&self) -> bool {
        self.pods
            .get(&self.name)
            .await
            .is_ok_and(|pod| containers::is_running(&pod, containers::BACKUP))
    }

    async fn wait_for_start(&self) -> anyhow::Result<()> {
        let (start, mut reported) = (Instant::now(), String::new());
        loop {
            let pod = self.pods.get(&self.name).await?;
            // This machine's clock may differ from the cluster's.
            let now = creation_time(&pod).plus(start.elapsed());
            match jobs::progress(&pod, &Cache::default(), now) {
                Progress::Running => return Ok(()),
                Progress::Starting => {}
                Progress::Blocked(why) | Progress::Unreachable(why) => {
                    if start.elapsed() > READER_START_TIMEOUT {
                        bail!(why);
                    }
                    if why != reported {
                        eprintln!("warning: {why}");
                        reported = why;
                    }
                }
                Progress::Succeeded(_) => bail!("pod {} has exited: run the command again", self.name),
                Progress::Failed(failure) => bail!("pod {} {failure}", self.name),
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Runs a history query in the pod. Appends the excerpt, which has the changes of the queried keys, to `out`, and
    /// forwards the pod's progress to stderr.
    async fn query(&self, query: &Query, out: &File) -> anyhow::Result<Response> {
        self.wait_for_start().await?;
        let command = [
            BINARY,
            "read-history",
            &self.source,
            &format!("--query={}", serde_json::to_string(query)?),
        ];
        let parameters = AttachParams::default()
            .container(containers::BACKUP)
            .max_stdout_buf_size(1 << 20);
        let mut process = self
            .pods
            .exec(&self.name, command, &parameters)
            .await
            .context("running a command in the pod")?;
        let streams = process.stdout().zip(process.stderr()).zip(process.take_status());
        let ((stdout, stderr), status) = streams.context("the API server did not open a stream")?;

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
        // The pod writes the response as one line of JSON, and then the excerpt.
        let copy = async {
            let (mut stdout, mut response) = (BufReader::new(stdout), String::new());
            stdout.read_line(&mut response).await?;
            file.seek(std::io::SeekFrom::End(0)).await?;
            tokio::io::copy_buf(&mut stdout, &mut file).await.map(|_| response)
        };
        let (response, error) = tokio::join!(copy, log);
        let response = response?;
        file.flush().await?;

        match status.await {
            Some(status) if status.status.as_deref() == Some("Success") => serde_json::from_str(&response)
                .context("the response of the pod cannot be read: use a plugin with the operator's version"),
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
            eprintln!("warning: cannot delete pod {}: {}", self.name, describe::error(error));
        }
    }
}
