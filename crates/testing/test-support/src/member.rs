//! The flags of a member, which are the same for our server and for upstream etcd.

use std::path::Path;
use std::process::Command;

use crate::{Process, ReservedPort};

/// The flags that every member needs.
pub struct MemberFlags<'a> {
    pub name: &'a str,
    pub data_dir: &'a Path,
    pub client: Urls<'a>,
    pub peer: Urls<'a>,
    pub initial_cluster: &'a str,
}

/// Where a member listens, and where it tells others to connect.
pub struct Urls<'a> {
    pub listen: &'a str,
    pub advertise: &'a str,
}

impl Urls<'_> {
    pub fn same(url: &str) -> Urls<'_> {
        Urls {
            listen: url,
            advertise: url,
        }
    }
}

impl MemberFlags<'_> {
    pub fn to_vec(&self) -> Vec<String> {
        vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={}", self.client.listen),
            format!("--advertise-client-urls={}", self.client.advertise),
            format!("--listen-peer-urls={}", self.peer.listen),
            format!("--initial-advertise-peer-urls={}", self.peer.advertise),
            format!("--initial-cluster={}", self.initial_cluster),
        ]
    }
}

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
        let member = MemberFlags {
            name: &self.name,
            data_dir,
            client: Urls::same(&client),
            peer: Urls::same(&peer),
            initial_cluster,
        };
        server
            .args(member.to_vec())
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
