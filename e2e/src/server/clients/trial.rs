//! Runs the scenarios of one library under one condition on a new cluster.

use super::cluster::{Cluster, Condition};
use super::library::{Library, Scenario};
use super::scenario::RunningScenario;
use super::verdict::{Check, Outcome};
use anyhow::Context;
use futures_util::future::join_all;
use std::path::{Path, PathBuf};

pub struct Trial {
    pub library: Library,
    pub condition: Condition,
    /// The binary with the library's scenarios.
    pub program: PathBuf,
    pub scenarios: Vec<Scenario>,
    pub memory_limit: Option<u64>,
}

impl Trial {
    pub fn checks(&self) -> Vec<Check> {
        let scenarios = self.scenarios.iter().copied().map(Check::Scenario);
        let tokens = self.has_passwords().then_some(Check::InvalidTokens);
        scenarios.chain(tokens).chain([Check::ServerErrors]).collect()
    }

    fn has_passwords(&self) -> bool {
        self.scenarios.contains(&Scenario::Passwords)
    }

    /// If the cluster fails, so do all checks that have no result yet.
    pub async fn run(&self, server: &Path) -> Outcome {
        let mut outcome = Outcome::default();
        if let Err(error) = self.run_into(server, &mut outcome).await {
            for check in self.checks() {
                outcome
                    .results
                    .entry(check)
                    .or_insert_with(|| Err(anyhow::anyhow!("{error:#}")));
            }
        }
        outcome
    }

    async fn run_into(&self, server: &Path, outcome: &mut Outcome) -> anyhow::Result<()> {
        let mut directory = tempfile::Builder::new().prefix("quorate-clients-").tempdir()?;
        if std::env::var_os("QUORATE_E2E_KEEP").is_some() {
            directory.disable_cleanup(true);
            println!("        directory kept: {}", directory.path().display());
        }
        let directory = directory.path();
        let mut cluster = Cluster::start(directory, server, self.condition, self.memory_limit).await?;

        // Not every library can log in, so authentication is enabled last.
        let mut anonymous = self.scenarios.clone();
        anonymous.retain(|scenario| *scenario != Scenario::Passwords);
        if !anonymous.is_empty() {
            self.run_together(&anonymous, &mut cluster, directory, outcome).await?;
        }
        if self.has_passwords() {
            cluster.enable_passwords().await.context("enabling authentication")?;
            self.run_together(&[Scenario::Passwords], &mut cluster, directory, outcome)
                .await?;
        }

        let errors = cluster.finish().await?;
        outcome.results.insert(Check::InvalidTokens, errors.check_tokens());
        outcome.results.insert(Check::ServerErrors, errors.check_codes());
        outcome.calls = errors.summary();
        Ok(())
    }

    async fn run_together(
        &self,
        scenarios: &[Scenario],
        cluster: &mut Cluster,
        directory: &Path,
        outcome: &mut Outcome,
    ) -> anyhow::Result<()> {
        let start = |&scenario| RunningScenario::start(&self.program, scenario, &cluster.endpoints, directory);
        let mut running = scenarios.iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
        join_all(running.iter_mut().map(RunningScenario::wait_for_midpoint)).await;

        // The scenarios continue at once, so that their calls meet the election.
        let killed = match self.condition {
            Condition::LeaderChange => Some(cluster.kill_leader().await?),
            Condition::Direct | Condition::Proxy | Condition::SlowLink => None,
        };
        let killed_endpoint = killed.map_or("", |index| &cluster.endpoints[index]);
        join_all(running.iter_mut().map(|scenario| scenario.resume(killed_endpoint))).await;
        if let Some(index) = killed {
            cluster.restart(index).await.context("restarting the killed leader")?;
        }

        let results = join_all(running.into_iter().map(RunningScenario::finish)).await;
        let checks = scenarios.iter().copied().map(Check::Scenario);
        outcome.results.extend(checks.zip(results));
        Ok(())
    }
}
