//! Scripts of user actions and failures, one a line.
//!
//! ```text
//! # a comment        seed 7        fault crash after 12
//! create NAME {spec}           an EtcdCluster                edit NAME {spec}     merge patch of its spec
//! delete NAME                                                acknowledge NAME     approves the published recovery
//! discard NAME                 takes the advice for an empty start; `create` then replaces DISCARDED with its id
//! other-site                   the stored data is from another Kubernetes cluster
//! backup NAME CLUSTER          an EtcdBackup                 upgrade IMAGE VERSION  of all members
//! create-object PLURAL {...}   any other object              delete-object PLURAL NAME        delete-backups   all EtcdBackups
//! settle [SECONDS]             until all is up to date       until NAME TEXT ...  until the status contains the text
//! wait SECONDS                                               until-object PLURAL NAME [TEXT]  until it exists and contains the text
//! kill N ...                   processes exit                delete-pod N ...
//! wipe N ...                   volumes lose their data       delete-claim N ...   with their pods
//! label-claim N KEY VALUE      another tool labels a volume
//! partition N ...              nodes become unreachable      heal                 ends all partitions
//! remove-node N ...            with the data on it           alarm N KIND         raises an alarm
//! fragment N MIB               mostly free database          corrupt-record       of all clusters
//! hang N ...                   processes stop responding     damage N ...         no server starts on their data
//! damage-unnoticed N ...       the same, but their processes keep running
//! spoil BACKUP damaged|sealed|foreign|missing                store down|slow|up   the store of backups
//! annotate NAME KEY VALUE...   an EtcdCluster                check BACKUP         requests a check of the stored backup
//! spoil-archive [unnoticed]    damages the newest segment    no-loss NAME         it has every write that was acknowledged
//! inherits NAME [or-warns]     it has the writes of all earlier clusters, or else its status says so, as it may after a fault
//! unmount N ...                their disks are missing, and their processes exit     remount   all disks are back
//! external N                      an etcd of N members without pods, for the next EtcdCluster with spec.external or bootstrap.adopt
//! external fill MIB            its databases exceed the quota
//! external kill N|leader       one of its members exits    external restart     its owner starts it
//! external isolate             it and members with pods cannot reach each other, until heal
//! namespace delete|create                                    operator restart
//! cordon NODE ...              no new pods               uncordon NODE ...
//! drain N ...                  evicts from their nodes   until-drained        end-drains   uncordons those nodes
//! node-size [CPU]              of all nodes; without it, unlimited            reboot N ...   their nodes
//! zones COUNT                  labels the nodes in turn                       zone-down ZONE   until `heal`
//! until-spread                 as good as the nodes allow                     force-node [NODE]   for all new pods
//! new-volumes-max COUNT        from now on, that many may be provisioned
//! flaw NAME KIND               an edit with a hidden flaw, see `kubernetes::flaws`; `none` has none
//! default-flaw [KIND]          of members without such an edit                until-serving   all members are ready
//! obsolete TEXT KIND           members with this image or argument have that flaw from their next start
//! keep-members [TEXT]          from now on, the container of every member contains the text
//! use-secrets                  from now on, the first client uses its Secret          grow MIB   of all databases
//! retry-if-failed NAME TOKEN   requests a restart if an update has failed, as the status advises
//! forget-settings              the records look like those of a release that stored only hashes
//! delete-storage N ...         PersistentVolumes, which stay until their claims are deleted
//! delete-service NAME                                    delete-node NODE     also one without pods
//! stop-kubelet N...            their containers keep running, until `heal`
//! quota [{hard}]               of the namespace; without it, none             webhook down|up   for pods
//! delete-volume N ...          claims, while their pods run                   unlabel N KEY   removes a label of a pod
//! keep-voters COUNT            from now on, that many must run                never NAME TEXT ...   in its status so far
//! delete-foreground NAME       with all objects that it owns operator other       another release, which must do nothing
//! inject-sidecars              into every new pod          assign-users FIRST/COUNT   the namespace admits only these
//! until-members TEXT           until the container of every member contains the text
//! reject-pods [TEXT]           a quota rejects the pods with the text in their names; without a text, none
//! fail-lists [PLURAL]          lists of the resource time out; without a resource, none
//! jobs hang|resume|partition   jobs do not finish; they do again; their nodes become unreachable
//! recorders block|admit       a firewall refuses the connections to recorders; it admits them again
//! jobs-need SIZE MEMORY        recoveries and restores fail with another claim size or memory limit
//! store-account NAME           the only ServiceAccount that the store accepts
//! edit-object PLURAL NAME {...}  a merge patch               until-count PLURAL COUNT
//! abandon-reader BACKUP        creates the pod of `kubectl quorate history`, which gets no query
//! within SECONDS LINE          the line must finish in this time, unless a fault was injected
//! replaces-cas SECRET LINE     after the line, the Secret has none of the CAs that it had before
//! unannotate PLURAL NAME KEY   removes an annotation
//! until-ready COUNT [TEXT]     until that many members are ready, and contain the text        until-disarmed   no alarm is left
//! timed LINE                   obstacle LINE             see `obstacles::run`
//! until-open                   until a member accepts writes        delete-orphan NAME [unnoticed]   the collector is faster than the operator
//! saved [or-warns]             the stores have every acknowledged write, or else a status has warned, as it may after a fault
//! tolerate-loss                a deletion may lose writes without a warning        warned   one has given that warning
//! preview NAME {spec} STEP ... END     the plan for a changed spec, which must write nothing
//! ```
//! Claims of storage class `local` are bound to one node, those of class `zonal` to one zone, and those of class `none` never.
//! N counts members from 1 in the order of their names; `all`, `minority`, `majority`, `leader`, `follower`, `pending` and
//! `ready-but-one` select members too. The modules `backups`, `credentials` and `platform` have further commands.

mod backups;
mod credentials;
mod platform;

use crate::api::object::{Key, secret_data, text, uid};
use crate::api::resources::Kind;
use crate::api::store::DeleteOptions;
use crate::checks::{Invariant, Violation, last_copy, placement, repair};
use crate::convergence::{self, CONVERGENCE_TIMEOUT};
use crate::etcd::data::DatabaseSize;
use crate::etcd::{Etcd, Process};
use crate::kubernetes;
use crate::kubernetes::backup_jobs::Defect;
use crate::kubernetes::{drain, zones};
use crate::operators::OperatorDeployment;
use crate::previews;
use crate::world::{State, World};
use quorate::certificates::pem_blocks;
use quorate::operator::runtime::kubernetes::backups::pod;
use quorate::system::clock;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// The namespace of all clusters.
pub(crate) const NAMESPACE: &str = "shop";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    pub name: String,
    /// The default seed.
    pub seed: u64,
    /// As [`crate::faults::Fault`] is written.
    pub fault: String,
    pub lines: Vec<String>,
}

impl Script {
    pub fn parse(name: &str, text: &str) -> Script {
        let mut script = Script {
            name: name.to_owned(),
            seed: 1,
            fault: "none".to_owned(),
            lines: Vec::new(),
        };
        let lines = text.lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match line.split_once(' ') {
                Some(("seed", seed)) => script.seed = seed.parse().unwrap_or(1),
                Some(("fault", fault)) => script.fault = fault.to_owned(),
                _ => script.lines.push(line.to_owned()),
            }
        }
        script
    }

    pub fn text(&self) -> String {
        format!("seed {}\nfault {}\n{}\n", self.seed, self.fault, self.lines.join("\n"))
    }
}

fn seconds(word: Option<&&str>, default: Duration) -> Duration {
    let seconds = word.and_then(|word| word.parse().ok());
    seconds.map_or(default, Duration::from_secs)
}

fn cluster_key(name: &str) -> Key {
    Key::new("etcdclusters", NAMESPACE, name)
}

/// Pods of the selected members, in the order of their names.
fn select_pods(state: &State, selectors: &[&str]) -> Vec<(Key, Arc<Value>)> {
    let mut pods = state.store.list("pods", Some(NAMESPACE));
    pods.retain(|(_, pod)| pod["metadata"]["labels"]["quorate.dev/role"] == "member");
    let count = pods.len();
    let is_leader = |pod: &Value| {
        let data = state.etcd.pod_data(uid(pod));
        data.is_some_and(|data| {
            let leader = state.etcd.leaders.get(&data.cluster_id);
            leader.is_some_and(|leader| leader.member_id == data.member_id)
        })
    };
    let follower = pods.iter().position(|(_, pod)| drain::is_ready(pod) && !is_leader(pod));
    let last_ready = pods.iter().rposition(|(_, pod)| drain::is_ready(pod));
    let is_selected = |index: usize, pod: &Value| {
        selectors.iter().any(|selector| match *selector {
            "all" => true,
            "minority" => index < (count.max(1) - 1) / 2,
            "majority" => index < count / 2 + 1,
            "leader" => is_leader(pod),
            "follower" => follower == Some(index),
            "ready-but-one" => drain::is_ready(pod) && last_ready != Some(index),
            "pending" => text(pod, "/spec/nodeName").is_empty(),
            number => number.parse() == Ok(index + 1),
        })
    };
    pods.into_iter()
        .enumerate()
        .filter(|(index, (_, pod))| is_selected(*index, pod))
        .map(|(_, pod)| pod)
        .collect()
}

/// Executes one line.
pub async fn execute(line: &str, world: &World, operators: &OperatorDeployment) -> Result<(), Violation> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words.as_slice() {
        ["settle", timeout @ ..] => {
            // The operator needs a moment to observe the last change.
            clock::sleep(Duration::from_secs(2)).await;
            return convergence::wait(world, seconds(timeout.first(), CONVERGENCE_TIMEOUT)).await;
        }
        ["wait", duration] => clock::sleep(seconds(Some(duration), Duration::ZERO)).await,
        ["until", name, text @ ..] => return wait_for_status(world, name, &text.join(" ")).await,
        ["until-object", plural, name, text @ ..] => {
            let kind = Kind::from_plural(plural).ok_or_else(|| script_error(format!("{line}: unknown resource")))?;
            let (key, text) = (Key::new(kind.plural, NAMESPACE, name), text.join(" "));
            let contains_text = |object: Arc<Value>| object.to_string().contains(&text);
            let condition = format!("{key} exists and contains {text:?}");
            return wait_for(world, &condition, |state| {
                state.store.get(&key).is_some_and(contains_text)
            })
            .await;
        }
        ["within", limit, rest @ ..] => {
            let start = clock::now();
            Box::pin(execute(&rest.join(" "), world, operators)).await?;
            let elapsed = clock::since(start);
            if elapsed > seconds(Some(limit), Duration::ZERO) && !world.lock().faults.triggered {
                return Err(Violation::new(
                    Invariant::Converges,
                    format!("{line}: took {elapsed:?}"),
                ));
            }
        }
        ["obstacle", rest @ ..] => Box::pin(execute(&rest.join(" "), world, operators)).await?,
        ["timed", rest @ ..] => {
            let start = clock::now();
            Box::pin(execute(&rest.join(" "), world, operators)).await?;
            world.lock().checks.timed += clock::since(start);
        }
        ["until-ready", count, text @ ..] => {
            let (count, text): (usize, _) = (parse(count).map_err(script_error)?, text.join(" "));
            let counts = |(_, pod): &(Key, Arc<Value>)| {
                drain::is_ready(pod) && kubernetes::container(pod).to_string().contains(&text)
            };
            let holds = |state: &State| select_pods(state, &["all"]).into_iter().filter(counts).count() >= count;
            return wait_for(world, line, holds).await;
        }
        ["until-disarmed"] => {
            let is_clear = |state: &State| {
                let mut running = state.etcd.processes.values().filter_map(|one| state.etcd.data(one));
                running.all(|data| data.alarms.is_empty())
            };
            return wait_for(world, line, is_clear).await;
        }
        ["replaces-cas", secret, rest @ ..] => {
            let before = ca_bundle(world, secret)?;
            Box::pin(execute(&rest.join(" "), world, operators)).await?;
            let after = ca_bundle(world, secret)?;
            if pem_blocks(&before).into_iter().any(|ca| after.contains(ca.trim())) {
                let message = format!("{line}: an earlier CA is still trusted");
                return Err(Violation::new(Invariant::Converges, message));
            }
        }
        ["until-count", plural, count] => {
            let kind = Kind::from_plural(plural).ok_or_else(|| script_error(format!("{line}: unknown resource")))?;
            let count: usize = parse(count).map_err(script_error)?;
            return wait_for(world, line, |state| {
                state.store.list(kind.plural, Some(NAMESPACE)).len() == count
            })
            .await;
        }
        ["until-open"] => {
            let is_open = |state: &State| state.etcd.leaders.keys().any(|cluster| state.etcd.is_open(*cluster));
            return wait_for(world, line, is_open).await;
        }
        ["delete-orphan", name, how @ ..] => {
            let is_noticed = how.is_empty();
            world
                .update(|state| start_orphaning(state, name, is_noticed))
                .map_err(script_error)?;
            if is_noticed {
                clock::sleep(Duration::from_secs(3)).await;
                world.update(|state| finish_orphaning(state, name));
            }
        }
        ["until-drained"] => return wait_for(world, "the nodes are drained", drain::is_done).await,
        ["until-spread"] => return wait_for(world, "the members are spread", placement::is_spread).await,
        ["until-serving"] => return wait_for(world, "all members serve", repair::do_all_serve).await,
        ["never", name, text @ ..] => {
            let (state, text) = (world.lock(), text.join(" "));
            let mut versions = state
                .store
                .history
                .iter()
                .filter(|change| change.key == cluster_key(name));
            if let Some(change) = versions.find(|change| change.object["status"].to_string().contains(&text)) {
                return Err(script_error(format!("{line}: it was {}", change.object["status"])));
            }
        }
        ["until-members", text] => {
            let contains_text = |(_, pod): &(Key, Arc<Value>)| kubernetes::container(pod).to_string().contains(text);
            let holds = |state: &State| select_pods(state, &["all"]).iter().all(contains_text);
            return wait_for(world, &format!("all members contain {text:?}"), holds).await;
        }
        ["namespace", "create"] => {
            let key = Key::new("namespaces", "", NAMESPACE);
            wait_for(world, "the namespace is deleted", |state| {
                state.store.get(&key).is_none()
            })
            .await?;
            world.update(create_namespace).map_err(script_error)?;
        }
        ["preview", name, change, expected @ ..] => {
            let change = serde_json::from_str(change).map_err(|error| script_error(format!("{line}: {error}")))?;
            let checked = previews::check(world, NAMESPACE, name, &change, expected).await;
            checked.map_err(|error| script_error(format!("{line}: {error}")))?;
        }
        ["operator", "restart"] => operators.restart(None),
        ["operator", "other"] => operators.start_other_release(),
        ["upgrade", image, version] => {
            let versions = &mut world.lock().kubernetes.image_versions;
            versions.insert((*image).to_owned(), (*version).to_owned());
            operators.restart(Some(image));
        }
        words => {
            let result = world.update(|state| change_state(state, line, words));
            result.map_err(|error| script_error(format!("{line}: {error}")))?;
        }
    }
    Ok(())
}

pub(crate) fn script_error(message: String) -> Violation {
    Violation::new(Invariant::ScriptRuns, message)
}

async fn wait_for(world: &World, condition: &str, holds: impl Fn(&State) -> bool) -> Result<(), Violation> {
    let end = clock::now() + CONVERGENCE_TIMEOUT;
    while !holds(&world.lock()) {
        if clock::now() > end {
            let message = format!("not after {CONVERGENCE_TIMEOUT:?}: {condition}");
            return Err(Violation::new(Invariant::Converges, message));
        }
        clock::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

fn ca_bundle(world: &World, secret: &str) -> Result<String, Violation> {
    let key = Key::new("secrets", NAMESPACE, secret);
    let secret = world.lock().store.get(&key);
    let bundle = secret.and_then(|secret| secret_data(&secret)?.remove("ca.crt"));
    bundle.ok_or_else(|| script_error(format!("{key} has no ca.crt")))
}

async fn wait_for_status(world: &World, name: &str, text: &str) -> Result<(), Violation> {
    let status = |state: &State| {
        let cluster = state.store.get(&cluster_key(name));
        cluster.map(|cluster| cluster["status"].to_string()).unwrap_or_default()
    };
    let condition = format!("the status of {name} contains {text:?}");
    let result = wait_for(world, &condition, |state| status(state).contains(text)).await;
    result.map_err(|mut violation| {
        violation.message += &format!("; it is {}", status(&world.lock()));
        violation
    })
}

pub(crate) fn create(state: &mut State, plural: &str, namespace: &str, object: Value) -> Result<(), String> {
    let kind = Kind::from_plural(plural).ok_or_else(|| format!("unknown resource {plural}"))?;
    let created = state.store.create(kind, namespace, object, "user");
    created.map(drop).map_err(|error| error.message)
}

fn create_namespace(state: &mut State) -> Result<(), String> {
    create(state, "namespaces", "", json!({"metadata": {"name": NAMESPACE}}))
}

fn edit_spec(state: &mut State, name: &str, spec: Value) -> Result<(), String> {
    let kind = Kind::from_plural("etcdclusters").ok_or("unknown resource")?;
    let patch = json!({"spec": spec});
    let edited = state.store.patch(kind, &cluster_key(name), &patch, "user", None);
    edited.map(drop).map_err(|error| error.message)
}

fn annotate(state: &mut State, plural: &str, name: &str, key: &str, value: impl Into<Value>) -> Result<(), String> {
    let kind = Kind::from_plural(plural).ok_or("unknown resource")?;
    let patch = json!({"metadata": {"annotations": {key: value.into()}}});
    let edited = state
        .store
        .patch(kind, &Key::new(kind.plural, NAMESPACE, name), &patch, "user", None);
    edited.map(drop).map_err(|error| error.message)
}

fn delete(state: &mut State, key: &Key) -> Result<(), String> {
    let deleted = state.store.delete(key, &DeleteOptions::default());
    deleted.map(drop).map_err(|error| error.message)
}

/// Deletes a cluster with the finalizer `orphan`. Unless the operator is to notice that, the collector finishes at once.
fn start_orphaning(state: &mut State, name: &str, is_noticed: bool) -> Result<(), String> {
    state.store.edit(&cluster_key(name), |cluster| {
        if let Some(finalizers) = cluster["metadata"]["finalizers"].as_array_mut() {
            finalizers.push(json!("orphan"));
        }
    });
    delete(state, &cluster_key(name))?;
    if !is_noticed {
        finish_orphaning(state, name);
    }
    Ok(())
}

fn finish_orphaning(state: &mut State, name: &str) {
    let cluster = state.store.get(&cluster_key(name)).unwrap_or_default();
    kubernetes::orphan_dependents(state, uid(&cluster));
    state.store.edit(&cluster_key(name), |cluster| {
        if let Some(finalizers) = cluster["metadata"]["finalizers"].as_array_mut() {
            finalizers.retain(|finalizer| finalizer != "orphan");
        }
    });
}

/// Executes a line that takes no time.
fn change_state(state: &mut State, line: &str, words: &[&str]) -> Result<(), String> {
    // The JSON after the first two words, which may contain spaces.
    let json = || {
        let text = line.splitn(3, ' ').nth(2).unwrap_or("{}");
        serde_json::from_str::<Value>(text).map_err(|error| error.to_string())
    };
    state.checks.repair.last_accident = Some(clock::now());
    match words {
        ["create", name, ..] => {
            if state.store.get(&Key::new("namespaces", "", NAMESPACE)).is_none() {
                create_namespace(state)?;
            }
            let mut spec = json()?;
            if let Some(id) = spec
                .pointer_mut("/bootstrap/new/discard")
                .filter(|id| *id == "DISCARDED")
            {
                *id = json!(state.checks.discarded);
            }
            let is_external = spec["external"].is_object() || spec["bootstrap"]["adopt"].is_object();
            let cluster = json!({"metadata": {"name": name}, "spec": spec});
            create(state, "etcdclusters", NAMESPACE, cluster)?;
            if let Some(cluster) = state.store.get(&cluster_key(name)).filter(|_| is_external) {
                state.etcd.assign_external(uid(&cluster));
            }
        }
        ["external", "fill", mib] => state.etcd.fill_external(parse(mib)?),
        ["external", "kill", member] => state.etcd.kill_external(member)?,
        ["external", "isolate"] => state.etcd.external_isolated = true,
        ["external", "restart"] => state.etcd.restart_external(),
        ["external", count] => state.etcd.start_external(parse(count)?)?,
        ["edit", name, ..] => edit_spec(state, name, json()?)?,
        ["delete", name] => delete(state, &cluster_key(name))?,
        ["delete-service", name] => delete(state, &Key::new("services", NAMESPACE, name))?,
        ["delete-foreground", name] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            delete(state, &cluster_key(name))?;
            kubernetes::delete_dependents(state, uid(&cluster));
        }
        ["discard", name] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            let advice = text(&cluster, "/status/plan/blockedBy").split_once("{discard: ");
            let (id, _) = advice
                .and_then(|(_, rest)| rest.split_once('}'))
                .ok_or("no empty start is offered")?;
            id.clone_into(&mut state.checks.discarded);
            edit_spec(state, name, json!({"bootstrap": {"new": {"discard": id}}}))?;
        }
        ["other-site"] => {
            for backup in state.etcd.backups.values_mut() {
                backup.site = Some("other".to_owned());
            }
        }
        ["acknowledge", name] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            let hash = text(&cluster, "/status/recovery/hash");
            if hash.is_empty() {
                return Err("no recovery is published".to_owned());
            }
            state.etcd.data_loss_accepted.insert(uid(&cluster).to_owned());
            state.etcd.approved.insert(
                uid(&cluster).to_owned(),
                text(&cluster, "/status/recovery/plan").to_owned(),
            );
            edit_spec(state, name, json!({"recovery": {"acknowledge": hash}}))?;
        }
        ["backup", name, cluster] => {
            let spec = json!({"clusterRef": {"name": cluster}, "destination": {"s3": {"bucket": "bucket"}}});
            let backup = json!({"metadata": {"name": name}, "spec": spec});
            create(state, "etcdbackups", NAMESPACE, backup)?;
        }
        ["create-object", plural, ..] => create(state, plural, NAMESPACE, json()?)?,
        ["delete-object", plural, name] => {
            let kind = Kind::from_plural(plural).ok_or("unknown resource")?;
            delete(state, &Key::new(kind.plural, NAMESPACE, name))?;
        }
        ["delete-backups"] => {
            for (key, _) in state.store.list("etcdbackups", Some(NAMESPACE)) {
                delete(state, &key)?;
            }
        }
        ["namespace", "delete"] => delete(state, &Key::new("namespaces", "", NAMESPACE))?,
        ["spoil-archive"] => state
            .etcd
            .archives
            .values_mut()
            .for_each(|archive| archive.hole = Some(archive.revision())),
        ["spoil-archive", "unnoticed"] => state
            .etcd
            .archives
            .values_mut()
            .for_each(|archive| archive.unnoticed_hole = Some(archive.revision())),
        ["no-loss", name] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            let lost = state.etcd.lost_writes(uid(&cluster));
            if lost > 0 {
                return Err(format!("{lost} acknowledged writes are lost"));
            }
        }
        ["inherits", name, alternative @ ..] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            let lost = state.etcd.lost_writes_of_all(uid(&cluster));
            let warning = text(&cluster, "/status/restored/warning");
            let may_warn = *alternative == ["or-warns"] || state.faults.triggered;
            if (lost > 0 && warning.is_empty()) || (!may_warn && !warning.is_empty()) {
                return Err(format!(
                    "{lost} acknowledged writes are lost, and the warning is {warning:?}"
                ));
            }
        }
        ["unmount", members @ ..] => for_each_member(state, members, unmount),
        ["remount"] => {
            for volume in state.etcd.volumes.values_mut() {
                volume.data = volume.data.take().or(volume.unmounted.take());
            }
        }
        ["store", how] => (state.etcd.store_down, state.kubernetes.is_store_slow) = (*how == "down", *how == "slow"),
        ["saved", alternative @ ..] => last_copy::check_saved(state, *alternative == ["or-warns"])?,
        ["warned"] => last_copy::has_warned(state)
            .then_some(())
            .ok_or("no status has warned")?,
        ["tolerate-loss"] => state.checks.tolerates_loss = true,
        ["spoil", name, "missing"] => drop(state.etcd.backups.remove(*name).ok_or("backup not found")?),
        ["spoil", name, defect] => {
            let backup = state.etcd.backups.get_mut(*name).ok_or("backup not found")?;
            backup.defect = Some(match *defect {
                "damaged" => Defect::Damaged,
                "sealed" => Defect::Sealed,
                "foreign" => Defect::Foreign,
                _ => return Err(format!("unknown defect {defect}")),
            });
        }
        ["annotate", name, key, value @ ..] => annotate(state, "etcdclusters", name, key, value.join(" "))?,
        ["check", name] => annotate(state, "etcdbackups", name, "quorate.dev/check", "now")?,
        ["hang", members @ ..] => for_each_member(state, members, |state, _, pod| {
            state.etcd.hung.extend(
                state
                    .etcd
                    .processes
                    .get(uid(pod))
                    .map(|process| process.address.clone()),
            );
        }),
        [command @ ("damage" | "damage-unnoticed"), members @ ..] => {
            for_each_member(state, members, |state, key, pod| {
                let volume = state.etcd.processes.get(uid(pod)).map(|process| process.volume.clone());
                state
                    .etcd
                    .volumes
                    .entry(volume.unwrap_or_default())
                    .or_default()
                    .damaged = true;
                if *command == "damage" {
                    kill(state, key, pod);
                }
            })
        }
        ["edit-object", plural, name, patch @ ..] => {
            let kind = Kind::from_plural(plural).ok_or("unknown resource")?;
            let (key, patch) = (Key::new(kind.plural, NAMESPACE, name), parse(&patch.join(" "))?);
            state
                .store
                .patch(kind, &key, &patch, "user", None)
                .map_err(|error| error.message)?;
        }
        ["reject-pods", part @ ..] => state.store.admission.rejected = part.first().map(|part| (*part).to_owned()),
        ["fail-lists", plural @ ..] => state.store.unlistable = plural.first().map(|plural| (*plural).to_owned()),
        ["jobs-need", size, memory] => state.kubernetes.job_needs = Some([*size, *memory].map(str::to_owned)),
        ["store-account", name] => state.kubernetes.store_account = Some((*name).to_owned()),
        ["jobs", how @ ("hang" | "resume")] => state.kubernetes.jobs_hang = *how == "hang",
        ["recorders", how @ ("block" | "admit")] => state.kubernetes.recorders_blocked = *how == "block",
        ["jobs", "partition"] => {
            let pods = state.store.list("pods", Some(NAMESPACE));
            let jobs = pods
                .iter()
                .filter(|(_, pod)| pod["metadata"]["labels"]["quorate.dev/role"] != "member");
            state
                .etcd
                .partitioned_nodes
                .extend(jobs.map(|(_, pod)| text(pod, "/spec/nodeName").to_owned()));
        }
        ["abandon-reader", name] => {
            let backup = state
                .store
                .get(&Key::new("etcdbackups", NAMESPACE, name))
                .ok_or("backup not found")?;
            let backup = serde_json::from_value(backup.as_ref().clone()).map_err(|error| error.to_string())?;
            let job = pod::for_reader(&backup, "reader".into(), String::new(), &pod::Origin::default());
            create(state, "pods", NAMESPACE, json!(job.render(&Default::default())))?;
        }
        ["inject-sidecars"] => state.store.admission.injects_sidecars = true,
        ["assign-users", range] => state.store.edit(&Key::new("namespaces", "", NAMESPACE), |namespace| {
            namespace["metadata"]["annotations"]["openshift.io/sa.scc.uid-range"] = json!(range);
        }),
        ["backups", words @ ..] => backups::execute(state, words)?,
        ["secret", words @ ..] => credentials::execute(state, words)?,
        ["unannotate", plural, name, key] => annotate(state, plural, name, key, Value::Null)?,
        ["corrupt-record"] => {
            for (key, _) in state.store.list("configmaps", Some(NAMESPACE)) {
                if key.name.ends_with("-record") {
                    let truncated = json!({"journal": "{", "volumes": "{"});
                    state.store.edit(&key, |map| map["data"] = truncated);
                }
            }
        }
        [command @ ("cordon" | "uncordon"), nodes @ ..] => {
            for node in nodes {
                drain::set_unschedulable(state, node, *command == "cordon");
            }
        }
        ["drain", members @ ..] => for_each_node(state, members, drain::start),
        ["zones", count] => zones::label(state, parse(count)?),
        ["zone-down", zone] => zones::partition(state, zone),
        ["force-node", node @ ..] => state.kubernetes.forced_node = node.first().map(|node| (*node).to_owned()),
        ["new-volumes-max", count] => state.checks.new_volumes_left = Some(parse(count)?),
        ["flaw", name, kind] => edit_spec(
            state,
            name,
            json!({"podTemplate": {"spec": {"env": [{"name": "FLAW", "value": kind}]}}}),
        )?,
        ["default-flaw", kind @ ..] => state.kubernetes.default_flaw = kind.first().map(|kind| (*kind).to_owned()),
        ["obsolete", mark, kind] => drop(state.kubernetes.obsolete.insert((*mark).into(), (*kind).into())),
        ["keep-members", kept @ ..] => state.checks.updates.kept_text = kept.first().map(|kept| (*kept).to_owned()),
        ["use-secrets"] => state.checks.updates.has_clients = true,
        ["grow", mib] => grow(state, parse::<u64>(mib)? << 20),
        ["retry-if-failed", name, token] => {
            let cluster = state.store.get(&cluster_key(name)).ok_or("cluster not found")?;
            if text(&cluster, "/status/problem").starts_with("UpdateFailed") {
                annotate(state, "etcdclusters", name, "quorate.dev/restart", *token)?;
            }
        }
        ["forget-settings"] => forget_settings(state),
        ["delete-storage", members @ ..] => for_each_member(state, members, delete_storage),
        ["end-drains"] => drain::end_all(state),
        ["reboot", members @ ..] => for_each_node(state, members, kubernetes::reboot),
        ["node-size", cpu @ ..] => {
            let allocatable = cpu
                .first()
                .map(|cpu| json!({"cpu": cpu, "memory": "64Gi", "ephemeral-storage": "100Gi"}));
            for (key, _) in state.store.list("nodes", None) {
                state
                    .store
                    .edit(&key, |node| node["status"]["allocatable"] = json!(allocatable));
            }
        }
        ["quota", hard @ ..] => {
            state.store.remove(&Key::new("resourcequotas", NAMESPACE, "room"));
            if !hard.is_empty() {
                let hard: Value = parse(&hard.join(" "))?;
                create(
                    state,
                    "resourcequotas",
                    NAMESPACE,
                    json!({"metadata": {"name": "room"}, "spec": {"hard": hard}}),
                )?;
            }
        }
        ["webhook", how] => state.store.admission.is_webhook_down = *how == "down",
        ["keep-voters", count] => state.checks.repair.voters_min = parse(count)?,
        ["unlabel", member, label] => for_each_member(state, &[member], |state, key, _| {
            state.store.edit(key, |pod| {
                if let Some(labels) = pod["metadata"]["labels"].as_object_mut() {
                    labels.remove(*label);
                }
            });
        }),
        ["delete-volume", members @ ..] => for_each_member(state, members, delete_volume),
        ["heal"] => {
            state.etcd.partitioned_nodes.clear();
            state.kubernetes.stopped_kubelets.clear();
            state.etcd.external_isolated = false;
        }
        ["kill", members @ ..] => for_each_member(state, members, kill),
        ["wipe", members @ ..] => for_each_member(state, members, wipe),
        ["delete-pod", members @ ..] => for_each_member(state, members, |state, key, _| {
            let _ = delete(state, key);
        }),
        ["delete-claim", members @ ..] => for_each_member(state, members, delete_claim),
        ["label-claim", member, label, value] => for_each_member(state, &[member], |state, _, pod| {
            let claim = kubernetes::claim_of(pod).unwrap_or_default();
            let key = Key::new("persistentvolumeclaims", NAMESPACE, claim);
            state
                .store
                .edit(&key, |claim| claim["metadata"]["labels"][*label] = json!(value));
        }),
        ["partition", members @ ..] => for_each_member(state, members, partition),
        ["stop-kubelet", members @ ..] => for_each_node(state, members, |state, node| {
            state.kubernetes.stopped_kubelets.insert(node.to_owned());
        }),
        ["delete-node", node] => remove_node(state, node),
        ["remove-node", members @ ..] => for_each_node(state, members, remove_node),
        ["alarm", member, kind] => {
            let alarm = match *kind {
                "corrupt" => "corrupt",
                "nospace" => "nospace",
                _ => return Err(format!("unknown alarm {kind}")),
            };
            for_each_member(state, &[member], |state, _, pod| raise_alarm(state, pod, alarm));
        }
        ["fragment", member, mib] => {
            let mib = parse(mib)?;
            for_each_member(state, &[member], |state, _, pod| fragment(state, pod, mib));
        }
        _ => platform::change_state(state, words)?,
    }
    Ok(())
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(word: &str) -> Result<T, String> {
    word.parse().map_err(|error| format!("{word}: {error}"))
}

/// Applies a failure to the node of each selected member that has one.
fn for_each_node(state: &mut State, selectors: &[&str], fail: fn(&mut State, &str)) {
    for_each_member(state, selectors, |state, _, pod| match text(pod, "/spec/nodeName") {
        "" => {}
        node => fail(state, node),
    });
}

/// Applies a failure to each selected member's pod.
fn for_each_member(state: &mut State, selectors: &[&str], mut fail: impl FnMut(&mut State, &Key, &Value)) {
    for (key, pod) in select_pods(state, selectors) {
        fail(state, &key, &pod);
    }
}

fn kill(state: &mut State, key: &Key, pod: &Value) {
    if state.etcd.processes.remove(uid(pod)).is_some() {
        kubernetes::container_exited(state, key, uid(pod), "killed");
    }
}

fn wipe(state: &mut State, key: &Key, pod: &Value) {
    if let Some(process) = state.etcd.processes.remove(uid(pod)) {
        wipe_volume(&mut state.etcd, &process);
        kubernetes::container_exited(state, key, uid(pod), "data directory not found");
    }
}

fn unmount(state: &mut State, key: &Key, pod: &Value) {
    let claim = Key::new("persistentvolumeclaims", NAMESPACE, &key.name);
    let claim = state.store.get(&claim).unwrap_or_default();
    if let Some(volume) = state.etcd.volumes.get_mut(uid(&claim)) {
        volume.unmounted = volume.data.take().or(volume.unmounted.take());
    }
    if state.etcd.processes.remove(uid(pod)).is_some() {
        kubernetes::container_exited(state, key, uid(pod), "data directory not found");
    }
}

fn wipe_volume(etcd: &mut Etcd, process: &Process) {
    if let Some(volume) = etcd.volumes.get_mut(&process.volume) {
        volume.data = None;
    }
}

fn delete_volume(state: &mut State, _: &Key, pod: &Value) {
    if let Some(claim) = kubernetes::claim_of(pod) {
        let _ = delete(state, &Key::new("persistentvolumeclaims", NAMESPACE, claim));
    }
}

fn delete_storage(state: &mut State, key: &Key, _: &Value) {
    let claim = state
        .store
        .get(&Key::new("persistentvolumeclaims", NAMESPACE, &key.name))
        .unwrap_or_default();
    let key = Key::new("persistentvolumes", "", text(&claim, "/spec/volumeName"));
    state.store.edit(&key, |volume| {
        volume["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"])
    });
    let _ = delete(state, &key);
}

fn forget_settings(state: &mut State) {
    for (key, map) in state.store.list("configmaps", Some(NAMESPACE)) {
        if let Ok(mut journal) = parse::<Value>(text(&map, "/data/journal")) {
            (journal["updates"]["settings"], journal["replacements"]) = (Value::Null, Value::Null);
            state
                .store
                .edit(&key, |map| map["data"]["journal"] = json!(journal.to_string()));
        }
    }
}

fn delete_claim(state: &mut State, key: &Key, pod: &Value) {
    delete_volume(state, key, pod);
    let _ = delete(state, key);
}

fn partition(state: &mut State, _: &Key, pod: &Value) {
    if let Some(process) = state.etcd.processes.get(uid(pod)) {
        state.etcd.partitioned_nodes.insert(process.node.clone());
    }
}

/// Removes a node, with all processes on it and the data of their volumes.
pub(crate) fn remove_node(state: &mut State, node: &str) {
    let processes = std::mem::take(&mut state.etcd.processes);
    let (lost, rest): (Vec<_>, Vec<_>) = processes.into_iter().partition(|(_, process)| process.node == node);
    state.etcd.processes = rest.into_iter().collect();
    for (_, process) in &lost {
        wipe_volume(&mut state.etcd, process);
    }
    state.store.remove(&Key::new("nodes", "", node));
}

fn raise_alarm(state: &mut State, pod: &Value, alarm: &'static str) {
    let data = state.etcd.pod_data(uid(pod));
    if let Some((cluster, member)) = data.map(|data| (data.cluster_id, data.member_id)) {
        for data in state.etcd.cluster_data_mut(cluster) {
            data.alarms.insert((member, alarm));
        }
    }
}

fn fragment(state: &mut State, pod: &Value, mib: u64) {
    let bytes = mib << 20;
    let Some(process) = state.etcd.processes.get(uid(pod)).cloned() else {
        return;
    };
    if let Some(data) = state.etcd.volume_data_mut(&process.volume) {
        data.database = DatabaseSize {
            total: bytes,
            in_use: bytes / 10,
            compacted: bytes / 20,
        };
    }
}

fn grow(state: &mut State, bytes: u64) {
    for data in state
        .etcd
        .volumes
        .values_mut()
        .filter_map(|volume| volume.data.as_mut())
    {
        data.database = DatabaseSize {
            total: bytes,
            in_use: bytes,
            compacted: bytes,
        };
    }
}
