//! The machines of e2e/kube/machines.sh.

use crate::harness::process::{Programs, run, tail};
use crate::kube::kubernetes::Kubernetes;
use anyhow::Context;
use futures_util::future::try_join_all;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const ALL: [usize; 3] = [1, 2, 3];
/// Longer than kubeadm's own timeouts, so that its error is reported.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);

pub struct Machines {
    pub k8s: Kubernetes,
    pub state: PathBuf,
    /// The start of all addresses, with its last dot.
    pub network: String,
}

impl Machines {
    pub async fn new(k8s: Kubernetes, state: &Path) -> anyhow::Result<Machines> {
        let route = ["on", "1", "ip", "-json", "route", "show", "default"];
        let routes: serde_json::Value = serde_json::from_str(&k8s.script(&route, SCRIPT_TIMEOUT).await?)?;
        let gateway = routes[0]["gateway"]
            .as_str()
            .and_then(|address| address.strip_suffix('1'));
        Ok(Machines {
            network: gateway.context("machine 1 has no IPv4 gateway")?.to_owned(),
            k8s,
            state: state.to_owned(),
        })
    }

    /// The address of the suite and of the load balancer.
    pub fn gateway(&self) -> anyhow::Result<IpAddr> {
        Ok(format!("{}1", self.network).parse()?)
    }

    pub fn address(&self, machine: usize) -> String {
        format!("{}1{machine}", self.network)
    }

    /// Where the suite finds a file that a machine has written below /etc or /var.
    pub fn file(&self, machine: usize, path: &str) -> PathBuf {
        self.state.join(format!("n{machine}/disk{path}"))
    }

    /// Runs a script that must succeed, and returns its standard output. Both are appended to log/commands.log.
    pub async fn shell(&self, machine: usize, script: &str) -> anyhow::Result<String> {
        let mut command = self.k8s.script_command();
        // `set -e` ignores a failure in the middle of an `&&` list, but the last one is the script's exit code.
        command.args(["on", &machine.to_string(), "bash", "-euo", "pipefail", "-c", script]);
        let context = || format!("on n{machine}: {}", tail(script, 6));
        let output = run(command, SCRIPT_TIMEOUT).await.with_context(context)?;
        let mut log = std::fs::File::options();
        let mut log = log
            .create(true)
            .append(true)
            .open(self.state.join("log/commands.log"))?;
        writeln!(log, "--- n{machine}\n{script}\n{}{}", output.stdout, output.stderr)?;
        output.success().with_context(context)
    }

    /// Runs a command of cluster.sh, `halt` or `boot`, for all machines at once.
    pub async fn all(&self, command: &str) -> anyhow::Result<()> {
        let one = async |n: usize| self.k8s.script(&[command, &n.to_string()], SCRIPT_TIMEOUT).await;
        try_join_all(ALL.map(one)).await.map(drop)
    }

    /// Gives every machine our images and the plugin.
    pub async fn install(&self, programs: &Programs, images: &Path) -> anyhow::Result<()> {
        let (plugin, images) = (programs.quorate.canonicalize()?, images.canonicalize()?);
        let script = format!(
            "for name in quorate kubectl-quorate; do ln -sf '{}' /usr/local/bin/$name; done
             for name in quorate etcd; do ctr -n k8s.io images import '{}'/$name.tar; done",
            plugin.display(),
            images.display()
        );
        try_join_all(ALL.map(|n| self.shell(n, &script))).await.map(drop)
    }

    /// Copies the logs of all pods to the directory that outlives the machines.
    pub async fn save_logs(&self) {
        for n in ALL {
            let target = self.state.join(format!("log/pods-n{n}"));
            let script = format!("rm -rf '{0}'; cp -r /var/log/pods '{0}'", target.display());
            // A machine may be down, or have no pods yet.
            let _ = self.shell(n, &script).await;
        }
    }
}
