//! One event in a new cluster of three members with default timeouts.

use super::client::{self, Outcome};
use crate::harness::process::{Programs, signal_user_of};
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    None,
    KillLeader,
    FreezeLeader,
    StopLeader,
    RemoveFollower,
    RemoveLeader,
}

pub const EVENTS: [Event; 6] = [
    Event::None,
    Event::KillLeader,
    Event::FreezeLeader,
    Event::StopLeader,
    Event::RemoveFollower,
    Event::RemoveLeader,
];

impl Event {
    pub fn name(self) -> &'static str {
        match self {
            Event::None => "control run",
            Event::KillLeader => "leader killed",
            Event::FreezeLeader => "leader frozen",
            Event::StopLeader => "leader stopped",
            Event::RemoveFollower => "follower removed",
            Event::RemoveLeader => "leader removed",
        }
    }
}

pub async fn measure(programs: &Programs, server: &Path, event: Event) -> anyhow::Result<Outcome> {
    // The check would reject a removal in the first five seconds.
    let flags = ["--strict-reconfig-check=false"];
    let mut servers = Servers::temporary(server, 3, &flags, false)?;
    servers.start_all().await?;
    let access = servers.access();
    let leader = access.wait_for_leader(3, Duration::from_secs(20)).await?;
    let mut followers = access.statuses().await;
    followers.retain(|member| member.id != leader.id);
    ensure!(followers.len() == 2, "a follower does not respond");

    // No server can respond to requests that were sent to a dead or frozen member.
    let mut endpoints = access.endpoints.clone();
    if matches!(event, Event::KillLeader | Event::FreezeLeader) {
        endpoints.retain(|endpoint| *endpoint != leader.endpoint);
    }
    let client_env = servers.directory.join("client.env");
    std::fs::write(
        &client_env,
        format!("export ETCDCTL_ENDPOINTS={}\n", endpoints.join(",")),
    )?;

    let signal_leader = |signal| {
        let position = access.endpoints.iter().position(|url| *url == leader.endpoint);
        let pid = position.and_then(|n| servers.pid(n));
        let is_sent = pid.is_some_and(|pid| signal_user_of(&servers.directory, pid, signal));
        ensure!(is_sent, "the leader is not running");
        Ok(())
    };
    let remove = async |id| {
        let mut client = access.client_at(&followers[0].endpoint).await?;
        client.member_remove(id).await?;
        Ok(())
    };
    let disrupt = async {
        match event {
            Event::None => Ok(()),
            Event::KillLeader => signal_leader(Signal::SIGKILL),
            Event::FreezeLeader => signal_leader(Signal::SIGSTOP),
            Event::StopLeader => signal_leader(Signal::SIGTERM),
            Event::RemoveFollower => remove(followers[1].id).await,
            Event::RemoveLeader => remove(leader.id).await,
        }
    };
    let outcome = client::observe(programs, &client_env, disrupt).await;
    outcome.with_context(|| format!("{}, {}\n{}", server.display(), event.name(), servers.log_tail()))
}
