//! The steps of a life, and what each must yield.
//!
//! Invariant: before data is lost, a store that will be up has the last write. So every recovery and rebuild has one right result.

use super::manifests::{Manifests, Policy};
use super::record::{Record, State, Write};
use super::{Lives, Platform, Site};
use crate::harness::s3::S3Server;
use crate::harness::wait::until;
use anyhow::{Context, anyhow, bail, ensure};
use k8s_openapi::jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::time::{Duration, SystemTime};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Step {
    /// Takes a single backup
    Snapshot,
    RestartOperator,
    /// Turns encryption on, or rotates the key
    NewKey,
    /// Gives a policy another prefix
    NewDestination,
    /// A store is down during the next step
    Outage,
    Undelete,
    /// To a revision, a time or a backup
    Rollback,
    RollbackWithoutQuorum,
    /// One member hangs, and then the others lose their volumes
    StaleSurvivor,
    LoseVolumes,
    /// Everything is lost, and the same manifests are applied again
    Rebuild,
    /// A rebuild with a target, and later another one from the same manifests
    StaleTarget,
    /// A second cluster runs from the same manifests, and the first one is then rolled back to that time
    Drill,
}

const WEIGHTS: [(Step, u32); 13] = [
    (Step::Snapshot, 2),
    (Step::RestartOperator, 1),
    (Step::NewKey, 1),
    (Step::NewDestination, 2),
    (Step::Outage, 4),
    (Step::Undelete, 2),
    (Step::Rollback, 4),
    (Step::RollbackWithoutQuorum, 1),
    (Step::StaleSurvivor, 3),
    (Step::LoseVolumes, 3),
    (Step::Rebuild, 3),
    (Step::StaleTarget, 1),
    (Step::Drill, 2),
];

pub struct Life<'a, P: Platform> {
    platform: &'a P,
    seed: u64,
    random: StdRng,
    manifests: Manifests,
    stores: [S3Server; 2],
    /// The index of the store that is down.
    down: Option<usize>,
    /// `None` only while it is replaced.
    site: Option<P::Site>,
    sites: usize,
    record: Record,
    /// A drill has written to the stores.
    has_forked: bool,
}

fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn windows(policy: &Value) -> &[Value] {
    array(&policy["status"]["archive"]["windows"])
}

async fn read(site: &impl Site) -> anyhow::Result<State> {
    let read = async { State::read(&mut site.access().await?.client().await?).await };
    tokio::time::timeout(Duration::from_secs(5), read).await?
}

/// The state of a cluster that does not have the id `previous`. The error says what the operator waits for.
async fn read_new(site: &impl Site, previous: u64) -> anyhow::Result<State> {
    if let Ok(state) = read(site).await
        && state.cluster_id != previous
    {
        return Ok(state);
    }

    // Each local directory is another site. The life skips the wait for it, unless the plan has further objections.
    let (status, _) = site.objects().await?;
    let recovery = &status["recovery"];
    if recovery["lossBound"] == "the later writes of the cluster at the other site"
        && let Some(hash) = recovery["hash"].as_str()
    {
        site.quorate(&["recover", "db", "--approve", hash, "--no-wait"]).await?;
        bail!("the restore at another site has just been approved");
    }
    bail!("{}", status["plan"])
}

/// Waits until the archive of a policy has a revision.
async fn wait_archived<P: Platform>(site: &P::Site, policy: &str, revision: i64) -> anyhow::Result<()> {
    until(
        P::TIMEOUT,
        &format!("{policy} has archived revision {revision}"),
        async || {
            let (_, backups) = site.objects().await?;
            let found = backups
                .iter()
                .find(|backup| backup["metadata"]["name"] == policy)
                .context("it does not exist")?;
            ensure!(
                windows(found).iter().any(|window| window["lastRevision"] == revision),
                "{}",
                found["status"]["conditions"]
            );
            Ok(())
        },
    )
    .await
}

impl<'a, P: Platform> Life<'a, P> {
    /// Each step is added to `log` before it is taken.
    pub async fn run(platform: &'a P, seed: u64, lives: &Lives, log: &mut Vec<Step>) -> anyhow::Result<()> {
        let mut order = StdRng::seed_from_u64(seed);
        let mut life = Life::start(platform, seed, &mut order).await?;
        let mut weights = WEIGHTS.to_vec();
        weights.retain(|(step, _)| lives.only.is_empty() || lives.only.contains(step));
        for _ in 0..lives.steps {
            let (step, _) = *weights.choose_weighted(&mut order, |(_, weight)| *weight)?;
            log.push(step);
            life.write_some().await?;
            life.take(step).await?;
            if step != Step::Outage {
                life.end_outage().await?;
            }
        }
        // Recording continues after all that.
        life.end_outage().await?;
        life.write_some().await?;
        life.secure().await?;
        until(P::TIMEOUT, "BackupReady is True", async || {
            let (status, _) = life.site().objects().await?;
            let ready = array(&status["conditions"])
                .iter()
                .find(|condition| condition["type"] == "BackupReady");
            ensure!(ready.is_some_and(|ready| ready["status"] == "True"), "{ready:?}");
            Ok(())
        })
        .await?;
        life.site.take().context("there is no site")?.destroy().await
    }

    async fn start(platform: &'a P, seed: u64, order: &mut StdRng) -> anyhow::Result<Life<'a, P>> {
        let policy = |name, store, is_continuous| Policy {
            name,
            store,
            prefix: "first".to_owned(),
            is_continuous,
        };
        let mut policies = vec![policy("main", 0, true)];
        if order.random_ratio(3, 4) {
            policies.push(policy("main-offsite", 1, order.random()));
        }
        let manifests = Manifests {
            replicas: if order.random_ratio(2, 3) { 3 } else { 1 },
            has_tls: order.random(),
            keys: Vec::from_iter(order.random::<bool>().then(|| "a".repeat(32))),
            policies,
            cluster_id: None,
            target_revision: None,
        };
        let stores = [platform.store().await?, platform.store().await?];
        let mut site = platform.site(&format!("{seed}-0")).await?;
        site.apply(&manifests.objects(&stores)).await?;
        let first = until(P::TIMEOUT, "the cluster serves", async || read_new(&site, 0).await).await?;
        let life = Life {
            platform,
            seed,
            random: StdRng::seed_from_u64(!seed),
            manifests,
            stores,
            down: None,
            site: Some(site),
            sites: 1,
            record: Record::new(first),
            has_forked: false,
        };
        life.members().await?;
        life.secure().await?;
        Ok(life)
    }

    fn site(&self) -> &P::Site {
        self.site.as_ref().expect("a site is replaced within one step")
    }

    async fn take(&mut self, step: Step) -> anyhow::Result<()> {
        match step {
            Step::Snapshot => {
                self.end_outage().await?;
                let policy = self.any_policy();
                self.snapshot(self.manifests.policies[policy].name).await
            }
            Step::RestartOperator => self.site.as_mut().context("there is no site")?.restart_operator().await,
            Step::NewKey => {
                self.manifests
                    .keys
                    .insert(0, format!("{:!<32}", self.manifests.keys.len()));
                self.edit().await
            }
            Step::NewDestination => {
                let policy = self.any_policy();
                self.manifests.policies[policy].prefix = format!("after-{}", self.record.head().revision);
                self.edit().await
            }
            Step::Outage => {
                self.end_outage().await?;
                self.secure().await?;
                let policy = self.any_policy();
                let store = self.manifests.policies[policy].store;
                self.down = Some(store);
                self.stores[store].kill().await
            }
            Step::Undelete => self.undelete().await,
            Step::Rollback => self.roll_back(true).await,
            Step::RollbackWithoutQuorum => self.roll_back(false).await,
            Step::StaleSurvivor if self.manifests.replicas > 1 => self.stale_survivor().await,
            Step::StaleSurvivor | Step::LoseVolumes => self.lose_volumes().await,
            Step::Rebuild => self.rebuild().await,
            Step::StaleTarget => self.stale_target().await,
            Step::Drill => self.drill().await,
        }
    }

    fn any_policy(&mut self) -> usize {
        self.random.random_range(0..self.manifests.policies.len())
    }

    async fn end_outage(&mut self) -> anyhow::Result<()> {
        match self.down.take() {
            Some(store) => self.stores[store].restart().await,
            None => Ok(()),
        }
    }

    /// Applies the manifests, and waits until each policy has taken a backup with its new settings.
    async fn edit(&mut self) -> anyhow::Result<()> {
        self.end_outage().await?;
        let objects = self.manifests.objects(&self.stores);
        self.site.as_mut().context("there is no site")?.apply(&objects).await?;
        for policy in objects.iter().filter(|object| object["spec"]["continuous"].is_object()) {
            until(P::TIMEOUT, "a backup has the new destination", async || {
                let (_, backups) = self.site().objects().await?;
                let place = |object: &Value| {
                    let destination = &object["spec"]["destination"];
                    [
                        &destination["s3"]["endpoint"],
                        &destination["s3"]["prefix"],
                        &destination["encryptionSecretRef"],
                    ]
                    .map(Value::clone)
                };
                let has_it =
                    |backup: &Value| place(backup) == place(policy) && backup["status"]["phase"] == "Completed";
                ensure!(backups.iter().any(has_it), "none has completed");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn write(&mut self, write: Write) -> anyhow::Result<()> {
        let (site, sent) = (self.site.as_ref().context("there is no site")?, SystemTime::now());
        let record = tokio::sync::Mutex::new(&mut self.record);
        until(P::TIMEOUT, "a write is acknowledged", async || {
            let mut client = site.access().await?.client().await?;
            record.lock().await.write(&mut client, &write, sent).await
        })
        .await
    }

    /// The last write is a put, so the revision always grows.
    async fn write_some(&mut self) -> anyhow::Result<()> {
        for left in (0..self.random.random_range(2..6)).rev() {
            let key = format!(
                "/{}/{}",
                ["a", "b"][self.random.random_range(0..2)],
                self.random.random_range(0..6)
            );
            if left > 0 && self.random.random_ratio(1, 5) {
                self.write(Write::DeletePrefix(key)).await?;
            } else {
                self.write(Write::Put(key, format!("value {}", self.record.states().len())))
                    .await?;
            }
        }
        Ok(())
    }

    async fn snapshot(&self, policy: &str) -> anyhow::Result<()> {
        self.site()
            .quorate(&["backup", "db", "--like", policy])
            .await?
            .success()
            .map(drop)
    }

    /// Waits until a store that is up has the last write. Without a second store, the outage ends.
    async fn secure_during_outage(&mut self) -> anyhow::Result<()> {
        if self.manifests.policies.len() == 1 {
            self.end_outage().await?;
        }
        self.secure().await
    }

    async fn secure(&self) -> anyhow::Result<()> {
        let mut up = self
            .manifests
            .policies
            .iter()
            .filter(|policy| Some(policy.store) != self.down);
        let first = up.next().context("all stores are down")?;
        if first.is_continuous {
            wait_archived::<P>(self.site(), first.name, self.record.head().revision).await
        } else {
            self.snapshot(first.name).await
        }
    }

    /// Waits until the cluster is whole. Returns the names of its members, the leader first.
    async fn members(&self) -> anyhow::Result<Vec<String>> {
        until(P::TIMEOUT, "the cluster has all its members", async || {
            let (status, _) = self.site().objects().await?;
            let mut members = array(&status["members"]).to_vec();
            let is_voter = |member: &Value| member["role"] == "Voter" && member["health"] == "Healthy";
            let is_current = status["clusterID"] == format!("{:x}", self.record.head().cluster_id);
            let is_whole = members.len() == self.manifests.replicas && members.iter().all(is_voter);
            ensure!(
                is_current && is_whole && status["phase"] == "Running",
                "{}",
                status["plan"]
            );
            members.sort_by_key(|member| member["leader"] != true);
            Ok(members
                .iter()
                .filter_map(|member| Some(member["name"].as_str()?.to_owned()))
                .collect())
        })
        .await
    }

    /// Waits for a cluster with a new id, and compares its data. With `approves`, every plan that is offered is approved.
    async fn expect(&mut self, expected: &[State], since: SystemTime, approves: bool) -> anyhow::Result<()> {
        let (site, previous) = (self.site(), self.record.head().cluster_id);
        let found = until(P::TIMEOUT, "the restored cluster serves", async || {
            let plan = site.objects().await?.0["recovery"].take();
            if let (true, Some(hash)) = (approves && plan["acting"] != true, plan["hash"].as_str()) {
                site.quorate(&["recover", "db", "--approve", hash, "--no-wait"]).await?;
            }
            read_new(site, previous).await
        })
        .await?;
        self.record.continue_with(found, expected, since)?;
        self.members().await.map(drop)
    }

    async fn lose_volumes(&mut self) -> anyhow::Result<()> {
        let members = self.members().await?;
        self.secure_during_outage().await?;
        let (expected, since) = ([self.record.head().clone()], SystemTime::now());
        self.site().lose(&members, &[]).await?;
        self.expect(&expected, since, true).await
    }

    /// The recovery needs no approval, because it only adds archived writes to what the survivor has.
    async fn stale_survivor(&mut self) -> anyhow::Result<()> {
        if self.down == Some(0) {
            self.end_outage().await?;
        }
        let mut members = self.members().await?;
        let survivor = members.split_off(members.len() - 1);
        self.site().freeze(&survivor[0]).await?;
        self.write_some().await?;
        self.secure().await?;
        let (expected, since) = ([self.record.head().clone()], SystemTime::now());
        self.site().lose(&members, &survivor).await?;
        self.expect(&expected, since, false).await
    }

    async fn undelete(&mut self) -> anyhow::Result<()> {
        self.end_outage().await?;
        self.secure().await?;
        for number in 0..3 {
            self.write(Write::Put(
                format!("/c/{number}"),
                format!("value {}", self.record.states().len()),
            ))
            .await?;
        }
        let mut expected = self.record.head().clone();
        self.write(Write::DeletePrefix("/c/".to_owned())).await?;
        let deletion = self.record.head().revision;
        self.write(Write::Put("/d".to_owned(), deletion.to_string())).await?;
        expected.data.insert("/d".to_owned(), deletion.to_string());
        self.secure().await?;
        let (site, since) = (self.site(), SystemTime::now());
        site.access()
            .await?
            .client()
            .await?
            .compact(self.record.head().revision, None)
            .await?;
        site.quorate(&["undelete", "db", "--prefix", "/c/", "--yes", "--settle", "1s"])
            .await?
            .success()?;
        let found = read(site).await?;
        self.record.continue_with(found, &[expected], since)
    }

    /// The recorded states that the policies with a store that is up advertise.
    async fn advertised(&self) -> anyhow::Result<Vec<State>> {
        let (_, backups) = self.site().objects().await?;
        let up = self
            .manifests
            .policies
            .iter()
            .filter(|policy| Some(policy.store) != self.down);
        let policies = up.filter_map(|policy| backups.iter().find(|backup| backup["metadata"]["name"] == policy.name));
        let ranges: Vec<_> = policies
            .flat_map(windows)
            .map(|window| window["firstRevision"].as_i64()..=window["lastRevision"].as_i64())
            .collect();
        let states = self.record.states().iter();
        Ok(states
            .filter(|state| ranges.iter().any(|range| range.contains(&Some(state.revision))))
            .cloned()
            .collect())
    }

    /// A time at which the cluster has its current state, with a write after it.
    async fn mark_time(&mut self) -> anyhow::Result<SystemTime> {
        self.secure().await?;
        self.write_some().await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let time = SystemTime::now();
        self.write_some().await?;
        self.secure().await?;
        Ok(time)
    }

    async fn roll_back(&mut self, has_quorum: bool) -> anyhow::Result<()> {
        if self.down == Some(0)
            && !self
                .manifests
                .policies
                .get(1)
                .is_some_and(|policy| policy.is_continuous)
        {
            self.end_outage().await?;
        }
        self.secure().await?;
        let (target, expected) = match self.random.random_range(0..4) {
            0 => {
                let time = self.mark_time().await?;
                (
                    ["--at".to_owned(), Timestamp::try_from(time)?.to_string()],
                    self.record.at(time),
                )
            }
            1 if self.down.is_none() => {
                let (name, expected) = (
                    format!("before-{}", self.record.head().revision),
                    self.record.head().clone(),
                );
                self.site()
                    .quorate(&["backup", "db", "--like", "main", "--name", &name])
                    .await?
                    .success()?;
                self.write_some().await?;
                (["--backup".to_owned(), name], vec![expected])
            }
            _ => {
                let state = self
                    .advertised()
                    .await?
                    .choose(&mut self.random)
                    .context("nothing is advertised")?
                    .clone();
                (["--at".to_owned(), state.revision.to_string()], vec![state])
            }
        };
        if !has_quorum {
            self.site().lose(&self.members().await?, &[]).await?;
            until(P::TIMEOUT, "a recovery is offered", async || {
                self.site().objects().await?.0["recovery"]["hash"]
                    .as_str()
                    .map(drop)
                    .context("there is no plan")
            })
            .await?;
        }
        self.restore_in_place(&target, &expected).await
    }

    async fn restore_in_place(&mut self, [flag, value]: &[String; 2], expected: &[State]) -> anyhow::Result<()> {
        let mut arguments = vec!["restore", "db", "--in-place", "--yes", flag, value];
        if self.down.is_some() || self.random.random() {
            arguments.push("--no-backup");
        }
        let since = SystemTime::now();
        let output = self
            .site()
            .quorate(&arguments)
            .await?
            .success()
            .with_context(|| arguments.join(" "))?;
        // The command must not hide that a store has missed the rollback.
        ensure!(
            self.down.is_none() || output.contains("not recorded"),
            "a store is down, but: {output}"
        );
        self.expect(expected, since, false)
            .await
            .with_context(|| arguments.join(" "))
    }

    async fn new_site(&mut self, manifests: &Manifests) -> anyhow::Result<P::Site> {
        let mut site = self.platform.site(&format!("{}-{}", self.seed, self.sites)).await?;
        self.sites += 1;
        site.apply(&manifests.objects(&self.stores)).await?;
        Ok(site)
    }

    /// Loses everything but the stores, and applies the manifests. Returns the time of the loss.
    async fn recreate(&mut self, cluster_id: Option<u64>, target_revision: Option<i64>) -> anyhow::Result<SystemTime> {
        self.site.take().context("there is no site")?.destroy().await?;
        (self.manifests.cluster_id, self.manifests.target_revision) = (cluster_id, target_revision);
        let since = SystemTime::now();
        self.site = Some(self.new_site(&self.manifests.clone()).await?);
        Ok(since)
    }

    /// Whether the new cluster waits for the user with a message that has this text. Otherwise it serves.
    async fn waits_for(&self, text: &str) -> anyhow::Result<bool> {
        until(
            P::TIMEOUT,
            "the new cluster serves, or says why not",
            async || match read_new(self.site(), 0).await {
                Ok(_) => Ok(false),
                Err(plan) if plan.to_string().contains(text) => Ok(true),
                Err(plan) => Err(plan),
            },
        )
        .await
    }

    /// Follows the advice to name the cluster id, if a drill has made that necessary.
    async fn choose_side_of_fork(&mut self) -> anyhow::Result<()> {
        if self.has_forked && self.waits_for("restore.clusterID").await? {
            self.manifests.cluster_id = Some(self.record.head().cluster_id);
            let objects = self.manifests.objects(&self.stores);
            self.site.as_mut().context("there is no site")?.apply(&objects).await?;
        }
        Ok(())
    }

    async fn rebuild(&mut self) -> anyhow::Result<()> {
        // With its only store down, the new cluster must wait for it.
        let must_wait = self.down.is_some() && self.manifests.policies.len() == 1;
        self.secure_during_outage().await?;
        let expected = [self.record.head().clone()];
        if must_wait {
            self.down = Some(0);
            self.stores[0].kill().await?;
        }
        let since = self.recreate(None, None).await?;
        if must_wait {
            ensure!(
                self.waits_for("cannot be read").await?,
                "the cluster has started although its store is down"
            );
            self.end_outage().await?;
        }
        self.choose_side_of_fork().await?;
        self.expect(&expected, since, false).await
    }

    async fn stale_target(&mut self) -> anyhow::Result<()> {
        self.end_outage().await?;
        let target = self.record.head().clone();
        self.secure().await?;
        self.write_some().await?;
        self.secure().await?;
        let since = self.recreate(Some(target.cluster_id), Some(target.revision)).await?;
        // An earlier drill is a descendant too.
        self.expect(std::slice::from_ref(&target), since, self.has_forked)
            .await?;
        self.write_some().await?;
        self.secure().await?;
        let expected = [self.record.head().clone()];
        let since = self.recreate(Some(target.cluster_id), Some(target.revision)).await?;
        if self.waits_for("Recovery plan").await? {
            self.recreate(None, None).await?;
            self.choose_side_of_fork().await?;
        }
        self.expect(&expected, since, false).await
    }

    async fn drill(&mut self) -> anyhow::Result<()> {
        self.end_outage().await?;
        self.secure().await?;
        let manifests = Manifests {
            cluster_id: self.has_forked.then(|| self.record.head().cluster_id),
            target_revision: None,
            replicas: 1,
            ..self.manifests.clone()
        };
        let drill = self.new_site(&manifests).await?;
        let found = until(P::TIMEOUT, "the drill serves", async || read_new(&drill, 0).await).await?;
        ensure!(
            found.data == self.record.head().data,
            "the drill has other data: {:?}",
            found.data
        );
        self.has_forked = true;
        let write_to_drill = async || {
            let put = async || Ok(drill.access().await?.client().await?.put("/c/0", "drill", None).await?);
            let response = until(P::TIMEOUT, "the drill accepts a write", put).await?;
            let revision = response.header().ok_or_else(|| anyhow!("no header"))?.revision();
            wait_archived::<P>(&drill, "main", revision).await
        };
        write_to_drill().await?;
        let time = self.mark_time().await?;
        write_to_drill().await?;
        drill.destroy().await?;
        if self.random.random_ratio(1, 3) {
            return self.undelete().await;
        }
        // A new snapshot makes the recorder list its store.
        self.snapshot("main").await?;
        self.restore_in_place(
            &["--at".to_owned(), Timestamp::try_from(time)?.to_string()],
            &self.record.at(time),
        )
        .await
    }
}
