//! What administrators do with kubeadm and their machines.

use super::clients::NAMESPACE;
use super::machines::ALL;
use super::plane::Plane;
use super::switch::configured_image;
use anyhow::ensure;

const JOIN: &str = "kubeadm join --config /etc/kubeadm.yaml";

pub async fn form(plane: &Plane) -> anyhow::Result<String> {
    let machines = &plane.machines;
    machines
        .shell(1, "kubeadm init --config /etc/kubeadm.yaml --upload-certs")
        .await?;
    std::fs::copy(machines.file(1, "/etc/kubernetes/admin.conf"), plane.api.kubeconfig())?;
    for node in [2, 3] {
        machines.shell(node, JOIN).await?;
    }
    let image = configured_image(plane).await?;
    ensure!(image.minor_version() == "3.6.", "kubeadm ships {image}");
    let health = plane.wait_healthy(&image).await?;
    plane.api.kubectl(&["create", "namespace", NAMESPACE]).await?;
    Ok(format!("Kubernetes {}; {health}", api_server_version(plane, 1).await?))
}

async fn api_server_version(plane: &Plane, node: usize) -> anyhow::Result<String> {
    let address = plane.machines.address(node);
    let script = format!("kubectl --server https://{address}:6443 get --raw /version | jq -j .gitVersion");
    plane.shell(node, &script).await
}

pub async fn rejoin(plane: &Plane) -> anyhow::Result<String> {
    let reset = "kubeadm reset --force --cri-socket unix:///run/containerd/containerd.sock";
    plane.machines.shell(3, reset).await?;
    // kubeadm only warns if it cannot remove the member.
    let members = plane.etcdctl("member list").await?;
    ensure!(members["members"].as_array().map(Vec::len) == Some(2), "{members}");
    let delete = async || plane.api.kubectl(&["delete", "node", "n3", "--ignore-not-found"]).await;
    plane.wait("the node is deleted", delete).await?;
    plane.machines.shell(3, JOIN).await?;
    plane.wait_healthy(&plane.ours).await
}

/// The serial numbers of the certificates on a member's client port and peer port.
async fn served_serials(plane: &Plane, node: usize) -> anyhow::Result<String> {
    let address = plane.machines.address(node);
    let script = format!(
        "for port in 2379 2380; do
           openssl s_client -connect {address}:$port -cert $pki/peer.crt -key $pki/peer.key 2> /dev/null | openssl x509 -noout -serial
         done"
    );
    plane.shell(node, &script).await
}

pub async fn renew(plane: &Plane) -> anyhow::Result<String> {
    let stored = "for name in server peer; do openssl x509 -in $pki/$name.crt -noout -serial; done";
    for node in ALL {
        let (before, process) = (
            served_serials(plane, node).await?,
            plane.shell(node, "pgrep -x etcd").await?,
        );
        plane.shell(node, "kubeadm certs renew all").await?;
        let renewed = plane.shell(node, stored).await?;
        ensure!(renewed != before, "kubeadm has not renewed the certificates of n{node}");
        let is_served = async || {
            let served = served_serials(plane, node).await?;
            ensure!(
                served == renewed,
                "n{node} serves {served}, and its files have {renewed}"
            );
            Ok(())
        };
        plane.wait("the new certificates are served", is_served).await?;
        ensure!(
            plane.shell(node, "pgrep -x etcd").await? == process,
            "the member has restarted"
        );
    }
    let health = plane.wait_healthy(&plane.ours).await?;
    Ok(format!("served without a restart; {health}"))
}

pub async fn upgrade(plane: &Plane) -> anyhow::Result<String> {
    let (from, to) = (
        api_server_version(plane, 1).await?,
        plane.shell(1, "kubeadm version -o short").await?,
    );
    let to = to.trim();
    ensure!(from != to, "the control plane already runs {to}");
    for node in ALL {
        let command = if node == 1 {
            format!("apply {to} --yes")
        } else {
            "node".to_owned()
        };
        let script = format!("kubeadm upgrade {command} --config /etc/kubeadm-upgrade.yaml");
        let output = plane.shell(node, &script).await?;
        // kubeadm continues if it skips etcd because of its tag.
        ensure!(output.contains(r#"Component "etcd" upgraded successfully"#), "{output}");
        let version = plane
            .wait("the API server responds", async || {
                api_server_version(plane, node).await
            })
            .await?;
        ensure!(version == to, "n{node} runs {version}");
    }
    let rollout = "kubectl -n kube-system rollout status daemonset/kube-proxy --timeout=300s";
    plane
        .wait("kube-proxy is updated", async || plane.shell(1, rollout).await)
        .await?;
    Ok(format!("{from} to {to}; {}", plane.wait_healthy(&plane.ours).await?))
}

/// The machines share the host's page cache, so this is a crash of all processes. `e2e power-cuts` also loses unsynced data.
pub async fn reboot(plane: &Plane) -> anyhow::Result<String> {
    plane.machines.all("halt").await?;
    plane.machines.all("boot").await?;
    let health = plane.wait_healthy(&plane.ours).await?;
    plane.check_deployment().await?;
    Ok(format!("{health}; a new Deployment runs"))
}
