//! A real kube-apiserver. It has no nodes and no controllers, so pods do not run and dependents are not garbage collected.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use crate::{Etcd, Process, ReservedPort, run, tool, try_run, wait_for};

pub struct ApiServer {
    // Fields are dropped in this order.
    process: Process,
    _store: Option<(Etcd, TempDir)>,
    _port: ReservedPort,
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
        let write = |name: &str, text: String| std::fs::write(directory.path().join(name), text).expect(name);
        let port = ReservedPort::new();
        let token = format!("{:032x}", rand::random::<u128>());
        write("tokens.csv", format!("{token},admin,admin,system:masters\n"));
        // The API server cannot derive the public key from this format.
        let key = rcgen::KeyPair::generate().expect("a key");
        write("accounts.key", key.serialize_pem() + &key.public_key_pem());
        let cluster = json!({
            "server": format!("https://{}", port.address()),
            "certificate-authority": directory.path().join("apiserver.crt"),
        });
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "default"}}],
        });
        write("kubeconfig", kubeconfig.to_string());

        let mut command = Command::new(binary);
        command
            .current_dir(&directory)
            .arg(format!("--etcd-servers={etcd_servers}"))
            .arg(format!("--secure-port={}", port.number()))
            .args([
                "--bind-address=127.0.0.1",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
                "--cert-dir=.",
                "--token-auth-file=tokens.csv",
                "--authorization-mode=RBAC",
                "--service-cluster-ip-range=10.96.0.0/16",
                "--service-account-issuer=https://kubernetes.default.svc",
                "--service-account-key-file=accounts.key",
                "--service-account-signing-key-file=accounts.key",
                "--disable-admission-plugins=ServiceAccount",
            ])
            .args(flags);
        let mut process = Process::spawn(&mut command, &directory.path().join("kube-apiserver.log"));
        process.wait_for("kube-apiserver listens", || TcpStream::connect(port.address()));
        let mut server = ApiServer {
            process,
            _store: None,
            _port: port,
            directory,
        };
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            let mut get = server.command("kubectl");
            get.args(["get", "--request-timeout=30s", "--raw", path]);
            server.process.wait_for(path, || try_run(&mut get, ""));
        }
        server
    }

    /// The kubeconfig of a cluster administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.path().join("kubeconfig")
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
