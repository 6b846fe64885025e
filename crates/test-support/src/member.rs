//! The flags of a member, which are the same for our server and for upstream etcd.

use std::path::Path;
use std::process::Command;

use crate::{Process, ReservedPort};

/// The name and the addresses of a member, which it keeps when it restarts.
pub struct Identity {
    pub name: String,
    pub client: ReservedPort,
    pub peer: ReservedPort,
}

impl Identity {
    pub fn new(name: &str) -> Identity {
        Identity {
            name: name.to_owned(),
            client: ReservedPort::new(),
            peer: ReservedPort::new(),
        }
    }

    /// Starts `server` as this member. `flags` override the defaults. The log is next to the data directory.
    pub fn start(&self, server: &mut Command, data_dir: &Path, initial_cluster: &str, flags: &[&str]) -> Process {
        let (client, peer) = (self.client.url(), self.peer.url());
        server
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", data_dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={initial_cluster}"))
            .args(flags)
            // Enables etcd's internal checks, as its own tests do.
            .env("ETCD_VERIFY", "all");
        Process::spawn(server, &data_dir.with_extension("log"))
    }
}

/// The value of `--initial-cluster`.
pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Identity>) -> String {
    let members = members
        .into_iter()
        .map(|member| format!("{}={}", member.name, member.peer.url()));
    members.collect::<Vec<_>>().join(",")
}
