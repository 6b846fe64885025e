//! Gives a cluster to external members: shows every step with its state, and requests those of the operator.
//!
//! External members are those that the user runs. A migration is either such a handover, or an adoption, in which the
//! operator takes a cluster over. The operator's part of a handover is requested with an annotation.
//!
//! Invariant: the steps are derived from the members and the status each time. Nothing is remembered.

use super::follow::{ChangeOptions, follow, settled};
use super::request;
use super::table::{self, Paint};
use super::{Format, Selection, dry_run};
use crate::api::convert::HANDOVER_ANNOTATION;
use crate::api::status::{MemberStatus, MigrationKind, MigrationStage};
use crate::certificates::{Identity, Policy, Usage};
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use crate::etcd_client::Listed;
use crate::operator::reconciler::certificates::{CLIENT, PEER, Side};
use crate::planner::spec::MinorVersion;
use crate::system::files;
use crate::system::shell::quoted;
use anyhow::{Context, bail, ensure};
use clap::Args;
use http::Uri;
use serde::Serialize;
use std::fmt::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    pub request: request::Request,
    /// Let external members join the cluster. After --leave, the operator's members join again
    #[arg(long, conflicts_with_all = ["leave", "cancel"])]
    pub join: bool,
    /// Let the operator's members leave, one at a time, the leader last
    #[arg(long, conflicts_with = "cancel")]
    pub leave: bool,
    /// Remove the external members, until the operator's last one has left
    #[arg(long)]
    pub cancel: bool,
    /// Show the commands for a new member with this name
    #[arg(long, value_name = "NAME", requires = "peer_url")]
    pub member: Option<String>,
    /// Its peer URL, such as https://10.0.0.9:2380
    #[arg(long, value_name = "URL", requires = "member")]
    pub peer_url: Option<String>,
    /// Its client URL [default: port 2379 of the same host]
    #[arg(long, value_name = "URL", requires = "member")]
    pub client_url: Option<String>,
    /// Issue the certificates of the new member into this directory
    #[arg(long, value_name = "DIRECTORY", requires = "member")]
    pub certificates: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Handover {
    cluster: String,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
struct Step {
    title: String,
    /// `None`: only the user can tell.
    done: Option<bool>,
    /// What was found, or what is missing.
    state: String,
    commands: Vec<String>,
}

/// Requests `--join`, `--leave` or `--cancel`. Without them, issues any requested certificates and prints the steps.
pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let cluster = options.request.cluster.as_deref();
    let backend = selection.backend().await?;
    let known = backend.one(cluster).await?;
    if known.is_external() && known.status.migration.is_none() {
        bail!(
            "{} is external already: the operator does not run its members",
            known.name
        );
    }
    let migration = known.status.migration.as_ref();
    if migration.is_some_and(|migration| migration.kind() == Some(MigrationKind::Adoption)) {
        bail!(
            "the adoption of {} is not finished: complete it, or set bootstrap.adopt.goal to Leave to undo it",
            known.name
        );
    }

    if options.join || options.leave || options.cancel {
        if options.member.is_some() {
            eprintln!("warning: --member and its options are ignored: use them without --join, --leave and --cancel");
        }
        return change(&*backend, &known, options, output).await;
    }

    let members = list(&*backend, &known).await?;
    let new_member = NewMember::from(options)?;
    if let (Some(directory), Some(new)) = (&options.certificates, &new_member) {
        if options.request.change.dry_run {
            let action = format!("issue the certificates of {} into {}", new.name, directory.display());
            return dry_run::print(&*backend, &known, &action, Vec::new(), output).await;
        }
        issue(&*backend, &known, new, directory).await?;
    }

    let handover = Handover {
        steps: steps(
            &backend.command("handover", &known),
            &known,
            &members,
            new_member.as_ref(),
            options.certificates.as_ref(),
        ),
        cluster: known.name.clone(),
    };
    table::print(&handover, output, |colors| handover.text(colors))
}

/// Requests `--join`, `--leave` or `--cancel`, and waits until the operator has carried it out.
async fn change(backend: &dyn Backend, known: &KnownCluster, options: &Options, output: Format) -> anyhow::Result<()> {
    let (value, stage, action) = match (options.join, options.leave) {
        (true, _) => ("Join", Some(MigrationStage::Joined), "let external members join"),
        (_, true) => ("Leave", Some(MigrationStage::Left), "remove the operator's members"),
        _ => ("Cancel", None, "remove the external members"),
    };

    let current = known.status.migration.as_ref().and_then(|migration| migration.stage());
    ensure!(
        !options.cancel || current != Some(MigrationStage::Left),
        "the operator's members have left {}, so --cancel would remove the members that clients use. To take the \
         cluster back, use --join first",
        known.name
    );
    let warning = if options.leave {
        check_remaining_voters(known)?
    } else {
        None
    };
    backend.require_operator()?;

    if options.request.change.dry_run {
        return dry_run::print(backend, known, action, Vec::from_iter(warning), output).await;
    }
    if let Some(warning) = warning {
        eprintln!("{warning}");
    }

    request::annotate(backend, known, HANDOVER_ANNOTATION, value).await?;
    let wait: &ChangeOptions = &options.request.change;
    if wait.no_wait {
        return Ok(());
    }

    let is_done = |known: &KnownCluster| match &known.status.migration {
        Some(migration) if stage.is_some() => migration.stage() == stage && settled(known),
        // `--cancel` has no stage to reach. It is done when the external members are gone.
        _ => stage.is_none() && settled(known) && known.external_members().next().is_none(),
    };
    follow(backend, &known.name, wait, |_| None, is_done).await?;
    // The cluster stays in migration mode for as long as the annotation has a value, even `Cancel`.
    if options.cancel {
        request::annotate(backend, known, HANDOVER_ANNOTATION, "").await?;
    }

    eprintln!(
        "{}: done; {} shows the next step",
        known.name,
        backend.command("handover", known)
    );
    Ok(())
}

/// Fails if no voter would remain after the operator's members have left. Returns a warning if fewer remain than leave.
fn check_remaining_voters(known: &KnownCluster) -> anyhow::Result<Option<String>> {
    let leaving = known.status.members.len() - known.external_members().count();
    let remaining = known
        .external_members()
        .filter(|member| member.is_healthy_voter())
        .count();
    ensure!(
        remaining > 0,
        "no member would remain: {} has no healthy external voter",
        known.name
    );
    Ok((remaining < leaving).then(|| {
        format!(
            "warning: the cluster shrinks. Members that leave: {leaving}, healthy voters that remain: {remaining}, \
             failures that it then tolerates: {}",
            (remaining - 1) / 2
        )
    }))
}

/// The member list with peer URLs, from any member that responds.
async fn list(backend: &dyn Backend, known: &KnownCluster) -> anyhow::Result<Vec<Listed>> {
    let connections = backend.connect(known).await?;
    let mut problems = Vec::new();
    for endpoint in &connections.endpoints {
        let listed = async { Ok::<_, anyhow::Error>(connections.member(endpoint).await?.members().await?) };
        match listed.await {
            Ok(members) => return Ok(members),
            Err(error) => problems.push(format!("{}: {}", endpoint.name, describe::error(error))),
        }
    }
    bail!("no member of {} responds: {}", known.name, problems.join("; "))
}

struct NewMember {
    name: String,
    peer_url: String,
    client_url: String,
    host: String,
}

impl NewMember {
    fn from(options: &Options) -> anyhow::Result<Option<NewMember>> {
        let (Some(name), Some(peer_url)) = (&options.member, &options.peer_url) else {
            return Ok(None);
        };
        let host = |flag: &str, url: &str| -> anyhow::Result<String> {
            let uri: Uri = url.parse().with_context(|| format!("{flag} {url}"))?;
            let host = if uri.scheme().is_some() && uri.port().is_some() {
                uri.host()
            } else {
                None
            };
            let host = host.with_context(|| format!("{flag} {url}: use the form https://HOST:PORT"))?;
            Ok(host.trim_matches(['[', ']']).to_owned())
        };

        let peer_host = host("--peer-url", peer_url)?;
        let client_url = match &options.client_url {
            Some(url) => {
                host("--client-url", url)?;
                url.clone()
            }
            None => {
                let (base, _) = peer_url.rsplit_once(':').context("--peer-url has no port")?;
                format!("{base}:2379")
            }
        };

        Ok(Some(NewMember {
            name: name.clone(),
            peer_url: peer_url.trim_end_matches('/').to_owned(),
            client_url: client_url.trim_end_matches('/').to_owned(),
            host: peer_host,
        }))
    }

    /// Returns the shell commands that add this member, unless `members` lists it already, and start it. `directory`
    /// holds its certificates.
    fn commands(&self, members: &[Listed], directory: Option<&PathBuf>) -> Vec<String> {
        let NewMember {
            name,
            peer_url,
            client_url,
            ..
        } = self;
        let listed = members
            .iter()
            .flat_map(|m| m.peer_urls.iter().map(move |url| format!("{}={url}", m.name)));
        let is_added = members.iter().any(|m| m.peer_urls.contains(peer_url));
        let new = (!is_added).then(|| format!("{name}={peer_url}"));
        // A member has no name in the list before it starts.
        let listed = listed.map(|entry| {
            if entry == format!("={peer_url}") {
                format!("{name}{entry}")
            } else {
                entry
            }
        });
        let initial: Vec<String> = listed.chain(new).collect();

        let (listen_peer, listen_client) = (quoted(&listen_url(peer_url)), quoted(&listen_url(client_url)));
        let (has_tls, initial) = (peer_url.starts_with("https://"), quoted(&initial.join(",")));
        let [name, peer_url, client_url] = [name, peer_url, client_url].map(|text| quoted(text));
        let mut start = format!(
            "etcd --name={name} --data-dir={name}.etcd --initial-cluster-state=existing --initial-cluster={initial} \
             --initial-advertise-peer-urls={peer_url} --listen-peer-urls={listen_peer} \
             --advertise-client-urls={client_url} --listen-client-urls={listen_client}"
        );
        if has_tls {
            let directory = directory.map_or_else(|| "DIRECTORY".to_owned(), |path| quoted(&path.to_string_lossy()));
            let _ = write!(
                start,
                " --peer-cert-file={directory}/peer.crt --peer-key-file={directory}/peer.key \
                 --peer-trusted-ca-file={directory}/peer-ca.crt --peer-client-cert-auth \
                 --cert-file={directory}/server.crt --key-file={directory}/server.key \
                 --trusted-ca-file={directory}/client-ca.crt --client-cert-auth"
            );
        }

        let add = format!("etcdctl member add {name} --learner --peer-urls={peer_url}");
        (!is_added).then_some(add).into_iter().chain([start]).collect()
    }
}

/// The address to listen at for an advertised URL. etcd refuses to listen at a name.
fn listen_url(url: &str) -> String {
    let parts = url.parse::<Uri>().ok().and_then(|uri| {
        let host = uri.host()?.trim_matches(['[', ']']);
        let is_name = host != "localhost" && host.parse::<IpAddr>().is_err();
        is_name.then(|| Some((uri.scheme_str()?.to_owned(), uri.port_u16()?)))?
    });
    match parts {
        Some((scheme, port)) => format!("{scheme}://0.0.0.0:{port}"),
        None => url.to_owned(),
    }
}

/// etcd exits if its minor version is older than that of the cluster.
fn required_version(known: &KnownCluster) -> String {
    let version = known.status.version.as_deref().and_then(MinorVersion::parse);
    version.map_or_else(String::new, |version| {
        format!(". Your members need etcd {version} or later")
    })
}

/// Returns the checklist of the handover. `command` is the `handover` command line for this cluster, and `directory`
/// holds the certificates of `new_member`.
fn steps(
    command: &str,
    known: &KnownCluster,
    members: &[Listed],
    new_member: Option<&NewMember>,
    directory: Option<&PathBuf>,
) -> Vec<Step> {
    let name = &known.name;
    let all = &known.status.members;
    let stage = known.status.migration.as_ref().and_then(|migration| migration.stage());
    let unhealthy: Vec<&str> = all
        .iter()
        .filter(|m| !m.is_healthy())
        .map(|m| m.name.as_str())
        .collect();
    let alarms: Vec<&String> = all.iter().flat_map(|m| &m.alarms).collect();
    let is_healthy = unhealthy.is_empty() && alarms.is_empty();
    let healthy_external: Vec<&MemberStatus> = known.external_members().filter(|m| m.is_healthy_voter()).collect();
    let managed_count = all.len() - known.external_members().count();
    let left = stage == Some(MigrationStage::Left);
    // As many members must join as will leave. After the operator's members have left, one is still required.
    let desired = managed_count.max(1);
    let has_joined = new_member.is_none_or(|new| healthy_external.iter().any(|member| member.name == new.name));
    let names: Vec<&str> = healthy_external.iter().map(|member| member.name.as_str()).collect();

    let list = |items: &[&str], separator| {
        if items.is_empty() {
            "none yet".to_owned()
        } else {
            items.join(separator)
        }
    };
    let urls: Vec<&str> = known
        .external_members()
        .filter_map(|member| member.client_url.as_deref())
        .collect();
    let step = |title: &str, done: Option<bool>, state: String, commands: Vec<String>| Step {
        title: title.to_owned(),
        done,
        state,
        commands,
    };
    let request = |flag: &str| vec![format!("{command} {flag}")];
    let example = format!("{command} --member NAME --peer-url https://HOST:2380 --certificates DIRECTORY");

    vec![
        step(
            "the cluster is healthy",
            Some(is_healthy),
            if is_healthy {
                format!("{} members", all.len())
            } else {
                format!("not healthy: {}; alarms: {}", unhealthy.join(", "), alarms.len())
            },
            Vec::new(),
        ),
        step(
            "other members may join",
            Some(stage.is_some()),
            format!(
                "the operator no longer removes members that it does not run{}",
                required_version(known)
            ),
            request("--join"),
        ),
        step(
            "your members join, one at a time",
            Some(healthy_external.len() >= desired && has_joined),
            format!(
                "{} of {desired} are healthy voters ({}); the operator promotes each when it has caught up. Between \
                 two additions, etcd returns \"unhealthy cluster\" for a few seconds: retry the command",
                healthy_external.len(),
                list(&names, ", ")
            ),
            match new_member {
                Some(new) => new.commands(members, directory),
                None => vec![example],
            },
        ),
        step(
            "all clients use the endpoints of your members",
            None,
            format!("only you can check this; endpoints: {}", list(&urls, ",")),
            Vec::new(),
        ),
        step(
            "the operator's members leave",
            Some(left),
            format!("{managed_count} are left"),
            request("--leave"),
        ),
        step(
            "the EtcdCluster is deleted",
            Some(false),
            "your members are not touched".into(),
            vec![format!(
                "kubectl delete etcdcluster.quorate.dev {name}, or quorate local delete {name}"
            )],
        ),
    ]
}

impl Handover {
    fn text(&self, colors: bool) -> String {
        let mut text = format!("{}: handover\n", table::paint(&self.cluster, Paint::Heading, colors));
        let mut is_next = true;
        for (number, step) in (1..).zip(&self.steps) {
            let (mark, paint) = match step.done {
                Some(true) => ("done", Paint::Good),
                Some(false) if is_next => ("next", Paint::Warning),
                None if is_next => ("you ", Paint::Warning),
                _ => ("    ", Paint::Plain),
            };
            let mark = table::paint(mark, paint, colors);
            let _ = writeln!(text, "  {mark}  {number}. {}: {}", step.title, step.state);
            if is_next && step.done != Some(true) {
                for command in &step.commands {
                    let _ = writeln!(text, "           {command}");
                }
            }
            is_next &= step.done != Some(false);
        }
        text
    }
}

/// Writes the new member's certificates for its peer port and its client port, each signed by that side's CA.
async fn issue(backend: &dyn Backend, known: &KnownCluster, new: &NewMember, directory: &Path) -> anyhow::Result<()> {
    ensure!(
        new.peer_url.starts_with("https://"),
        "--certificates has no effect with an http peer URL"
    );

    // Only `validity` matters here: no CA is created, and nothing is renewed.
    let policy = Policy {
        validity: DAY * 365,
        renew_before: DAY * 90,
        ca_validity: DAY * 365,
        ca_renew_before: DAY,
        ..Policy::default()
    };
    let now = SystemTime::now();

    // The peer certificate must name the member's host, because etcd compares it with the address of a calling peer.
    let mut names = vec![new.host.clone()];
    for side in [PEER, CLIENT] {
        if side == CLIENT {
            let client: Uri = new.client_url.parse()?;
            names.extend(client.host().map(|host| host.trim_matches(['[', ']']).to_owned()));
            names.extend(["localhost".to_owned(), "127.0.0.1".to_owned()]);
            names.sort();
            names.dedup();
        }

        let ca = backend.ca(known, side).await?.with_context(|| {
            format!(
                "{} has no operator-managed {} CA: \
                 issue the new member's certificates with the CA that its other members use",
                known.name, side.name
            )
        })?;
        ensure!(
            !ca.is_revoking,
            "the {} CA of {} is being replaced, so these certificates would soon stop working: try again in a few minutes",
            side.name,
            known.name
        );
        let identity = ca.issue(&new.name, &names, Usage::Member, &policy, now)?;
        write_side(directory, side, &ca.bundle(), &identity)?;
    }

    eprintln!("certificates of {} are in {}", new.name, directory.display());
    Ok(())
}

fn write_side(directory: &Path, side: Side, bundle: &str, identity: &Identity) -> anyhow::Result<()> {
    let leaf = side.leaf;
    files::write(&directory.join(format!("{leaf}.key")), identity.key.as_bytes())?;
    files::write(&directory.join(format!("{leaf}.crt")), identity.certificate.as_bytes())?;
    files::write(&directory.join(side.bundle), bundle.as_bytes())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::listen_url;

    #[test]
    fn listens_at_addresses_only() {
        for (advertised, expected) in [
            ("https://10.0.0.9:2380", "https://10.0.0.9:2380"),
            ("https://[fd00::9]:2380", "https://[fd00::9]:2380"),
            ("http://localhost:2380", "http://localhost:2380"),
            ("http://new-0.new.shop.svc:2380", "http://0.0.0.0:2380"),
            ("http://http:2380", "http://0.0.0.0:2380"),
        ] {
            assert_eq!(listen_url(advertised), expected);
        }
    }
}
