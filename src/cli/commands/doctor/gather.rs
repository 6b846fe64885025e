//! Collects the facts: queries every member, samples a few keys, and reads the objects of the cluster.
//!
//! Invariants:
//! 1. Members are queried concurrently, so an unreachable one does not delay the others.
//! 2. Only the prefixes of values are checked, and values are never printed: they may be Secrets.

use super::facts::{AnonymousAccess, Backups, CertificateFacts, Facts, Managed, MemberFacts, Policy, Stored};
use super::{Options, unexpired};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::etcd_cluster::{EtcdClusterSpec, ServiceKind};
use crate::api::schedule::parse_rfc3339;
use crate::api::status::Condition;
use crate::api::status::ConditionType;
use crate::cli::backend::fetch::HttpResponse;
use crate::cli::backend::{Backend, KnownCluster, MemberConnections, MemberEndpoint};
use crate::cli::commands::Selection;
use crate::cli::commands::exposition::Samples;
use crate::cli::commands::status::now;
use crate::cli::describe::conditions::{notices, problems_of_plan};
use crate::cli::describe::tasks::{self, Problem};
use crate::cli::describe::windows;
use crate::etcd_client::range::RangeReader;
use crate::etcd_client::{Member, ServerError};
use crate::operator::reconciler::credentials::authentication;
use crate::system::environment::timestamp_of;
use anyhow::{Context, bail};
use futures_util::future::join_all;
use kube::ResourceExt;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// How many values are sampled to check encryption at rest.
const SAMPLES: usize = 20;
/// The other checks wait this long for a store.
const STORE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(45);

pub(super) async fn gather(selection: &Selection, options: &Options) -> anyhow::Result<Facts> {
    let mut facts = Facts {
        now: now(),
        ..Facts::default()
    };
    let mut api_server_cas = Vec::new();
    let members = match selection.endpoints(options.cluster.as_deref())? {
        Some(endpoints) => {
            facts.name = endpoints.urls.join(",");
            endpoints.connect().await
        }
        None => {
            let backend = selection.backend().await?;
            let known = backend.one(options.cluster.as_deref()).await?;
            facts.name.clone_from(&known.name);
            if !known.is_external() {
                facts.managed = Some(managed(backend.as_ref(), &known).await);
            }
            let unused = backend.unused_credentials(&known).await;
            facts.unused_credentials = unused.map_err(|error| error.to_string()).transpose();
            let unused = backend.unused_volumes(&known).await;
            facts.unused_volumes = unused.map_err(crate::cli::describe::error).transpose();
            let objects = backend.backups(&known).await?;
            facts.backups = backups(&objects);
            if unexpired::may_exist(&known, &objects) {
                let found = unexpired::find(&*backend, &known, &objects, Some(STORE_TIMEOUT)).await;
                facts.unexpired = Some(found.map_err(crate::cli::describe::error));
            }
            add_status(&known, &objects, &mut facts);
            facts.alerting = backend.alerting().await;
            api_server_cas = backend.api_server_cas().to_vec();
            backend.connect(&known).await.inspect_err(|_| print_problems(&facts))?
        }
    };

    eprintln!("querying {} members of {}", members.endpoints.len(), facts.name);
    // The load is read first, so that it does not contain the requests of this command.
    facts.load = members.load(None, None).await.ok();
    query_all(&members, &mut facts).await;

    if facts.members.iter().all(|member| member.status.is_none()) {
        let why: Vec<String> = facts
            .members
            .iter()
            .map(|member| {
                member
                    .error
                    .clone()
                    .unwrap_or_else(|| format!("{}: no status", member.url))
            })
            .collect();
        print_problems(&facts);
        return Err(MemberConnections::failure(
            &why,
            facts.members.iter().any(|member| member.access_denied),
        ));
    }

    facts.shares_kubernetes_ca = shared_ca(api_server_cas, options, &members)?;
    Ok(facts)
}

/// Adds what the operator reports in the cluster's status.
fn add_status(known: &KnownCluster, backups: &[EtcdBackup], facts: &mut Facts) {
    // The condition is `Unknown` after a failed comparison, which does not show that the data differs.
    let is_different = |found: &&Condition| found.kind == ConditionType::DataVerified && found.is_false();
    facts.difference = known
        .status
        .problems()
        .find(is_different)
        .map(|found| found.message.clone());

    for member in &known.status.members {
        let at = member.verified_at.as_deref().and_then(parse_rfc3339);
        facts.verified.extend(at.map(|at| (member.name.clone(), at.0 / 1000)));
    }

    let now = timestamp_of(std::time::SystemTime::now());
    facts.problems.extend(problems_of_plan(&known.status).map(Problem::of));
    facts.problems.extend(tasks::of_status(&known.status, backups, now));
    facts.problems.extend(notices(&known.status).map(Problem::of));
}

/// Without members there is no report, but the status may have the cause.
fn print_problems(facts: &Facts) {
    for found in &facts.problems {
        eprintln!("problem: {}", found.text);
    }
}

async fn managed(backend: &dyn Backend, known: &KnownCluster) -> Managed {
    let is_spread_problem = |condition: &&Condition| condition.kind == ConditionType::Spread && !condition.is_true();
    let empty_start = known
        .object
        .as_ref()
        .and_then(|object| object.spec.bootstrap.as_ref()?.new.as_ref());
    Managed {
        always_starts_empty: empty_start.is_some_and(|start| start.discard.is_none()),
        client_port: backend.client_port(known).await,
        volume_bytes: known
            .object
            .as_ref()
            .and_then(|object| object.spec.storage.size.bytes().ok()),
        opened_by_spec: known.object.as_ref().and_then(|object| opened_by(&object.spec)),
        spread_problem: known.status.conditions.iter().find(is_spread_problem).cloned(),
    }
}

fn opened_by(spec: &EtcdClusterSpec) -> Option<String> {
    let policy = if spec.network_policy.enabled {
        "a NetworkPolicy"
    } else {
        "no NetworkPolicy"
    };
    let service = spec.service.client.kind;
    let is_open = !spec.network_policy.enabled || service != ServiceKind::ClusterIP;
    is_open.then(|| format!("{policy}, Service of type {service:?}"))
}

/// Summarizes the scheduled policies, the state of the continuous ones, and the most recently verified backup.
fn backups(objects: &[EtcdBackup]) -> Backups {
    let now = timestamp_of(std::time::SystemTime::now());
    let policies = objects.iter().filter_map(|object| {
        Some(Policy {
            name: object.name_any(),
            schedule: object.spec.schedule.clone()?,
            is_suspended: object.spec.suspend.unwrap_or(false),
            verify: object.spec.verify,
            short_retention: crate::api::convert::short_retention(object, now),
        })
    });

    let verified = objects
        .iter()
        .filter(|object| object.phase() == BackupPhase::Completed)
        .filter_map(|object| {
            let at = parse_rfc3339(&object.status.as_ref()?.verified.as_ref()?.time)?;
            Some((object.name_any(), i64::try_from(at.0 / 1000).ok()?))
        });

    let archives = objects
        .iter()
        .filter(|object| object.spec.continuous.is_some())
        .map(|policy| format!("{}: {}", policy.name_any(), windows::lines(policy).join("; ")));

    Backups {
        archives: archives.collect(),
        visible: true,
        policies: policies.collect(),
        verified: verified.max_by_key(|(_, at)| *at),
    }
}

async fn query_all(connections: &MemberConnections, facts: &mut Facts) {
    let mut members: Vec<MemberFacts> =
        join_all(connections.endpoints.iter().map(|endpoint| ask(connections, endpoint))).await;

    let mut first: Option<Member> = None;
    for endpoint in &connections.endpoints {
        let Ok(member) = connections.member(endpoint).await else {
            continue;
        };
        if let Ok(list) = member.members().await {
            facts.list = list;
            facts.alarms = member.alarms().await.ok();
            first = Some(member);
            break;
        }
    }

    add_hashes(connections, &mut members).await;

    if let Some(member) = first {
        facts.authentication = authentication(&member).await.ok();
        facts.secrets = stored(&member, b"/registry/secrets/").await;
        facts.config_maps = stored(&member, b"/registry/configmaps/").await;
        let mut walk = RangeReader::with_prefix(b"compact_rev_key");
        facts.compacted_by_api_server = member.page(&mut walk).await.is_ok_and(|page| !page.is_empty());
    }
    facts.members = members;
}

/// Adds each member's hash, if possible at a revision that all of them have.
async fn add_hashes(connections: &MemberConnections, members: &mut [MemberFacts]) {
    let revisions: BTreeSet<i64> = members
        .iter()
        .filter_map(|member| member.status.as_ref().map(|status| status.revision))
        .collect();

    // An idle cluster may be at the revision of a compaction, for which a member returns a stored hash if it has one.
    // The hash of revision 0, the latest, is always computed.
    let latest = (revisions.len() == 1).then_some(0);
    for at in latest.into_iter().chain(revisions.first().copied()) {
        let hashes = connections
            .endpoints
            .iter()
            .map(|endpoint| async move { Some(connections.member(endpoint).await.ok()?.hash_kv(at).await) });
        for (member, hash) in members.iter_mut().zip(join_all(hashes).await) {
            member.is_hash_denied =
                matches!(&hash, Some(Err(error)) if error.is_access_denied() || error.is(ServerError::UserNotFound));
            member.hash = hash.and_then(Result::ok);
        }
        let hashes: Vec<_> = members.iter().filter_map(|member| member.hash).collect();
        if hashes.windows(2).all(|pair| pair[0].is_comparable(pair[1])) {
            break;
        }
    }
}

/// Queries one member for its status, metrics, server certificate and flags, and tests whether it admits anonymous
/// clients. A fact that cannot be read stays unset.
async fn ask(members: &MemberConnections, endpoint: &MemberEndpoint) -> MemberFacts {
    let mut facts = MemberFacts {
        name: endpoint.name.clone(),
        url: endpoint.url.clone(),
        ..MemberFacts::default()
    };

    let status = || async { anyhow::Ok(members.member(endpoint).await?.status().await?) };
    // The first request includes connecting and may time out although the member responds.
    let mut response = status().await;
    if response.is_err() {
        response = status().await;
    }
    match response {
        Ok(status) => facts.status = Some(status),
        Err(error) => {
            facts.access_denied = error
                .downcast_ref()
                .is_some_and(crate::etcd_client::Error::is_access_denied);
            facts.error = Some(error.to_string());
            return facts;
        }
    }

    let (with_certificate, without_certificate) = (true, false);
    match members.get(endpoint, "/metrics", with_certificate).await {
        Ok(response) if response.status == 200 => {
            facts.certificate = certificate(&response);
            facts.samples = Some(Samples::parse(&String::from_utf8_lossy(&response.body)));
        }
        Ok(response) => facts.certificate = certificate(&response),
        Err(error) => tracing::debug!(member = endpoint.name, "{error:#}"),
    }

    if let Ok(response) = members.get(endpoint, "/debug/vars", with_certificate).await
        && response.status == 200
    {
        facts.flags = flags(&response.body);
    }

    facts.anonymous = if endpoint.url.starts_with("http://") {
        AnonymousAccess::PlainText
    } else {
        match members.get(endpoint, "/health", without_certificate).await {
            Ok(_) if members.requires_login(endpoint).await => AnonymousAccess::NeedsPassword,
            Ok(_) => AnonymousAccess::Allowed,
            // The member has responded to the request for `/metrics`, which had a client certificate. It is therefore
            // reachable, and refuses clients without one.
            Err(_) if facts.certificate.is_some() => AnonymousAccess::Denied,
            Err(_) => AnonymousAccess::Unknown,
        }
    };
    facts
}

fn certificate(response: &HttpResponse) -> Option<CertificateFacts> {
    let (_, parsed) = x509_parser::parse_x509_certificate(response.presented.as_ref()?).ok()?;
    let common_name = parsed.issuer().iter_common_name().find_map(|name| name.as_str().ok());
    Some(CertificateFacts {
        issuer_common_name: common_name.map(str::to_owned),
        issuer: parsed.issuer().to_string(),
        not_after: parsed.validity().not_after.timestamp(),
    })
}

/// Parses the command line that Go's expvar publishes: `--flag=value`, `--flag value` or `--flag`.
fn flags(body: &[u8]) -> Option<BTreeMap<String, String>> {
    let value: serde_json::Value = serde_json::from_slice(body).ok()?;
    let line: Vec<&str> = value["cmdline"]
        .as_array()?
        .iter()
        .filter_map(serde_json::Value::as_str)
        .collect();

    let mut flags = BTreeMap::new();
    let mut words = line.into_iter().skip(1).peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
            continue;
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => match words.next_if(|next| !next.starts_with('-')) {
                Some(value) => (flag, value.to_owned()),
                None => (flag, "true".to_owned()),
            },
        };
        flags.insert(name.to_owned(), value);
    }
    Some(flags)
}

/// Whether the values under a prefix are encrypted. kube-apiserver prefixes ciphertext with `k8s:enc:<provider>:`.
async fn stored(member: &Member, prefix: &[u8]) -> Stored {
    let mut walk = RangeReader::with_prefix(prefix);
    let mut provider = None;
    let mut seen = 0;
    while seen < SAMPLES && !walk.done() {
        let Ok(page) = member.page(&mut walk).await else {
            return Stored::Unknown;
        };
        for entry in page {
            seen += 1;
            match entry.value.strip_prefix(b"k8s:enc:") {
                Some(rest) => {
                    let name: Vec<u8> = rest.iter().copied().take_while(|byte| *byte != b':').take(32).collect();
                    provider = Some(String::from_utf8_lossy(&name).into_owned());
                }
                None => return Stored::Plain(String::from_utf8_lossy(&entry.key).into_owned()),
            }
        }
    }
    provider.map_or(Stored::Absent, Stored::Encrypted)
}

fn shared_ca(
    api_server_cas: Vec<Vec<u8>>,
    options: &Options,
    members: &MemberConnections,
) -> anyhow::Result<Option<bool>> {
    let kubernetes = match &options.kubernetes_cacert {
        Some(path) => ca_bundle(path)?,
        None if api_server_cas.is_empty() => return Ok(None),
        None => api_server_cas,
    };
    let Some(access) = &members.access else {
        return Ok(None);
    };
    let own = CertificateDer::pem_slice_iter(access.ca_bundle.as_bytes());
    Ok(Some(own.flatten().any(|certificate| {
        kubernetes.iter().any(|other| other.as_slice() == certificate.as_ref())
    })))
}

fn ca_bundle(path: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let text = std::fs::read(path).with_context(|| format!("--kubernetes-cacert {}", path.display()))?;
    let found: Vec<Vec<u8>> = CertificateDer::pem_slice_iter(&text)
        .flatten()
        .map(|certificate| certificate.to_vec())
        .collect();
    if found.is_empty() {
        bail!("--kubernetes-cacert {} does not contain a certificate", path.display());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::flags;

    #[test]
    fn parses_every_flag_syntax() {
        let body = br#"{"cmdline":["/bin/etcd","--name=a","-quota-backend-bytes","16","--client-cert-auth","--listen-client-urls","http://0.0.0.0:2379"]}"#;
        let flags = flags(body).expect("json");
        let get = |name: &str| flags.get(name).map(String::as_str);
        assert_eq!(get("name"), Some("a"));
        assert_eq!(get("quota-backend-bytes"), Some("16"));
        assert_eq!(get("client-cert-auth"), Some("true"));
        assert_eq!(get("listen-client-urls"), Some("http://0.0.0.0:2379"));
        assert_eq!(super::flags(b"no json"), None);
    }
}
