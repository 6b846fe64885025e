//! A real kube-apiserver. It has no nodes and no controllers, so pods do not run and dependents are not garbage collected.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::{ApiServerSetup, Etcd, Process, run, tool, try_run, wait_for};

pub struct ApiServer {
    // Fields are dropped in this order.
    process: Process,
    _store: Option<(Etcd, TempDir)>,
    setup: ApiServerSetup,
    directory: TempDir,
}

impl ApiServer {
    /// Starts `kube-apiserver` with its own upstream etcd.
    pub fn start() -> ApiServer {
        let directory = tempfile::tempdir().expect("a directory");
        let etcd = Etcd::start(&directory.path().join("etcd"), &["--unsafe-no-fsync"]);
        let server = ApiServer::start_with(&tool("kube-apiserver"), &etcd.url(), &[]);
        ApiServer {
            _store: Some((etcd, directory)),
            ..server
        }
    }

    /// Starts this binary with a store that the caller runs, and waits until it is ready. `flags` override the defaults.
    pub fn start_with(binary: &Path, etcd_servers: &str, flags: &[&str]) -> ApiServer {
        let directory = tempfile::tempdir().expect("a directory");
        let setup = ApiServerSetup::new(directory.path(), None).expect("writes the server's files");
        let mut command = setup.command(binary).expect("the binary has a path");
        command
            .arg(format!("--etcd-servers={etcd_servers}"))
            .arg("--authorization-mode=RBAC")
            .arg("--disable-admission-plugins=ServiceAccount")
            .args(flags);

        let mut process = Process::spawn(&mut command, &setup.log_path());
        process.wait_for("kube-apiserver listens", || TcpStream::connect(setup.address()));
        let mut server = ApiServer {
            process,
            _store: None,
            setup,
            directory,
        };
        for path in ApiServerSetup::READINESS_PATHS {
            let mut get = server.command("kubectl");
            get.args(["get", "--request-timeout=30s", "--raw", path]);
            server.process.wait_for(path, || try_run(&mut get, ""));
        }
        server
    }

    /// The kubeconfig of a cluster administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.setup.kubeconfig()
    }

    /// A tool such as kubectl or helm that talks to this server, and ignores the user's configuration.
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new(tool(name));
        command
            .env_clear()
            .env("HOME", self.directory.path())
            .env("KUBECONFIG", self.kubeconfig());
        command
    }

    /// Runs kubectl, which must succeed, and returns its stdout.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        run(self.command("kubectl").args(arguments))
    }

    /// Applies manifests on the server side.
    pub fn apply(&self, manifests: &str) -> Result<String, String> {
        try_run(
            self.command("kubectl").args(["apply", "--server-side", "--filename=-"]),
            manifests,
        )
    }

    /// Applies CRDs, and waits until they are established.
    pub fn install_crds(&self, manifests: &str) {
        self.apply(manifests).expect("the CRDs are accepted");
        // `kubectl wait` fails while a CRD has no conditions yet.
        let arguments = ["wait", "--for=condition=Established", "crds", "--all"];
        wait_for("the CRDs are established", || {
            try_run(self.command("kubectl").args(arguments), "")
        });
    }

    pub fn log(&self) -> String {
        self.process.log()
    }
}
