//! The files and the command line of a kube-apiserver on loopback, with a token for a cluster administrator.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde_json::json;

use crate::ReservedPort;

const FLAGS: [&str; 8] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--endpoint-reconciler-type=none",
    "--token-auth-file=tokens.csv",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--service-account-issuer=https://kubernetes.default.svc",
    "--service-account-key-file=accounts.key",
    "--service-account-signing-key-file=accounts.key",
];

pub struct ApiServerSetup {
    directory: PathBuf,
    port: ReservedPort,
    tls_flags: Vec<String>,
}

impl ApiServerSetup {
    /// The server is ready once it serves these paths. It creates the namespace in the background.
    pub const READINESS_PATHS: [&str; 2] = ["/readyz", "/api/v1/namespaces/default"];

    /// Writes the server's files to `directory`. All paths must be absolute.
    ///
    /// `tls` has a CA, a certificate and its key. Without it, the server generates a certificate before it listens.
    pub fn new(directory: &Path, tls: Option<[&Path; 3]>) -> io::Result<ApiServerSetup> {
        let (ca, tls_flags) = match tls {
            None => (directory.join("apiserver.crt"), vec!["--cert-dir=.".to_owned()]),
            Some([ca, certificate, key]) => {
                let certificate = format!("--tls-cert-file={}", certificate.display());
                let key = format!("--tls-private-key-file={}", key.display());
                (ca.to_owned(), vec![certificate, key])
            }
        };
        let setup = ApiServerSetup {
            directory: directory.to_owned(),
            port: ReservedPort::new(),
            tls_flags,
        };

        fs::create_dir_all(directory)?;
        let write = |name: &str, text: String| fs::write(directory.join(name), text);
        let token = format!("{:032x}", rand::random::<u128>());
        write("tokens.csv", format!("{token},admin,admin,system:masters\n"))?;
        // The API server cannot derive the public key from this format.
        let key = rcgen::KeyPair::generate().map_err(io::Error::other)?;
        write("accounts.key", key.serialize_pem() + &key.public_key_pem())?;

        let cluster = json!({"server": format!("https://{}", setup.address()), "certificate-authority": ca});
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "default"}}],
        });
        fs::write(setup.kubeconfig(), kubeconfig.to_string())?;
        Ok(setup)
    }

    /// The command that runs the server. The caller adds the storage flags.
    pub fn command(&self, binary: &Path) -> io::Result<Command> {
        let mut command = Command::new(std::path::absolute(binary)?);
        command
            .current_dir(&self.directory)
            .arg(format!("--secure-port={}", self.port.number()))
            .args(FLAGS)
            .args(&self.tls_flags);
        Ok(command)
    }

    pub fn address(&self) -> String {
        self.port.address()
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    /// The file for the server's output.
    pub fn log_path(&self) -> PathBuf {
        self.directory.join("kube-apiserver.log")
    }
}
