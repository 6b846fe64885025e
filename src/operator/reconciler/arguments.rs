//! The arguments of a member: only etcd's flags, so that any etcd-compatible server works. Pure.

use crate::planner::ClusterSpec;
use crate::planner::resources::member_flags;
use crate::planner::step::StartMode;

/// What a runtime chooses for one member.
pub struct MemberArguments<'a> {
    pub name: &'a str,
    pub data_dir: &'a str,
    pub listen_client_url: String,
    /// It is stored in the data, so it stays the same behind a fence.
    pub client_url: String,
    pub listen_peer_url: String,
    pub peer_url: String,
    pub metrics_url: String,
    /// The flags for the [`initial_cluster`], unless the runtime passes it in variables.
    pub initial_flags: Vec<String>,
    /// Further flags for a peer port with TLS.
    pub peer_flags: Vec<String>,
    pub tls_dir: &'a str,
    pub revocation_list: &'a str,
    pub token_key_dir: &'a str,
}

impl MemberArguments<'_> {
    pub fn build(self, spec: &ClusterSpec, start: &StartMode) -> Vec<String> {
        let tls = self.tls_dir;
        let mut all = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir),
            format!("--listen-client-urls={}", self.listen_client_url),
            format!("--advertise-client-urls={}", self.client_url),
            format!("--listen-peer-urls={}", self.listen_peer_url),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--listen-metrics-urls={}", self.metrics_url),
        ];
        all.extend(self.initial_flags);
        if let StartMode::New { token, .. } = start {
            all.push(format!("--initial-cluster-token={token}"));
        }

        if spec.tls.client.is_some() {
            all.push(format!("--cert-file={tls}/server.crt"));
            all.push(format!("--key-file={tls}/server.key"));
            if spec.tls.client_cert_auth {
                all.push(format!("--trusted-ca-file={tls}/client-ca.crt"));
                all.push("--client-cert-auth=true".to_owned());
            }
            if spec.checks_revocations() {
                all.push(format!("--client-crl-file={}", self.revocation_list));
            }
        }
        if spec.tls.peer.is_some() {
            all.push(format!("--peer-cert-file={tls}/peer.crt"));
            all.push(format!("--peer-key-file={tls}/peer.key"));
            all.push(format!("--peer-trusted-ca-file={tls}/peer-ca.crt"));
            all.push("--peer-client-cert-auth=true".to_owned());
            all.extend(self.peer_flags);
        }

        all.extend(spec.signed_tokens().map(|tokens| tokens.flag(self.token_key_dir)));
        let common = member_flags(spec).into_iter();
        all.extend(common.map(|(flag, value)| format!("--{flag}={value}")));
        all
    }
}

/// The values of `--initial-cluster` and `--initial-cluster-state`.
pub fn initial_cluster(member: &str, peer_url: &str, start: &StartMode) -> (String, &'static str) {
    let list = |members: &[(String, String)]| {
        Vec::from_iter(members.iter().map(|(name, url)| format!("{name}={url}"))).join(",")
    };
    match start {
        StartMode::New { initial_cluster, .. } => (list(initial_cluster), "new"),
        StartMode::Join { initial_cluster, .. } => (list(initial_cluster), "existing"),
        // A member with data ignores both. Without data, `existing` makes it exit with an error instead of
        // bootstrapping again under its old id (etcd server/etcdserver/bootstrap.go, bootstrapCluster).
        StartMode::Resume | StartMode::Fenced => (format!("{member}={peer_url}"), "existing"),
    }
}
