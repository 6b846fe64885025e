//! The Kubernetes cluster of a suite: e2e/kube/cluster.sh, kubectl and helm.

use crate::harness::process::{CommandOutput, run};
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// For calls of kubectl that do not wait for anything.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const DELETION_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Debug, Clone)]
pub struct Kubernetes {
    bin: PathBuf,
    state: PathBuf,
    root: PathBuf,
    environment: Vec<(String, String)>,
}

/// A request in the audit log.
#[derive(Debug)]
pub struct AuditedRequest {
    pub verb: String,
    /// With its subresource.
    pub resource: String,
    pub uri: String,
    pub allowed: bool,
}

impl Kubernetes {
    /// `bin`: directory of the programs; `state`: of the cluster's state. Must be called in the project's root.
    pub fn new(bin: &Path, state: &Path) -> anyhow::Result<Kubernetes> {
        let root = std::env::current_dir()?;
        if !root.join("e2e/kube/cluster.sh").is_file() {
            bail!(
                "run this from the project's root: e2e/kube/cluster.sh is not below {}",
                root.display()
            );
        }
        let bin = std::fs::canonicalize(bin)
            .with_context(|| format!("{} is missing: e2e/tools/build.sh DIR all makes DIR/bin", bin.display()))?;
        Ok(Kubernetes {
            bin,
            state: state.to_owned(),
            root,
            environment: Vec::new(),
        })
    }

    /// Adds environment variables for cluster.sh.
    pub fn with_environment(mut self, variables: &[(&str, &str)]) -> Kubernetes {
        let variables = variables.iter();
        self.environment
            .extend(variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        self
    }

    /// Path of a file of the project.
    pub fn file(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// The command for cluster.sh.
    pub fn script_command(&self) -> Command {
        let mut command = Command::new(self.file("e2e/kube/cluster.sh"));
        command
            .env("BIN", &self.bin)
            .env("STATE", &self.state)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs cluster.sh.
    pub async fn script(&self, arguments: &[&str], timeout: Duration) -> anyhow::Result<String> {
        let mut command = self.script_command();
        command.args(arguments);
        let output = run(command, timeout).await?;
        output
            .success()
            .with_context(|| format!("cluster.sh {}", arguments.join(" ")))
    }

    /// Runs this program again through cluster.sh. Returns whether it succeeded.
    pub async fn run_inside(&self, arguments: &[String]) -> anyhow::Result<bool> {
        let mut command = self.script_command();
        command
            .args(arguments)
            .env("QUORATE_KUBE_BIN_DIR", &self.bin)
            .env("QUORATE_KUBE_STATE", &self.state)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        Ok(command.status().await?.success())
    }

    /// A command in the network of a node with the cluster's DNS, as in a static pod with `ClusterFirstWithHostNet`. `resolv_conf` is the
    /// path of a file from [`Kubernetes::resolv_conf`].
    pub fn node_command(&self, node: usize, resolv_conf: &Path) -> Command {
        let mut command = self.script_command();
        let mount = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
        command
            .args(["in", &node.to_string(), "unshare", "--mount", "sh", "-c", mount])
            .arg(resolv_conf);
        command
    }

    /// The resolver configuration of a pod.
    pub async fn resolv_conf(&self) -> anyhow::Result<String> {
        let service = self.get(&["-n", "kube-system", "service", "kube-dns"]).await?;
        let address = service["spec"]["clusterIP"]
            .as_str()
            .context("kube-dns has no address")?;
        Ok(format!(
            "nameserver {address}\nsearch svc.cluster.local cluster.local\noptions ndots:5\n"
        ))
    }

    /// Path of a program that build.sh made. QUORATE_KUBE_HELM=helm-4 selects another Helm.
    pub fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        let helm = std::env::var("QUORATE_KUBE_HELM").ok().filter(|_| name == "helm");
        let path = self.bin.join(helm.as_deref().unwrap_or(name));
        if path.is_file() {
            return Ok(path);
        }
        bail!(
            "{} is missing: build it with e2e/tools/build.sh DIR all",
            path.display()
        )
    }

    /// Of the administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.state.join("admin.kubeconfig")
    }

    pub fn api_server_address(&self) -> anyhow::Result<IpAddr> {
        let path = self.kubeconfig();
        let text = std::fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        let server = text.split("https://").nth(1).and_then(|rest| rest.split('"').next());
        Ok(server
            .context("the kubeconfig has no server")?
            .parse::<SocketAddr>()?
            .ip())
    }

    /// The URL of the etcd that cluster.sh has started for the API server.
    pub fn store_url(&self) -> anyhow::Result<String> {
        Ok(format!("http://{}", SocketAddr::new(self.api_server_address()?, 2379)))
    }

    /// Runs kubectl or helm.
    pub async fn run_tool(&self, name: &str, arguments: &[&str], timeout: Duration) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new(self.program(name)?);
        command
            .args(arguments)
            .current_dir(&self.root)
            .env("KUBECONFIG", self.kubeconfig());
        run(command, timeout).await
    }

    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.run_tool("kubectl", arguments, CALL_TIMEOUT).await?;
        output
            .success()
            .with_context(|| format!("kubectl {}", arguments.join(" ")))
    }

    /// Runs `kubectl get -o json`.
    pub async fn get(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut all = vec!["get", "-o", "json"];
        all.extend(arguments);
        Ok(serde_json::from_str(&self.kubectl(&all).await?)?)
    }

    /// Like [`Kubernetes::get`], for the items of a list.
    pub async fn list(&self, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
        let list = self.get(arguments).await?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Runs `kubectl apply --server-side`, which may fail.
    pub async fn try_apply(&self, namespace: &str, manifest: &str, dry_run: bool) -> anyhow::Result<CommandOutput> {
        let mut file = tempfile::NamedTempFile::with_suffix(".yaml")?;
        // Older versions of kubectl read a file that starts with a brace as JSON, even if it is YAML.
        write!(file, "---\n{manifest}")?;
        let path = file.path().to_string_lossy().into_owned();
        let mut arguments = vec![
            "-n",
            namespace,
            "apply",
            "--server-side",
            "--field-manager=e2e",
            "-f",
            &path,
        ];
        if dry_run {
            arguments.push("--dry-run=server");
        }
        self.run_tool("kubectl", &arguments, CALL_TIMEOUT).await
    }

    pub async fn apply(&self, namespace: &str, manifest: &str) -> anyhow::Result<String> {
        self.try_apply(namespace, manifest, false).await?.success()
    }

    /// Does not wait until the namespace is gone.
    pub async fn delete_namespace(&self, name: &str) -> anyhow::Result<()> {
        self.kubectl(&["delete", "namespace", name, "--wait=false"])
            .await
            .map(drop)
    }

    /// Creates a namespace that enforces the restricted Pod Security Standard, once an earlier one of that name is deleted.
    pub async fn create_restricted_namespace(&self, name: &str) -> anyhow::Result<()> {
        let is_usable = || async {
            let phase = [
                "get",
                "namespace",
                name,
                "--ignore-not-found",
                "-o=jsonpath={.status.phase}",
            ];
            ensure!(self.kubectl(&phase).await?.trim() != "Terminating", "it is terminating");
            Ok(())
        };
        until(DELETION_TIMEOUT, &format!("namespace {name} is deleted"), is_usable).await?;
        let labels = ["enforce", "warn", "audit"]
            .map(|mode| format!("    pod-security.kubernetes.io/{mode}: restricted\n"))
            .concat();
        let text = format!("apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {name}\n  labels:\n{labels}");
        self.apply("default", &text).await.map(drop)
    }

    /// All requests of a user in the audit log.
    pub fn audited_requests(&self, user: &str) -> anyhow::Result<Vec<AuditedRequest>> {
        let path = self.state.join("log/audit.log");
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let mut requests = Vec::new();
        for line in text.lines() {
            // The last line may be incomplete.
            let Ok(event) = serde_json::from_str::<Value>(line) else {
                continue;
            };
            let object = &event["objectRef"];
            if event["user"]["username"] != user || object["resource"].is_null() {
                continue;
            }
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let resource = match object["subresource"].as_str() {
                Some(subresource) => format!("{}/{subresource}", text(&object["resource"])),
                None => text(&object["resource"]),
            };
            requests.push(AuditedRequest {
                verb: text(&event["verb"]),
                resource,
                uri: text(&event["requestURI"]),
                allowed: event["annotations"]["authorization.k8s.io/decision"] != "forbid",
            });
        }
        Ok(requests)
    }

    /// Writes objects, events and the operator's log to a file after a failure.
    pub async fn save_diagnostics(&self, case: &str) {
        let mut text = String::new();
        for arguments in [
            &["get", "pods,pvc,etcd,etcdb", "-A", "-o", "wide"][..],
            &["get", "etcd,etcdb", "-A", "-o", "yaml"],
            &["get", "events", "-A", "--sort-by=.lastTimestamp"],
            &[
                "-n",
                "quorate-system",
                "logs",
                "-l",
                "app.kubernetes.io/name=quorate",
                "--tail=300",
            ],
        ] {
            let output = match self.run_tool("kubectl", arguments, CALL_TIMEOUT).await {
                Ok(output) => format!("{}{}", output.stdout, output.stderr),
                Err(error) => format!("{error:#}"),
            };
            text.push_str(&format!("\n=== kubectl {}\n{output}", arguments.join(" ")));
        }
        let path = self.state.join(format!("failed-{case}.txt"));
        match std::fs::write(&path, text) {
            Ok(()) => println!("        diagnostics: {}", path.display()),
            Err(error) => println!("        {}: {error}", path.display()),
        }
    }
}
