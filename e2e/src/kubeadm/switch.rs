//! Changes the members' image as the guide does.

use super::clients::{check_contains, config_maps, list};
use super::machines::ALL;
use super::plane::{Image, Plane};
use anyhow::ensure;

async fn change_image(plane: &Plane, image: &Image, nodes: &[usize]) -> anyhow::Result<()> {
    let [_, change, _] = plane.guide.blocks("Switch")?;
    for node in nodes {
        plane.shell_with(image, *node, &change).await?;
    }
    Ok(())
}

/// The image that kubeadm's stored configuration selects.
pub async fn configured_image(plane: &Plane) -> anyhow::Result<Image> {
    let script =
        "kubectl -n kube-system get configmap kubeadm-config -o jsonpath='{.data.ClusterConfiguration}' > stored.yaml
                  kubeadm config images list --config stored.yaml | grep /etcd:";
    Image::parse(&plane.shell(1, script).await?)
}

/// The same restarts, from one tag of upstream's binary to another.
pub async fn baseline(plane: &Plane) -> anyhow::Result<String> {
    let current = configured_image(plane).await?;
    ensure!(current != plane.upstream, "the members already run {current}");
    change_image(plane, &plane.upstream, &ALL).await?;
    plane.wait_healthy(&plane.upstream).await
}

/// Before the last member has changed, the way back needs no downgrade.
pub async fn trial(plane: &Plane) -> anyhow::Result<String> {
    change_image(plane, &plane.ours, &[1]).await?;
    change_image(plane, &plane.upstream, &[1]).await?;
    plane.wait_healthy(&plane.upstream).await
}

pub async fn to_ours(plane: &Plane) -> anyhow::Result<String> {
    let [snapshot, _, configure] = plane.guide.blocks("Switch")?;
    plane.shell(1, &snapshot).await?;
    change_image(plane, &plane.ours, &ALL).await?;
    plane.shell(1, &configure).await?;
    let configured = configured_image(plane).await?;
    ensure!(configured == plane.ours, "kubeadm would use {configured}");
    // The form that Kubernetes' documentation uses.
    let exec = "kubectl -n kube-system exec etcd-n1 -- etcdctl --endpoints $ETCDCTL_ENDPOINTS --cacert $ETCDCTL_CACERT \
                --cert $ETCDCTL_CERT --key $ETCDCTL_KEY member list";
    let members = plane.shell(1, exec).await?;
    ensure!(members.lines().count() == 3, "the image's etcdctl lists {members}");
    plane.wait_healthy(&plane.ours).await
}

pub async fn back(plane: &Plane) -> anyhow::Result<String> {
    let [downgrade, configure] = plane.guide.blocks("Go back to etcd")?;
    let maps = config_maps(plane, 1).await?;
    let before = list(&maps).await?;
    plane.shell(1, &downgrade).await?;
    change_image(plane, &plane.upstream, &ALL).await?;
    plane.shell(1, &configure).await?;
    let configured = configured_image(plane).await?;
    ensure!(configured.minor_version() == "3.6.", "kubeadm would use {configured}");
    let health = plane.wait_healthy(&plane.upstream).await?;
    check_contains(&list(&maps).await?, &before)?;
    Ok(format!("{health}, and all {} earlier objects", before.len()))
}
