//! Selects a cluster and connects to its members.
//!
//! Invariant: without a name, a cluster is selected only if it is the only one.

use super::Selection;
use super::fetch::{self, Answer, RequestTls};
use super::forward::{self, Forward};
use crate::api::external::External;
use crate::api::status::EtcdClusterStatus;
use crate::api::{EtcdBackup, EtcdCluster};
use crate::backup::address;
use crate::certificates::{CertificateAuthority, Identity};
use crate::etcd_client::login::{Login, Password};
use crate::etcd_client::token;
use crate::etcd_client::{Access, Connections, Member};
use crate::files;
use crate::planner::ClusterSpec;
use crate::planner::access::ROOT;
use crate::reconciler::certificates::Side;
use crate::reconciler::etcd;
use crate::reconciler::passwords::{self, Entries};
use crate::runtime::kubernetes::names::{CLIENT_PORT, CLUSTER, MEMBER, Names, ROLE, TRUST};
use crate::runtime::local::backups;
use crate::runtime::local::passwords::LOGIN;
use crate::runtime::local::records::{ClusterRecord, Layout};
use crate::runtime::local::secure;
use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::ListParams;
use kube::config::KubeConfigOptions;
use kube::{Api, Client, ResourceExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub enum Target {
    Kubernetes {
        client: Client,
        namespace: String,
        /// Certificate authorities of the API server, in DER.
        authorities: Vec<Vec<u8>>,
    },
    /// The data directory of `quorate local up`.
    Directory(PathBuf),
    Endpoints {
        urls: Vec<String>,
        access: Option<Access>,
        login: Option<Login>,
    },
}

/// A cluster and its last status.
#[derive(Debug, Clone)]
pub struct KnownCluster {
    pub name: String,
    /// `None` for local clusters, whose manifest is not in the data directory.
    pub object: Option<EtcdCluster>,
    pub status: EtcdClusterStatus,
}

#[derive(Debug, Clone)]
pub struct MemberEndpoint {
    /// The member's name, or its URL if the name is unknown.
    pub name: String,
    pub url: String,
    /// Expected name in its certificate, if it is not the host of the URL.
    pub host: Option<String>,
}

pub struct MemberConnections {
    /// Running members.
    pub endpoints: Vec<MemberEndpoint>,
    pub access: Option<Access>,
    connections: Arc<Connections>,
    _forwards: Vec<Forward>,
}

impl Target {
    pub async fn open(selection: &Selection) -> anyhow::Result<Target> {
        if let Some(directory) = &selection.dir {
            let directory = std::fs::canonicalize(directory).with_context(|| {
                format!(
                    "no such directory: {}; set --dir to the data directory of `local up`",
                    directory.display()
                )
            })?;
            return Ok(Target::Directory(directory));
        }
        if !selection.endpoints.is_empty() {
            return Ok(Target::Endpoints {
                urls: selection
                    .endpoints
                    .iter()
                    .map(|url| url.trim_end_matches('/').to_owned())
                    .collect(),
                access: access(selection)?,
                login: login(selection.user.as_deref(), |name| std::env::var(name).ok())?,
            });
        }
        if let Some(file) = &selection.kubeconfig {
            let loaded = kube::config::Kubeconfig::read_from(file);
            let loaded = loaded.with_context(|| format!("--kubeconfig {}", file.display()))?;
            return Target::kubernetes(
                selection,
                kube::Config::from_custom_kubeconfig(loaded, &options(selection)).await,
            );
        }
        Target::kubernetes(selection, kube::Config::from_kubeconfig(&options(selection)).await)
    }

    fn kubernetes(
        selection: &Selection,
        config: Result<kube::Config, kube::config::KubeconfigError>,
    ) -> anyhow::Result<Target> {
        let config = config
            .context("no Kubernetes configuration: set KUBECONFIG or --kubeconfig, or use --dir for local clusters")?;
        let namespace = selection
            .namespace
            .clone()
            .unwrap_or_else(|| config.default_namespace.clone());
        let authorities = config.root_cert.clone().unwrap_or_default();
        let client = Client::try_from(config).context("preparing the client of the API server")?;
        Ok(Target::Kubernetes {
            client,
            namespace,
            authorities,
        })
    }

    /// All clusters, or the one with this name.
    pub async fn clusters(&self, name: Option<&str>) -> anyhow::Result<Vec<KnownCluster>> {
        match self {
            Target::Kubernetes { client, namespace, .. } => {
                let api: Api<EtcdCluster> = Api::namespaced(client.clone(), namespace);
                let objects =
                    match name {
                        Some(name) => {
                            let object = api.get_opt(name).await.context("reading the EtcdCluster")?;
                            vec![object.with_context(|| {
                                format!("EtcdCluster {name} does not exist in namespace {namespace}")
                            })?]
                        }
                        None => {
                            api.list(&ListParams::default())
                                .await
                                .context("listing EtcdClusters")?
                                .items
                        }
                    };
                Ok(objects.into_iter().map(KnownCluster::from).collect())
            }
            Target::Directory(directory) => {
                let mut found = read_statuses(directory)?;
                if let Some(name) = name {
                    found.retain(|known| known.name == name);
                    if found.is_empty() {
                        bail!("cluster {name} does not exist in {}", directory.display());
                    }
                }
                Ok(found)
            }
            Target::Endpoints { urls, .. } => bail!(
                "this command needs an EtcdCluster. With --endpoints use `doctor`, `top`, or `etcdctl --endpoints {} endpoint status --cluster`",
                urls.join(",")
            ),
        }
    }

    /// What to do if there is no cluster.
    pub fn hint_without_clusters(&self) -> String {
        match self {
            Target::Kubernetes { namespace, .. } => {
                format!("no EtcdCluster in namespace {namespace}; -n selects another one")
            }
            Target::Directory(directory) => {
                let directory = directory.display();
                format!("no cluster in {directory}: start one with `quorate local up -f FILE --dir {directory}`")
            }
            Target::Endpoints { .. } => String::new(),
        }
    }

    /// The cluster with this name, or the only one.
    pub async fn one(&self, name: Option<&str>) -> anyhow::Result<KnownCluster> {
        let mut found = self.clusters(name).await?;
        let target = match self {
            Target::Kubernetes { namespace, .. } => format!("namespace {namespace}"),
            Target::Directory(directory) => directory.display().to_string(),
            Target::Endpoints { .. } => String::new(),
        };
        match (found.pop(), found.is_empty()) {
            (Some(known), true) => Ok(known),
            (None, _) => bail!("there is no EtcdCluster in {target}"),
            (Some(last), false) => {
                let names: Vec<String> = found.into_iter().chain([last]).map(|known| known.name).collect();
                bail!("{target} has several clusters: name one of {}", names.join(", "))
            }
        }
    }

    /// The backups and policies of a cluster.
    pub async fn backups(&self, cluster: &str) -> anyhow::Result<Vec<EtcdBackup>> {
        let objects = match self {
            Target::Kubernetes { client, namespace, .. } => {
                let api: Api<EtcdBackup> = Api::namespaced(client.clone(), namespace);
                api.list(&ListParams::default())
                    .await
                    .context("listing EtcdBackups")?
                    .items
            }
            Target::Directory(directory) => backups::objects(&Layout::new(directory, cluster))?,
            Target::Endpoints { .. } => Vec::new(),
        };
        Ok(objects.into_iter().filter(|backup| backup.is_of(cluster)).collect())
    }

    /// The certificate authority of one side of a cluster, with its key.
    pub async fn authority(&self, known: &KnownCluster, side: Side) -> anyhow::Result<CertificateAuthority> {
        let missing = || {
            format!(
                "{} has no {} CA of its own: issue the certificates as for its other members",
                known.name, side.name
            )
        };
        match self {
            Target::Kubernetes { client, namespace, .. } => {
                let names = names(namespace, known)?;
                let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
                let name = names.authority(side.name);
                let secret = secrets
                    .get_opt(&name)
                    .await
                    .with_context(|| format!("reading Secret {name}"))?;
                let data = secret.and_then(|secret| secret.data).with_context(missing)?;
                let stored = data.get(TRUST).with_context(missing)?;
                serde_json::from_slice(&stored.0).with_context(|| format!("Secret {name} is damaged"))
            }
            Target::Directory(directory) => {
                let file = secure::authority_file(&Layout::new(directory, &known.name), side);
                files::read_json(&file)?.with_context(missing)
            }
            Target::Endpoints { .. } => bail!("not supported with --endpoints"),
        }
    }

    /// Connects to the running members of a cluster.
    pub async fn connect(&self, known: &KnownCluster) -> anyhow::Result<MemberConnections> {
        match self {
            Target::Kubernetes { client, namespace, .. } => connect_kubernetes(client, namespace, known).await,
            Target::Directory(directory) => connect_local(directory, known),
            Target::Endpoints { .. } => self.connect_endpoints().await,
        }
    }

    /// Connects to the given endpoints, and to the advertised URLs of all other members.
    pub async fn connect_endpoints(&self) -> anyhow::Result<MemberConnections> {
        let Target::Endpoints { urls, access, login } = self else {
            bail!("set --endpoints");
        };
        let endpoint = |url: &String| MemberEndpoint {
            name: url.clone(),
            url: url.clone(),
            host: None,
        };
        let mut connections = MemberConnections::new(
            urls.iter().map(endpoint).collect(),
            access.clone(),
            login.clone(),
            Vec::new(),
        );
        let mut list = None;
        for endpoint in &connections.endpoints {
            if let Ok(member) = connections.member(endpoint).await
                && let Ok(members) = member.members().await
            {
                list = Some(members);
                break;
            }
        }
        let mut named: Vec<(u64, usize)> = Vec::new();
        for (at, endpoint) in connections.endpoints.iter().enumerate() {
            if let Ok(member) = connections.member(endpoint).await
                && let Ok(status) = member.status().await
            {
                named.push((status.member_id, at));
            }
        }
        for member in list.unwrap_or_default() {
            match named.iter().find(|(id, _)| *id == member.id) {
                Some((_, at)) => connections.endpoints[*at].name = member.name,
                None => {
                    if let Some(url) = member.client_urls.first() {
                        connections.endpoints.push(MemberEndpoint {
                            name: member.name,
                            url: url.clone(),
                            host: None,
                        });
                    }
                }
            }
        }
        Ok(connections)
    }
}

impl MemberConnections {
    fn new(
        endpoints: Vec<MemberEndpoint>,
        access: Option<Access>,
        login: Option<Login>,
        forwards: Vec<Forward>,
    ) -> MemberConnections {
        let connections = Connections::new();
        connections.trust(access.clone());
        connections.log_in(login);
        for endpoint in &endpoints {
            if let Some(host) = &endpoint.host {
                connections.set_server_name(&endpoint.url, host);
            }
        }
        MemberConnections {
            endpoints,
            access,
            connections,
            _forwards: forwards,
        }
    }

    pub fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections)
    }

    pub async fn member(&self, endpoint: &MemberEndpoint) -> anyhow::Result<Member> {
        Ok(self.connections.member(&endpoint.url).await?)
    }

    /// The error if no member could be used, from the errors of all.
    pub fn failure(errors: &[String], is_denied: bool) -> anyhow::Error {
        let errors = errors.join("; ");
        match is_denied {
            true => anyhow::anyhow!(
                "access is denied ({errors}): with --endpoints, check --user and ETCDCTL_PASSWORD, or --cacert, --cert and --key"
            ),
            false => anyhow::anyhow!("no member responds: {errors}"),
        }
    }

    /// Whether the member refuses reads of a client that has neither a certificate nor a password.
    pub async fn requires_login(&self, endpoint: &MemberEndpoint) -> bool {
        let access = self.access.clone().map(|access| Access {
            identity: Identity::default(),
            ..access
        });
        let anonymous = MemberConnections::new(vec![endpoint.clone()], access, None, Vec::new());
        let read = async { anonymous.connections.member(&endpoint.url).await?.linearizable().await };
        read.await
            .is_err_and(|error| etcd::error_contains(&error, token::NO_USER))
    }

    /// Sends a GET request, with or without the client certificate.
    pub async fn get(&self, endpoint: &MemberEndpoint, path: &str, with_identity: bool) -> anyhow::Result<Answer> {
        let access = self.access.as_ref();
        let identity = access
            .map(|access| &access.identity)
            .filter(|pair| with_identity && !pair.certificate.is_empty());
        let tls = RequestTls {
            authorities: access.map(|access| access.authorities.as_str()),
            identity,
            name: endpoint.host.as_deref(),
        };
        fetch::get(&endpoint.url, path, tls).await
    }
}

impl KnownCluster {
    /// Whether the operator runs no member.
    pub fn is_external(&self) -> bool {
        let members = &self.status.members;
        !members.is_empty() && members.iter().all(|member| member.client_url.is_some())
    }

    fn external_endpoints(&self) -> impl Iterator<Item = MemberEndpoint> {
        let members = self.status.members.iter();
        members.filter_map(|member| {
            Some(MemberEndpoint {
                name: member.name.clone(),
                url: member.client_url.clone()?,
                host: None,
            })
        })
    }
}

impl From<EtcdCluster> for KnownCluster {
    fn from(object: EtcdCluster) -> KnownCluster {
        KnownCluster {
            name: object.name_any(),
            status: object.status.clone().unwrap_or_default(),
            object: Some(object),
        }
    }
}

fn options(selection: &Selection) -> KubeConfigOptions {
    KubeConfigOptions {
        context: selection.context.clone(),
        ..KubeConfigOptions::default()
    }
}

fn access(selection: &Selection) -> anyhow::Result<Option<Access>> {
    let read = |flag: &str, path: &Option<PathBuf>| -> anyhow::Result<String> {
        let Some(path) = path else { return Ok(String::new()) };
        std::fs::read_to_string(path).with_context(|| format!("{flag} {}", path.display()))
    };
    if selection.cacert.is_none() {
        if selection.endpoints.iter().any(|url| url.starts_with("https://")) {
            bail!("https endpoints need a CA bundle: set --cacert");
        }
        return Ok(None);
    }
    Ok(Some(Access {
        authorities: read("--cacert", &selection.cacert)?,
        identity: Identity {
            certificate: read("--cert", &selection.cert)?,
            key: read("--key", &selection.key)?,
        },
    }))
}

/// The login from `--user` and etcdctl's environment variables.
fn login(user: Option<&str>, variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<Option<Login>> {
    let Some(user) = user
        .map(str::to_owned)
        .or_else(|| variable("ETCDCTL_USER"))
        .filter(|user| !user.is_empty())
    else {
        return Ok(None);
    };
    // As in etcdctl, a separate password allows a colon in the name.
    let separate = variable("ETCDCTL_PASSWORD").filter(|password| !password.is_empty());
    let (name, password) = match (&separate, user.split_once(':')) {
        (Some(password), _) => (user.as_str(), password.as_str()),
        (None, Some(pair)) => pair,
        (None, None) => bail!("user {user} has no password: set ETCDCTL_PASSWORD"),
    };
    let password = Password::new(password)
        .map_err(|why| anyhow::anyhow!("the password in ETCDCTL_PASSWORD or after the user's name {why}"))?;
    Ok(Some(Login::new(name, password)))
}

/// The last status of every cluster in a data directory.
pub fn read_statuses(directory: &Path) -> anyhow::Result<Vec<KnownCluster>> {
    let entries = std::fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let mut found = Vec::new();
    for entry in entries {
        let path = entry?.path().join("status.yaml");
        let Ok(text) = std::fs::read_to_string(&path) else {
            continue;
        };
        let name = path.parent().and_then(Path::file_name).unwrap_or_default();
        found.push(KnownCluster {
            name: name.to_string_lossy().into_owned(),
            object: None,
            status: serde_yaml::from_str(&text).with_context(|| format!("{} is damaged", path.display()))?,
        });
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

fn connect_local(directory: &Path, known: &KnownCluster) -> anyhow::Result<MemberConnections> {
    let layout = Layout::new(directory, &known.name);
    let record = ClusterRecord::load(&layout)?
        .with_context(|| format!("{} has no cluster {}", directory.display(), known.name))?;
    let tls = layout.file("tls");
    let read = |name: &str| {
        let path = tls.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let access = match tls.join("ca.crt").exists() {
        true => Some(Access {
            authorities: read("ca.crt")?,
            identity: Identity {
                // An external cluster may need none.
                certificate: read("client.crt").unwrap_or_default(),
                key: read("client.key").unwrap_or_default(),
            },
        }),
        false => None,
    };
    let scheme = if access.is_some() { "https" } else { "http" };
    let endpoints = record.volumes.iter().map(|(name, volume)| MemberEndpoint {
        name: name.clone(),
        url: format!("{scheme}://127.0.0.1:{}", volume.ports.client),
        host: None,
    });
    let endpoints = endpoints.chain(known.external_endpoints()).collect();
    Ok(MemberConnections::new(
        endpoints,
        access,
        Login::from_directory(&layout.file(LOGIN)),
        Vec::new(),
    ))
}

/// Names of a cluster's objects, without the domain: no name that is used here has it.
fn names(namespace: &str, known: &KnownCluster) -> anyhow::Result<Names> {
    let object = known.object.as_ref().context("the EtcdCluster is not known")?;
    let mut wanted = ClusterSpec::new(&known.name, &object.uid().unwrap_or_default(), 1);
    wanted.namespace = namespace.to_owned();
    Ok(Names::new(&wanted, ""))
}

async fn connect_kubernetes(
    client: &Client,
    namespace: &str,
    known: &KnownCluster,
) -> anyhow::Result<MemberConnections> {
    let object = known.object.as_ref().context("the EtcdCluster is not known")?;
    if let Some(external) = &object.spec.external {
        return connect_external(client, namespace, known, external).await;
    }
    let names = names(namespace, known)?;
    let access = if object.spec.tls.insecure {
        None
    } else {
        Some(secret_access(client, namespace, &names.operator_secret()).await?)
    };
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let selector = format!("{CLUSTER}={},{ROLE}=member", known.name);
    let list = pods
        .list(&ListParams::default().labels(&selector))
        .await
        .context("listing the members' pods")?;
    let scheme = if access.is_some() { "https" } else { "http" };
    let (mut endpoints, mut forwards) = (Vec::new(), Vec::new());
    for pod in list {
        let runs = pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running");
        let Some(member) = pod.labels().get(MEMBER).cloned().filter(|_| runs) else {
            continue;
        };
        let forward = forward::open(pods.clone(), pod.name_any(), u16::try_from(CLIENT_PORT)?).await?;
        endpoints.push(MemberEndpoint {
            url: format!("{scheme}://{}", forward.address),
            // Every member's certificate is valid for it, whoever issued that.
            host: Some(names.client_host()),
            name: member,
        });
        forwards.push(forward);
    }
    if endpoints.is_empty() {
        bail!("{} has no running member", known.name);
    }
    let mut login = None;
    if object.spec.auth.is_some() {
        let entries = secret_entries(client, namespace, &names.login_secret())
            .await?
            .unwrap_or_default();
        login = Login::from_entries(|name| entries.get(name).cloned());
    }
    Ok(MemberConnections::new(endpoints, access, login, forwards))
}

async fn secret_entries(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Option<Entries>> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = secrets.get_opt(name).await;
    let secret = secret.with_context(|| format!("reading the credentials in Secret {namespace}/{name}"))?;
    Ok(secret
        .map(|secret| passwords::text_entries(secret.data.into_iter().flatten().map(|(key, bytes)| (key, bytes.0)))))
}

/// The CA in a Secret, with its client certificate if it has one.
async fn secret_access(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Access> {
    let entries = secret_entries(client, namespace, name).await?;
    let entries =
        entries.with_context(|| format!("Secret {namespace}/{name} with the client certificate does not exist"))?;
    Access::from_entries(|key| entries.get(key).cloned()).map_err(|why| anyhow::anyhow!("Secret {name} {why}"))
}

/// Connects to external members: through the API server if they are pods of a kubeadm control plane, which a user's
/// machine may not reach, and otherwise at their client URLs.
async fn connect_external(
    client: &Client,
    namespace: &str,
    known: &KnownCluster,
    external: &External,
) -> anyhow::Result<MemberConnections> {
    let access = match &external.client_tls_secret_ref {
        Some(secret) => Some(secret_access(client, namespace, &secret.name).await?),
        None => None,
    };
    let mut login = None;
    if let Some(reference) = &external.password_secret_ref {
        let entries = secret_entries(client, namespace, &reference.name).await?;
        let password = passwords::password_in(entries, &reference.into(), "spec.external.passwordSecretRef");
        login = Some(Login::new(
            external.user.as_deref().unwrap_or(ROOT),
            password.map_err(anyhow::Error::msg)?,
        ));
    }
    let written = external.endpoints.iter().map(|url| MemberEndpoint {
        name: url.clone(),
        url: url.clone(),
        host: None,
    });
    let mut endpoints: Vec<MemberEndpoint> = known.external_endpoints().collect();
    if endpoints.is_empty() {
        endpoints = written.collect();
    }
    let pods: Api<Pod> = Api::namespaced(client.clone(), "kube-system");
    let static_pods = pods.list(&ListParams::default().labels("component=etcd")).await;
    let static_pods = static_pods.map(|list| list.items).unwrap_or_default();
    let mut forwards = Vec::new();
    for endpoint in &mut endpoints {
        let Some((scheme, _)) = endpoint.url.split_once("://") else {
            continue;
        };
        let host = address::host(&endpoint.url).to_owned();
        let runs_there = |pod: &&Pod| pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()) == Some(&host);
        if let Some(pod) = static_pods.iter().find(runs_there) {
            let forward = forward::open(pods.clone(), pod.name_any(), u16::try_from(CLIENT_PORT)?).await?;
            endpoint.url = format!("{scheme}://{}", forward.address);
            endpoint.host = Some(host);
            forwards.push(forward);
        }
    }
    Ok(MemberConnections::new(endpoints, access, login, forwards))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_follows_etcdctl() {
        let read = |flag, user: &str, password: &str| {
            let variable = |name: &str| Some(if name == "ETCDCTL_USER" { user } else { password }.to_owned());
            let login = login(flag, variable).map_err(|error| error.to_string())?;
            Ok::<_, String>(login.map(|login| format!("{} {}", login.user, login.passwords[0].expose())))
        };
        assert_eq!(read(None, "", ""), Ok(None));
        assert_eq!(read(None, "root:a:b", ""), Ok(Some("root a:b".into())));
        assert_eq!(read(Some("team:a"), "root", "pw"), Ok(Some("team:a pw".into())));
        assert!(read(Some("root"), "", "").unwrap_err().contains("set ETCDCTL_PASSWORD"));
    }
}
