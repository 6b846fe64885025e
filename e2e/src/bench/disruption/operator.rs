//! The operator's procedures, one after the other on a cluster with TLS.

use super::client::{self, Outcome};
use crate::harness::local::LocalCluster;
use crate::harness::process::{Programs, run};
use anyhow::Context;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy)]
pub enum Procedure {
    Defragment,
    Replace,
    Scale,
    Restart,
}

pub const PROCEDURES: [Procedure; 4] = [
    Procedure::Defragment,
    Procedure::Replace,
    Procedure::Scale,
    Procedure::Restart,
];

impl Procedure {
    pub fn name(self) -> &'static str {
        match self {
            Procedure::Defragment => "defragmentation",
            Procedure::Replace => "replacement of the leader",
            Procedure::Scale => "scaling to five members and back",
            Procedure::Restart => "rolling restart",
        }
    }
}

/// Returns an outcome for each of [`PROCEDURES`]. `engine` has the lines of the spec that describe `server`.
pub async fn measure(programs: &Programs, server: &Path, engine: &str) -> anyhow::Result<Vec<Outcome>> {
    let mut local = LocalCluster::prepare(programs, &spec(engine, 3))?;
    local.environment.push(("QUORATE_SERVER_BIN", server.to_owned()));
    local.start_operator()?;
    local.wait_settled(3, TIMEOUT).await?;
    let mut outcomes = Vec::new();
    for procedure in PROCEDURES {
        let execution = execute(programs, &local, engine, procedure);
        let outcome = client::observe(programs, &local.client_env(), execution).await;
        outcomes.push(outcome.with_context(|| format!("{}, {}", server.display(), procedure.name()))?);
    }
    Ok(outcomes)
}

fn spec(engine: &str, replicas: usize) -> String {
    format!("{engine}\nreplicas: {replicas}\nmaintenance:\n  defrag:\n    settle: 1s\n")
}

async fn execute(programs: &Programs, local: &LocalCluster, engine: &str, procedure: Procedure) -> anyhow::Result<()> {
    let plugin = async |arguments: &[&str]| {
        let mut command = Command::new(&programs.quorate);
        command.args(arguments).arg("--dir").arg(local.root());
        run(command, TIMEOUT).await?.success().map(drop)
    };
    match procedure {
        Procedure::Defragment => plugin(&["defrag"]).await?,
        Procedure::Replace => {
            let leader = local.access()?.wait_for_leader(3, TIMEOUT).await?;
            plugin(&["replace", "--member", &leader.name]).await?;
        }
        Procedure::Scale => {
            local.write_spec(&spec(engine, 5))?;
            local.wait_settled(5, TIMEOUT).await?;
            local.write_spec(&spec(engine, 3))?;
        }
        Procedure::Restart => {
            let previous: Vec<_> = local.member_names().iter().filter_map(|name| local.pid(name)).collect();
            let is_restarted = |name: &str| local.pid(name).is_some_and(|pid| !previous.contains(&pid));
            local.write_spec(&(spec(engine, 3) + "options:\n  snapshotCount: 20000"))?;
            let restarted = local.wait_until("all members are restarted", TIMEOUT, |status| {
                status.members.iter().all(|member| is_restarted(&member.name))
            });
            restarted.await?;
        }
    }
    local.wait_settled(3, TIMEOUT).await.map(drop)
}
