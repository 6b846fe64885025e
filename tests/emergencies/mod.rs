//! The commands of the runbooks, on clusters of the local runtime.

mod coming_back;
mod full_database;
mod lost_quorum;
mod only_backups;
mod replaced_key;

use quorate::api::status::{ClusterPhase, EtcdClusterStatus};
use std::process::Command;
use test_support::wait_for;

fn object(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: quorate.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n---\n")
}

crate::local_cluster::define!();

impl LocalCluster {
    fn start(manifest: &str) -> LocalCluster {
        let mut cluster = LocalCluster::new();
        cluster.write_manifest(manifest);
        cluster.start_operator();
        cluster.wait_until("the cluster runs", |status| {
            status.phase() == Some(ClusterPhase::Running) && status.plan.as_ref().is_some_and(|plan| plan.is_at_rest())
        });
        cluster
    }

    fn wait_until(&self, step: &str, condition: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        wait_for(step, || {
            let text = std::fs::read_to_string(self.status_path()).unwrap_or_default();
            serde_yaml::from_str(&text).ok().filter(&condition).ok_or(text)
        })
    }

    /// A command of `quorate` in the test's directory. `line` has its arguments, without spaces in them.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.current_dir(self.path()).args(line.split(' '));
        command
    }

    /// Runs a command for the cluster. Returns whether it succeeded, and all that it printed.
    fn run(&self, line: &str) -> (bool, String) {
        self.quorate(&Vec::from_iter(line.split(' ').chain(["--dir"])))
    }

    fn wait_for_output(&self, line: &str, text: &str) -> String {
        wait_for(text, || {
            let (_, output) = self.run(line);
            if output.contains(text) { Ok(output) } else { Err(output) }
        })
    }

    /// Retries until it succeeds.
    fn client(&self, arguments: &[&str]) -> String {
        wait_for("etcdctl succeeds", || match self.etcdctl(arguments) {
            (true, output) => Ok(output),
            (false, output) => Err(output),
        })
    }
}
