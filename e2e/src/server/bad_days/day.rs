//! One condition in a new cluster of three members with default timeouts.

use super::conditions::{Condition, Fault};
use super::health;
use super::users::{Outcome, Settings, Users};
use crate::harness::hanging_disk::HangingDisk;
use crate::harness::process::{Programs, signal_user_of};
use crate::harness::relay::{Callers, Links, Network};
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

/// The clients run for this long before the fault.
const BEFORE: Duration = Duration::from_secs(2);
/// They continue for a TTL after it, in which leases that were not renewed expire, and delayed writes arrive.
const AFTER: Duration = Duration::from_secs(7);
/// A hung disk returns this long after the clients have stopped.
const HANG_MARGIN: Duration = Duration::from_secs(3);
/// The last seconds of a hang, by which the cluster must have adapted to it.
const FINAL_SAMPLES: usize = 10;

/// The fields are dropped in this order.
struct Day {
    servers: Servers,
    network: Network,
    disks: Vec<HangingDisk>,
    directory: TempDir,
    fault: Fault,
    duration: Duration,
    victims: &'static [usize],
}

pub async fn run(programs: &Programs, server: &Path, condition: Condition, seed: u64) -> anyhow::Result<Outcome> {
    let context = || format!("{}, {condition:?}, seed {seed}", server.display());
    let mut day = Day::prepare(server, condition, seed).await.with_context(context)?;
    let outcome = day.observe(programs, seed).await;
    outcome.with_context(|| format!("{}\n{}", context(), day.servers.log_tail()))
}

impl Day {
    async fn prepare(server: &Path, condition: Condition, seed: u64) -> anyhow::Result<Day> {
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let mut day = Day {
            servers: Servers::new(directory.path(), &vec![server.to_owned(); 3], &[])?,
            network: Network::new(),
            disks: Vec::new(),
            directory,
            fault: condition.fault(),
            duration: condition.duration(),
            victims: condition.victims().members(),
        };
        // The victim has another layout in each round and each condition.
        day.servers.first_thread_layout = seed as usize + condition as usize;
        for (n, member) in day.servers.members.iter_mut().enumerate() {
            let is_victim = day.victims.contains(&n);
            match day.fault {
                Fault::SlowDisk(delay) if is_victim => member.wrapper = slow_syncs(delay),
                Fault::StalledDisk | Fault::HungDisk if is_victim => {
                    let mount_point = member.data.clone();
                    day.disks.push(HangingDisk::mount(&mount_point, 512).await?);
                    member.data = mount_point.join("data");
                }
                fault if fault.links().is_some() => {
                    let affected = match fault {
                        Fault::CutLink if is_victim => Callers::Member(0),
                        Fault::CutLink if n != 0 => Callers::None,
                        _ if is_victim => Callers::All,
                        _ => Callers::Member(day.victims[0]),
                    };
                    member.peer_url = day.network.add_member(member.peer_address(), affected).await?;
                }
                _ => {}
            }
        }
        Ok(day)
    }

    async fn observe(&mut self, programs: &Programs, seed: u64) -> anyhow::Result<Outcome> {
        self.start_members().await?;
        let endpoints = self.servers.access().endpoints;
        let mut reachable = endpoints.clone();
        if self.fault.makes_unreachable() {
            reachable.remove(self.victims[0]);
        }
        let settings = Settings {
            endpoints,
            reachable,
            seed,
            sends_long_entries: self.fault == Fault::LongEntries,
        };
        let mut users = Users::start(programs, &settings).await?;
        sleep(BEFORE).await;
        self.make_first_member_lead().await?;
        users.toggle_bad_time().await?;
        let access = self.servers.access();
        let (samples, injected) = tokio::join!(health::sample(&access, self.duration), self.inject_fault());
        injected?;
        if self.fault != Fault::HungDisk {
            users.toggle_bad_time().await?;
            sleep(AFTER).await;
        }
        let mut outcome = users.finish().await?;
        outcome.misleading_seconds = samples.iter().filter(|sample| sample.is_misleading).count();
        if self.fault == Fault::HungDisk {
            self.wait_for_disks().await?;
            let healthy = 3 - self.victims.len();
            let mut last = samples.iter().rev().take(FINAL_SAMPLES);
            outcome.is_stuck = last.all(|sample| sample.is_misleading || sample.writable < healthy);
        }
        Ok(outcome)
    }

    async fn wait_for_disks(&mut self) -> anyhow::Result<()> {
        for disk in &mut self.disks {
            disk.wait_until_it_responds().await?;
        }
        Ok(())
    }

    async fn start_members(&mut self) -> anyhow::Result<()> {
        for n in 0..3 {
            self.servers.start(n)?;
            self.network
                .set_pid(n, self.servers.pid(n).context("the member has exited")?);
        }
        self.make_first_member_lead().await
    }

    async fn make_first_member_lead(&self) -> anyhow::Result<()> {
        let (access, timeout) = (self.servers.access(), Duration::from_secs(60));
        let end = Instant::now() + timeout;
        loop {
            let leader = access.wait_for_leader(3, timeout).await?;
            if leader.endpoint == access.endpoints[0] {
                return Ok(());
            }
            ensure!(Instant::now() < end, "the first member does not become the leader");
            let statuses = access.statuses().await;
            if let Some(first) = statuses.iter().find(|member| member.endpoint == access.endpoints[0]) {
                // It fails during an election. The next attempt finds the new leader.
                access
                    .client_at(&leader.endpoint)
                    .await?
                    .move_leader(first.id)
                    .await
                    .ok();
            }
        }
    }

    /// Returns after the fault's duration.
    async fn inject_fault(&mut self) -> anyhow::Result<()> {
        let (duration, victim) = (self.duration, self.victims[0]);
        match self.fault {
            Fault::StalledDisk => {
                self.disks.iter_mut().try_for_each(|disk| disk.hang(duration))?;
                self.wait_for_disks().await?;
            }
            Fault::HungDisk => {
                self.disks
                    .iter_mut()
                    .try_for_each(|disk| disk.hang(duration + HANG_MARGIN))?;
                sleep(duration).await;
            }
            Fault::Starved => {
                let end = Instant::now() + duration;
                while Instant::now() < end {
                    self.freeze(victim, Duration::from_millis(450)).await?;
                    sleep(Duration::from_millis(50)).await;
                }
            }
            Fault::Frozen => self.freeze(victim, duration).await?,
            Fault::Crashed => {
                self.servers.stop(victim, Signal::SIGKILL).await?;
                sleep(duration).await;
                self.servers.start(victim)?;
            }
            fault => {
                self.network.set(fault.links().unwrap_or(Links::HEALTHY));
                sleep(duration).await;
                self.network.set(Links::HEALTHY);
            }
        }
        Ok(())
    }

    async fn freeze(&self, member: usize, duration: Duration) -> anyhow::Result<()> {
        let pid = self.servers.pid(member).context("the member is not running")?;
        ensure!(
            signal_user_of(self.directory.path(), pid, Signal::SIGSTOP),
            "the member has exited"
        );
        sleep(duration).await;
        signal_user_of(self.directory.path(), pid, Signal::SIGCONT);
        Ok(())
    }
}

/// The start of a command line whose syncs return late. With `-D`, the server keeps the process ID, and strace ends with it.
fn slow_syncs(delay: Duration) -> Vec<String> {
    let inject = format!("inject=fdatasync:delay_exit={}", delay.as_micros());
    let words = [
        "strace",
        "-D",
        "-f",
        "-qq",
        "--seccomp-bpf",
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        &inject,
    ];
    words.map(str::to_owned).into()
}
