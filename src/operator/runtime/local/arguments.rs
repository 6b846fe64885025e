//! The arguments of a member: only etcd's flags, so that any etcd-compatible server works.
//!
//! Pure. Invariant: `--data-dir=<absolute path>` is one argument, which identifies the process of a member.

use super::ports::Ports;
use super::records::Layout;
use crate::planner::ClusterSpec;
use crate::planner::resources::member_flags;
use crate::planner::step::StartMode;
use crate::system::process::{self, Process};

pub fn client_url(desired: &ClusterSpec, ports: &Ports) -> String {
    url(desired.tls.client.is_some(), ports.client)
}

/// Where a member listens for the operator. `fence` is [`super::records::ProcessRecord::fence_port`].
pub(super) fn listen_url(desired: &ClusterSpec, ports: &Ports, fence: Option<u16>) -> String {
    url(desired.tls.client.is_some(), fence.unwrap_or(ports.client))
}

pub fn peer_url(desired: &ClusterSpec, ports: &Ports) -> String {
    url(desired.tls.peer.is_some(), ports.peer)
}

fn url(tls: bool, port: u16) -> String {
    format!("{}://127.0.0.1:{port}", if tls { "https" } else { "http" })
}

/// The argument that identifies a member's process.
pub fn marker(layout: &Layout, name: &str) -> String {
    format!("--data-dir={}", layout.of(name, "data").display())
}

/// The process of a running member.
pub fn member_process(layout: &Layout, name: &str) -> Option<Process> {
    process::find(&layout.of(name, "pid"), &marker(layout, name))
}

pub fn arguments(
    desired: &ClusterSpec,
    layout: &Layout,
    name: &str,
    ports: &Ports,
    start: &StartMode,
    fence: Option<u16>,
) -> Vec<String> {
    let client = client_url(desired, ports);
    let peer = peer_url(desired, ports);
    let mut all = vec![
        format!("--name={name}"),
        marker(layout, name),
        format!("--listen-client-urls={}", listen_url(desired, ports, fence)),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--listen-metrics-urls=http://127.0.0.1:{}", ports.metrics),
    ];

    let mut initial = |members: &[(String, String)], state: &str| {
        let list: Vec<String> = members.iter().map(|(name, url)| format!("{name}={url}")).collect();
        all.push(format!("--initial-cluster={}", list.join(",")));
        all.push(format!("--initial-cluster-state={state}"));
    };
    match start {
        StartMode::New { initial_cluster, token } => {
            initial(initial_cluster, "new");
            all.push(format!("--initial-cluster-token={token}"));
        }
        StartMode::Join { initial_cluster, .. } => initial(initial_cluster, "existing"),
        // A member with data ignores these flags. If the data is gone, `existing` keeps it from bootstrapping a new
        // cluster (etcd server/etcdserver/bootstrap.go, bootstrapCluster).
        StartMode::Resume | StartMode::Fenced => initial(&[(name.to_owned(), peer.clone())], "existing"),
    }

    let file = |file: &str| layout.of(name, "tls").join(file).display().to_string();
    if desired.tls.client.is_some() {
        all.push(format!("--cert-file={}", file("server.crt")));
        all.push(format!("--key-file={}", file("server.key")));
        if desired.tls.client_cert_auth {
            all.push(format!("--trusted-ca-file={}", file("client-ca.crt")));
            all.push("--client-cert-auth=true".to_owned());
        }
        if desired.checks_revocations() {
            let list = super::removed_clients::list_file(layout);
            all.push(format!("--client-crl-file={}", list.display()));
        }
    }
    if desired.tls.peer.is_some() {
        all.push(format!("--peer-cert-file={}", file("peer.crt")));
        all.push(format!("--peer-key-file={}", file("peer.key")));
        all.push(format!("--peer-trusted-ca-file={}", file("peer-ca.crt")));
        all.push("--peer-client-cert-auth=true".to_owned());
    }

    let login = layout.file(super::credentials::LOGIN).display().to_string();
    all.extend(desired.signed_tokens().map(|tokens| tokens.flag(&login)));
    all.extend(
        member_flags(desired)
            .into_iter()
            .map(|(flag, value)| format!("--{flag}={value}")),
    );
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn resumed_members_never_bootstrap_and_plain_ones_have_no_tls() {
        let layout = Layout::new(Path::new("/d"), "demo");
        let ports = Ports {
            client: 10,
            peer: 11,
            metrics: 12,
        };
        let mut desired = ClusterSpec::new("demo", "u", 3);
        let secure = arguments(&desired, &layout, "demo-a", &ports, &StartMode::Resume, None);
        assert!(secure.contains(&"--data-dir=/d/demo/members/demo-a/data".to_owned()));
        assert!(secure.contains(&"--initial-cluster-state=existing".to_owned()));
        assert!(secure.contains(&"--listen-peer-urls=https://127.0.0.1:11".to_owned()));
        assert!(secure.contains(&"--peer-trusted-ca-file=/d/demo/members/demo-a/tls/peer-ca.crt".to_owned()));
        (desired.tls.client, desired.tls.peer) = (None, None);
        let members = vec![("demo-a".to_owned(), "http://127.0.0.1:11".to_owned())];
        let start = StartMode::New {
            initial_cluster: members,
            token: "u".to_owned(),
        };
        let plain = arguments(&desired, &layout, "demo-a", &ports, &start, None);
        assert!(plain.contains(&"--initial-cluster=demo-a=http://127.0.0.1:11".to_owned()));
        assert!(plain.contains(&"--initial-cluster-state=new".to_owned()));
        assert!(
            !plain
                .iter()
                .any(|argument| argument.contains("https") || argument.contains("-ca-file"))
        );
    }
}
