//! The options that select a backend, or the endpoints of any etcd.

use crate::certificates::Identity;
use crate::cli::backend::{Backend, Endpoints, Kubernetes, Local, MemberConnections};
use crate::etcd_client::Access;
use crate::etcd_client::login::{Login, Password};
use crate::system::kube_client;
use crate::system::process::Programs;
use crate::system::shell::quoted;
use anyhow::{Context, bail};
use clap::Args;
use kube::config::KubeConfigOptions;
use std::path::{Path, PathBuf};

/// Selects clusters on Kubernetes, in a directory of `quorate local up`, or at endpoints.
#[derive(Debug, Clone, Default, Args)]
pub struct Selection {
    /// Path of the kubeconfig file [default: KUBECONFIG or ~/.kube/config]
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context [default: the current one]
    #[arg(long)]
    pub context: Option<String>,
    /// Namespace [default: the context's namespace]
    #[arg(short, long)]
    pub namespace: Option<String>,
    /// Data directory of `quorate local up`, instead of Kubernetes [default for `quorate`, but not for
    /// `kubectl quorate`: ./quorate-data if it exists]
    #[arg(long, conflicts_with_all = ["kubeconfig", "context", "namespace"])]
    pub dir: Option<PathBuf>,
    /// Client URLs of any etcd, for doctor, top and the commands for keys; its other members are discovered
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["kubeconfig", "context", "namespace", "dir"])]
    pub endpoints: Vec<String>,
    /// CA bundle for the endpoints
    #[arg(long, requires = "endpoints")]
    pub cacert: Option<PathBuf>,
    /// Client certificate for the endpoints
    #[arg(long, requires_all = ["endpoints", "key"])]
    pub cert: Option<PathBuf>,
    /// Key of the client certificate
    #[arg(long, requires_all = ["endpoints", "cert"])]
    pub key: Option<PathBuf>,
    /// User for the endpoints; its password is read from ETCDCTL_PASSWORD [default: ETCDCTL_USER,
    /// as NAME or NAME:PASSWORD]
    #[arg(long, requires = "endpoints")]
    pub user: Option<String>,
    /// The directory to use if no option is given.
    #[arg(skip)]
    pub default_dir: Option<PathBuf>,
}

impl Selection {
    /// Whether no option was given.
    pub fn is_default(&self) -> bool {
        self.kubeconfig.is_none()
            && self.context.is_none()
            && self.namespace.is_none()
            && self.dir.is_none()
            && self.endpoints.is_empty()
    }

    /// The parser lets them pass beside the options that conflict with `--endpoints`.
    pub(super) fn warn_of_unused_credentials(&self) {
        let has_credentials = self.cacert.is_some() || self.cert.is_some() || self.user.is_some();
        if has_credentials && self.endpoints.is_empty() {
            eprintln!("warning: --user, --cacert, --cert and --key are ignored without --endpoints");
        }
    }

    /// The directory of local clusters, if one is selected.
    pub fn directory(&self) -> Option<&Path> {
        match &self.dir {
            Some(directory) => Some(directory),
            None if self.is_default() => self.default_dir.as_deref(),
            None => None,
        }
    }

    /// Fails with `--endpoints`.
    pub async fn backend(&self) -> anyhow::Result<Box<dyn Backend>> {
        if let Some(directory) = self.directory() {
            let programs = Programs::from_env(&std::env::current_exe()?);
            return Ok(Box::new(Local::new(directory, programs)));
        }
        if !self.endpoints.is_empty() {
            bail!(
                "this command needs an EtcdCluster. With --endpoints use `doctor`, `top`, or \
                 `etcdctl --endpoints {} endpoint status --cluster`",
                self.endpoints.join(",")
            );
        }
        Ok(Box::new(self.kubernetes().await?))
    }

    pub async fn kubernetes(&self) -> anyhow::Result<Kubernetes> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            ..KubeConfigOptions::default()
        };
        let config = match &self.kubeconfig {
            Some(file) => {
                let loaded =
                    kube_client::read_kubeconfig(file).with_context(|| format!("--kubeconfig {}", file.display()))?;
                kube_client::load(Some(loaded), &options).await
            }
            None => kube_client::load(None, &options).await,
        };
        let config = config
            .context("no Kubernetes configuration: set KUBECONFIG or --kubeconfig, or use --dir for local clusters")?;
        Kubernetes::from_outside(config, self.namespace.clone(), self.kubectl_options())
    }

    /// `--kubeconfig` and `--context` for a printed command, each after a space.
    pub fn kubectl_options(&self) -> String {
        let file = self
            .kubeconfig
            .iter()
            .map(|file| format!(" --kubeconfig {}", quoted(&file.to_string_lossy())));
        let context = self.context.iter().map(|name| format!(" --context {}", quoted(name)));
        file.chain(context).collect()
    }

    /// `None` without `--endpoints`. `cluster` is the name on the command line.
    pub fn endpoints(&self, cluster: Option<&str>) -> anyhow::Result<Option<Endpoints>> {
        if self.endpoints.is_empty() {
            return Ok(None);
        }
        if let Some(name) = cluster {
            eprintln!("warning: the cluster {name:?} is ignored, because --endpoints selects the members");
        }
        let urls = self.endpoints.iter().map(|url| url.trim_end_matches('/').to_owned());
        Ok(Some(Endpoints {
            urls: urls.collect(),
            access: access(self)?,
            login: login(self.user.as_deref(), |name| std::env::var(name).ok())?,
        }))
    }

    /// Connects to the endpoints, or to the members of the cluster with this name or of the only one.
    pub async fn connect(&self, cluster: Option<&str>) -> anyhow::Result<MemberConnections> {
        if let Some(endpoints) = self.endpoints(cluster)? {
            return Ok(endpoints.connect().await);
        }
        let backend = self.backend().await?;
        backend.connect(&backend.one(cluster).await?).await
    }
}

fn access(selection: &Selection) -> anyhow::Result<Option<Access>> {
    let ca_bundle = read_pem("--cacert", selection.cacert.as_deref())?;
    if ca_bundle.is_empty() {
        if selection.endpoints.iter().any(|url| url.starts_with("https://")) {
            bail!("https endpoints need a CA bundle: set --cacert");
        }
        if selection.cert.is_some() {
            eprintln!("warning: --cert and --key are ignored, because there is no CA bundle in --cacert");
        }
        return Ok(None);
    }

    let identity = Identity {
        certificate: read_pem("--cert", selection.cert.as_deref())?,
        key: read_pem("--key", selection.key.as_deref())?,
    };
    if identity.certificate.is_empty() != identity.key.is_empty() {
        bail!("only one of --cert and --key is empty: name a certificate and its key");
    }
    Ok(Some(Access { ca_bundle, identity }))
}

/// An empty file counts as none, because scripts extract these files from Secrets that may lack the entry.
fn read_pem(flag: &str, path: Option<&Path>) -> anyhow::Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let text = std::fs::read_to_string(path).with_context(|| format!("{flag} {}", path.display()))?;
    if text.trim().is_empty() {
        eprintln!("warning: {flag} {} is ignored, because it is empty", path.display());
        return Ok(String::new());
    }
    if !text.contains("-----BEGIN ") {
        bail!("{flag} {} has no PEM block: name a file in PEM format", path.display());
    }
    Ok(text)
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
