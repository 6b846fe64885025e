//! Three members under one condition, and the endpoints through which clients reach them.

use super::proxy::Proxy;
use super::server_errors::ServerErrors;
use crate::harness::relay::{Callers, Links, Network};
use crate::harness::servers::{Member, Servers};
use crate::harness::slow_link::{SlowLink, Speed};
use anyhow::Context;
use etcd_client::{Permission, PermissionType};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;
use test_support::TIMEOUT;

const MEMBERS: usize = 3;
const ROOT: (&str, &str) = ("root", "root-password");
/// The user of the scenario `passwords`, and the only keys that it may use.
const USER: (&str, &str) = ("app", "app-password");
const USER_PREFIX: &str = "/passwords/";
/// In each direction.
const DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Condition {
    /// Clients connect to the members
    Direct,
    /// A proxy sends each call to the next member
    Proxy,
    /// The clients' links have a round trip of 40 ms, and deliver at most 6 MB a second
    SlowLink,
    /// The leader is killed in the middle of each scenario, and restarts after the election
    LeaderChange,
}

pub struct Cluster {
    pub endpoints: Vec<String>,
    servers: Servers,
    errors: ServerErrors,
    /// The relays between the members behind a proxy, or those of the slow links.
    network: Network,
    proxy: Option<Proxy>,
    slow_links: Vec<SlowLink>,
}

impl Cluster {
    pub async fn start(
        directory: &Path,
        server: &Path,
        condition: Condition,
        memory_limit: Option<u64>,
    ) -> anyhow::Result<Cluster> {
        let mut servers = Servers::new(directory, &vec![server.to_owned(); MEMBERS], &["--bcrypt-cost=4"])?;
        if let Some(mib) = memory_limit {
            servers.add_memory_groups()?;
            servers.limit_memory(mib)?;
        }

        let mut cluster = Cluster {
            endpoints: servers.access().endpoints,
            servers,
            errors: ServerErrors::default(),
            network: Network::new(),
            proxy: None,
            slow_links: Vec::new(),
        };
        match condition {
            Condition::Direct | Condition::LeaderChange => {}
            Condition::Proxy => cluster.add_proxy().await?,
            Condition::SlowLink => cluster.add_slow_links().await?,
        }

        cluster.servers.start_all().await?;
        Ok(cluster)
    }

    async fn add_proxy(&mut self) -> anyhow::Result<()> {
        for member in &mut self.servers.members {
            member.peer_url = self.network.add_member(member.peer_address(), Callers::All).await?;
        }

        let proxy = Proxy::open(self.servers.members.iter().map(Member::client_address).collect()).await?;
        self.advertise(vec![proxy.endpoint.clone()]);
        self.proxy = Some(proxy);
        Ok(())
    }

    async fn add_slow_links(&mut self) -> anyhow::Result<()> {
        self.network.set(Links::Delayed(DELAY));
        for member in &self.servers.members {
            let delayed = self.network.add_member(member.client_address(), Callers::All).await?;
            self.slow_links.push(SlowLink::open(&delayed, Speed::Slow).await?);
        }
        self.advertise(self.slow_links.iter().map(|link| link.endpoint.clone()).collect());
        Ok(())
    }

    /// Patroni replaces its endpoints with those of the member list, which must therefore not name the direct ones.
    fn advertise(&mut self, endpoints: Vec<String>) {
        let flag = format!("--advertise-client-urls={}", endpoints.join(","));
        self.servers.add_flags([flag]);
        self.endpoints = endpoints;
    }

    pub async fn enable_passwords(&mut self) -> anyhow::Result<()> {
        let access = self.servers.access();
        let leader = access.wait_for_leader(MEMBERS, TIMEOUT).await?;
        let mut client = access.client_for(&[leader.endpoint], TIMEOUT).await?;
        for (name, password) in [ROOT, USER] {
            client.role_add(name).await?;
            client.user_add(name, password, None).await?;
            client.user_grant_role(name, name).await?;
        }
        let keys = Permission::new(PermissionType::Readwrite, USER_PREFIX).with_prefix();
        client.role_grant_permission(USER.0, keys).await?;
        client.auth_enable().await?;
        self.servers.user = Some(ROOT);

        // Followers then learn of a login later than the client does, so its next call always has to wait for them.
        if self.proxy.is_some() {
            self.network.set(Links::Delayed(DELAY));
        }
        Ok(())
    }

    /// Returns the index of the killed member.
    pub async fn kill_leader(&mut self) -> anyhow::Result<usize> {
        let (index, members) = (self.servers.leader(TIMEOUT).await?, &self.servers.members);

        self.errors.add_calls(&members[index].metrics().await?);
        if self.servers.user.is_some() {
            self.errors.count_invalid_tokens(members);
        }
        self.servers.stop(index, Signal::SIGKILL).await?;
        Ok(index)
    }

    /// Restarts the killed member once the others have elected a leader.
    pub async fn restart(&mut self, index: usize) -> anyhow::Result<()> {
        let access = self.servers.access();
        access.wait_for_leader(MEMBERS - 1, TIMEOUT).await?;
        self.servers.start(index)?;
        access.wait_for_leader(MEMBERS, TIMEOUT).await.map(drop)
    }

    /// Fails if a member has exited.
    pub async fn finish(mut self) -> anyhow::Result<ServerErrors> {
        anyhow::ensure!(
            self.servers.oom_kills()? == 0,
            "a member was killed at its memory limit"
        );
        for member in &self.servers.members {
            let metrics = member.metrics().await.with_context(|| self.servers.log_tail())?;
            self.errors.add_calls(&metrics);
        }
        self.errors.count_invalid_tokens(&self.servers.members);
        Ok(self.errors)
    }
}
