//! The URLs and the arguments of a local member.
//!
//! Pure. Invariant: `--data-dir=<absolute path>` is one argument, which identifies the process of a member.

use super::ports::Ports;
use super::records::Layout;
use crate::operator::reconciler::arguments::{MemberArguments, initial_cluster};
use crate::planner::ClusterSpec;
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
    let peer_url = peer_url(desired, ports);
    let (members, state) = initial_cluster(name, &peer_url, start);
    MemberArguments {
        name,
        data_dir: &layout.of(name, "data").to_string_lossy(),
        listen_client_url: listen_url(desired, ports, fence),
        client_url: client_url(desired, ports),
        listen_peer_url: peer_url.clone(),
        peer_url,
        metrics_url: url(false, ports.metrics),
        initial_flags: vec![
            format!("--initial-cluster={members}"),
            format!("--initial-cluster-state={state}"),
        ],
        peer_flags: Vec::new(),
        tls_dir: &layout.of(name, "tls").to_string_lossy(),
        revocation_list: &super::removed_clients::list_file(layout).to_string_lossy(),
        token_key_dir: &layout.file(super::credentials::LOGIN).to_string_lossy(),
    }
    .build(desired, start)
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
