//! A round of accidents: how it is chosen, caused and ended.

use crate::kube::cluster::Cluster;
use crate::kube::kubernetes::Kubernetes;
use crate::kube::node_loss::{node_command, start_node};
use crate::kube::operator;
use anyhow::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use std::fmt;
use std::time::Duration;

/// The name of the quota and of the webhook.
const OBSTACLE: &str = "soak";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Accident {
    PodDeleted,
    VolumeLost,
    /// `kubectl delete pvc --all`. The pods then hold the last copies of the data.
    ClaimsDeleted,
    LabelRemoved,
    FlagChanged,
    QuotaFull,
    WebhookDown,
    OperatorKilled,
    Reboot,
    Partition,
    Drain,
    /// This many pods are deleted at once. Only for [`Round::outage`].
    PodsDeleted(usize),
}

const ALL: [Accident; 11] = [
    Accident::PodDeleted,
    Accident::VolumeLost,
    Accident::ClaimsDeleted,
    Accident::LabelRemoved,
    Accident::FlagChanged,
    Accident::QuotaFull,
    Accident::WebhookDown,
    Accident::OperatorKilled,
    Accident::Reboot,
    Accident::Partition,
    Accident::Drain,
];

/// Accidents that hit one cluster and one node, and last until the round ends.
pub struct Round {
    /// Each with the pause that follows it.
    accidents: Vec<(Accident, Duration)>,
    cluster: usize,
    member: usize,
    /// Never the first one, where the suite and the store run.
    node: String,
    snapshot_count: u64,
}

impl Accident {
    /// Whether both may happen in one round.
    fn fits_with(self, other: Accident) -> bool {
        use Accident::*;
        let excludes = |first, second| {
            matches!(
                (first, second),
                (ClaimsDeleted, PodDeleted | VolumeLost | Reboot | Drain | FlagChanged) | (Reboot, Partition)
            )
        };
        self != other && !excludes(self, other) && !excludes(other, self)
    }
}

impl Round {
    pub fn choose(random: &mut StdRng, clusters: usize) -> Round {
        let count = random.random_range(2..=4);
        let mut accidents: Vec<(Accident, Duration)> = Vec::new();
        while accidents.len() < count {
            let next = ALL[random.random_range(0..ALL.len())];
            if accidents.iter().all(|(earlier, _)| next.fits_with(*earlier)) {
                let pause = [1, 3, 8, 25, 70][random.random_range(0..5)];
                accidents.push((next, Duration::from_secs(pause)));
            }
        }
        Round {
            accidents,
            cluster: random.random_range(0..clusters),
            member: random.random_range(0..3),
            node: random.random_range(2..=3_u8).to_string(),
            snapshot_count: random.random_range(5000..6000),
        }
    }

    /// An outage that outlasts the alerts' delays: most pods are gone, and cannot be created.
    pub fn outage(random: &mut StdRng, clusters: usize) -> Round {
        let accidents = vec![
            (Accident::WebhookDown, Duration::from_secs(3)),
            (
                Accident::PodsDeleted(random.random_range(2..=3)),
                Duration::from_secs(140),
            ),
        ];
        Round {
            accidents,
            ..Round::choose(random, clusters)
        }
    }

    /// Returns when all causes have ended.
    pub async fn happen(&self, clusters: &[Cluster]) -> anyhow::Result<()> {
        let cluster = &clusters[self.cluster];
        for (accident, pause) in &self.accidents {
            let result = self.cause(*accident, cluster).await;
            result.with_context(|| format!("causing {accident:?}"))?;
            tokio::time::sleep(*pause).await;
        }
        for (accident, _) in &self.accidents {
            let result = self.end(*accident, cluster).await;
            result.with_context(|| format!("ending {accident:?}"))?;
        }
        Ok(())
    }

    async fn cause(&self, accident: Accident, cluster: &Cluster) -> anyhow::Result<()> {
        let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
        let pods = cluster.pods().await?;
        let member = &pods.get(self.member).or(pods.first()).context("no pods")?.name;
        let delete = async |objects: &[&str]| {
            let command = ["-n", namespace, "delete", "--wait=false", "--ignore-not-found"];
            k8s.kubectl(&[&command[..], objects].concat()).await.map(drop)
        };
        match accident {
            Accident::PodDeleted => delete(&["pod", member]).await,
            Accident::PodsDeleted(count) => {
                let names = pods.iter().take(count).map(|pod| pod.name.as_str());
                delete(&["pod"].into_iter().chain(names).collect::<Vec<_>>()).await
            }
            Accident::VolumeLost => delete(&["pvc,pod", member]).await,
            Accident::ClaimsDeleted => delete(&["pvc", "--all"]).await,
            Accident::LabelRemoved => {
                let selector = format!("quorate.dev/member={member}");
                let label = [
                    "-n",
                    namespace,
                    "label",
                    "pod,pvc",
                    "-l",
                    &selector,
                    "quorate.dev/cluster-",
                ];
                k8s.kubectl(&label).await.map(drop)
            }
            Accident::FlagChanged => {
                let patch = json!({"spec": {"options": {"snapshotCount": self.snapshot_count}}});
                cluster.patch(&patch.to_string()).await
            }
            Accident::QuotaFull => {
                // The members and the recorder.
                let create = ["-n", namespace, "create", "quota", OBSTACLE, "--hard=pods=4"];
                k8s.kubectl(&create).await.map(drop)
            }
            Accident::WebhookDown => k8s.apply(namespace, &failing_webhook(namespace)).await.map(drop),
            Accident::OperatorKilled => operator::delete_pod(k8s).await,
            Accident::Reboot => node_command(k8s, "kill", &self.node).await,
            Accident::Partition => node_command(k8s, "cut", &self.node).await,
            Accident::Drain => drain(k8s, &format!("n{}", self.node)).await,
        }
    }

    async fn end(&self, accident: Accident, cluster: &Cluster) -> anyhow::Result<()> {
        let (k8s, node) = (&cluster.k8s, format!("n{}", self.node));
        let command: &[&str] = match accident {
            Accident::Reboot => return start_node(k8s, &self.node).await,
            Accident::Partition => return node_command(k8s, "join", &self.node).await,
            Accident::QuotaFull => &["-n", &cluster.namespace, "delete", "quota", OBSTACLE],
            Accident::WebhookDown => &["delete", "validatingwebhookconfiguration", OBSTACLE],
            Accident::Drain => &["uncordon", &node],
            _ => return Ok(()),
        };
        k8s.kubectl(command).await.map(drop)
    }
}

/// Evicts the members for half a minute. Disruption budgets may rightly hold them for longer.
async fn drain(k8s: &Kubernetes, node: &str) -> anyhow::Result<()> {
    k8s.kubectl(&["cordon", node]).await?;
    let drain = [
        "drain",
        node,
        "--force",
        "--timeout=30s",
        "--pod-selector=quorate.dev/role=member",
    ];
    k8s.run_tool("kubectl", &drain, Duration::from_secs(90)).await.map(drop)
}

/// Its Service does not exist, so every new pod in the namespace is refused.
fn failing_webhook(namespace: &str) -> String {
    let webhook = json!({
        "name": "soak.quorate.dev",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "failurePolicy": "Fail",
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "clientConfig": {"service": {"namespace": namespace, "name": OBSTACLE}},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": OBSTACLE},
        "webhooks": [webhook],
    });
    configuration.to_string()
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}, node {}", self.cluster + 1, self.node)?;
        self.accidents
            .iter()
            .try_for_each(|(accident, pause)| write!(f, ", {accident:?} ({pause:?})"))
    }
}
