//! Cluster members without an operator: etcd or ours, with plain TCP or TLS.

use crate::harness::access::Access;
use crate::harness::gateway::fetch;
use crate::harness::memory_group::MemoryGroup;
use crate::harness::process::{BackgroundProcess, command_on, cpu_seconds};
use crate::harness::wait::poll;
use anyhow::Context;
use nix::sys::signal::Signal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use test_support::{MemberFlags, ReservedPort, Urls};

#[derive(Debug)]
pub struct Member {
    program: PathBuf,
    pub name: String,
    pub data: PathBuf,
    pub client_url: String,
    /// The advertised URL. A relay may be behind it.
    pub peer_url: String,
    listen_peer_url: String,
    /// A command that runs the program, and its arguments.
    pub wrapper: Vec<String>,
    /// Without TLS.
    metrics_address: String,
    process: Option<BackgroundProcess>,
    ports: [ReservedPort; 3],
}

impl Member {
    /// Where it listens for peers.
    pub fn peer_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports[1].number()).into()
    }

    /// Where it listens for clients.
    pub fn client_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports[0].number()).into()
    }

    pub async fn metrics(&self) -> anyhow::Result<String> {
        fetch(&self.metrics_address, "GET", "/metrics", "").await
    }

    /// The sum of all series that start with `prefix`, if there are any.
    pub async fn metric(&self, prefix: &str) -> anyhow::Result<Option<f64>> {
        let metrics = self.metrics().await?;
        let series = metrics.lines().filter(|line| line.starts_with(prefix));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        Ok(values.reduce(|a, b| a + b))
    }

    /// Sends a request to its client port, without TLS. Returns the body of a successful response.
    pub async fn http(&self, method: &str, path: &str, form: &str) -> anyhow::Result<String> {
        fetch(self.client_address(), method, path, form).await
    }

    /// The log of all its starts. It is empty while the member is stopped.
    pub fn log(&self) -> String {
        self.process.as_ref().map(BackgroundProcess::log).unwrap_or_default()
    }
}

/// The members of one new cluster.
#[derive(Debug)]
pub struct Servers {
    pub members: Vec<Member>,
    /// One for each member, or none. They are dropped after the members, which must have left them.
    pub memory_groups: Vec<MemoryGroup>,
    /// Name and password, once authentication is enabled.
    pub user: Option<(&'static str, &'static str)>,
    flags: Vec<String>,
    pub tls: Option<Tls>,
    /// The processors that the members may use, as `taskset -c` takes them. `None` for all.
    pub cores: Option<String>,
    /// Whether our members alternate between both thread layouts. Otherwise the number of cores decides.
    pub mixes_thread_layouts: bool,
    /// If it is odd, the first member has the shared layout.
    pub first_thread_layout: usize,
    pub directory: PathBuf,
    /// The last field, so that the members are killed before their data is deleted.
    temporary: Option<tempfile::TempDir>,
}

/// A CA, and one certificate for all members and clients.
#[derive(Debug, Clone)]
pub struct Tls {
    ca: PathBuf,
    ca_key: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl Tls {
    /// The name in generated certificates: the default of rcgen.
    pub const COMMON_NAME: &str = "rcgen self signed cert";

    /// Generates the files in `directory`, for members on 127.0.0.1.
    pub fn generate(directory: &Path) -> anyhow::Result<Tls> {
        Tls::generate_for(directory, &["127.0.0.1".to_owned(), "localhost".to_owned()])
    }

    /// Generates the files for members with these names or addresses.
    pub fn generate_for(directory: &Path, names: &[String]) -> anyhow::Result<Tls> {
        use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
        // The curve of the operator's certificates.
        let generate_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
        let ca_key = generate_key()?;
        let mut ca = CertificateParams::new(Vec::new())?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(rcgen::DnType::CommonName, "e2e");
        let (ca_cert, ca_key_pem) = (ca.self_signed(&ca_key)?, ca_key.serialize_pem());
        let key = generate_key()?;
        let mut leaf = CertificateParams::new(names)?;
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let cert = leaf.signed_by(&key, &Issuer::new(ca, ca_key))?;
        std::fs::create_dir_all(directory)?;
        let write = |name: &str, pem: String| -> anyhow::Result<PathBuf> {
            let path = directory.join(name);
            std::fs::write(&path, pem).with_context(|| format!("writing {}", path.display()))?;
            Ok(path)
        };
        Ok(Tls {
            ca: write("ca.pem", ca_cert.pem())?,
            ca_key: write("ca-key.pem", ca_key_pem)?,
            cert: write("cert.pem", cert.pem())?,
            key: write("key.pem", key.serialize_pem())?,
        })
    }

    /// Uses existing files: a CA and its key, and a certificate and its key.
    pub fn from_files([ca, ca_key, cert, key]: [PathBuf; 4]) -> Tls {
        Tls { ca, ca_key, cert, key }
    }

    /// A Secret document of a manifest with the CA and the certificate.
    pub fn secret(&self, name: &str) -> anyhow::Result<String> {
        secret(
            name,
            &[("ca.crt", &self.ca), ("tls.crt", &self.cert), ("tls.key", &self.key)],
        )
    }

    /// The same with the certificate and the key of the CA.
    pub fn ca_secret(&self, name: &str) -> anyhow::Result<String> {
        secret(name, &[("tls.crt", &self.ca), ("tls.key", &self.ca_key)])
    }

    /// Access to servers with this certificate.
    pub fn access(&self, endpoints: Vec<String>) -> Access {
        Access::with_tls_files(endpoints, &self.ca, &self.cert, &self.key)
    }

    /// Paths of the CA's certificate, of the certificate and of its key.
    pub fn client_files(&self) -> [&Path; 3] {
        [&self.ca, &self.cert, &self.key]
    }

    pub fn server_flags(&self) -> [String; 8] {
        let (ca, cert, key) = (self.ca.display(), self.cert.display(), self.key.display());
        [
            format!("--cert-file={cert}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={ca}"),
            "--client-cert-auth".to_owned(),
            format!("--peer-cert-file={cert}"),
            format!("--peer-key-file={key}"),
            format!("--peer-trusted-ca-file={ca}"),
            "--peer-client-cert-auth".to_owned(),
        ]
    }
}

fn secret(name: &str, entries: &[(&str, &PathBuf)]) -> anyhow::Result<String> {
    let mut document = format!("---\napiVersion: v1\nkind: Secret\nmetadata:\n  name: {name}\nstringData:\n");
    for (entry, path) in entries {
        let pem = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        document.push_str(&format!("  {entry}: {pem:?}\n"));
    }
    Ok(document)
}

impl Servers {
    /// One member per program, with its data below `directory`. Starts nothing yet.
    pub fn new(directory: &Path, programs: &[PathBuf], flags: &[&str]) -> anyhow::Result<Servers> {
        Servers::with_tls(directory, programs, flags, None)
    }

    /// Like [`Servers::new`], with TLS for clients and peers if certificates are given.
    pub fn with_tls(
        directory: &Path,
        programs: &[PathBuf],
        flags: &[&str],
        tls: Option<Tls>,
    ) -> anyhow::Result<Servers> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        std::fs::create_dir_all(directory)?;
        let mut members = Vec::new();
        for (n, program) in programs.iter().enumerate() {
            let ports = [ReservedPort::new(), ReservedPort::new(), ReservedPort::new()];
            let peer_url = format!("{scheme}://127.0.0.1:{}", ports[1].number());
            members.push(Member {
                program: program.clone(),
                name: format!("m{n}"),
                data: directory.join(format!("m{n}.data")),
                client_url: format!("{scheme}://127.0.0.1:{}", ports[0].number()),
                listen_peer_url: peer_url.clone(),
                peer_url,
                wrapper: Vec::new(),
                metrics_address: format!("127.0.0.1:{}", ports[2].number()),
                process: None,
                ports,
            });
        }
        Ok(Servers {
            members,
            memory_groups: Vec::new(),
            user: None,
            flags: flags
                .iter()
                .map(|flag| (*flag).to_owned())
                .chain(tls.iter().flat_map(Tls::server_flags))
                .collect(),
            tls,
            cores: None,
            mixes_thread_layouts: true,
            first_thread_layout: 0,
            directory: directory.to_owned(),
            temporary: None,
        })
    }

    /// Members of one program, in a directory that is deleted with them.
    pub fn temporary(program: &Path, count: usize, flags: &[&str], has_tls: bool) -> anyhow::Result<Servers> {
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let tls = has_tls.then(|| Tls::generate(directory.path())).transpose()?;
        let mut servers = Servers::with_tls(directory.path(), &vec![program.to_owned(); count], flags, tls)?;
        servers.temporary = Some(directory);
        Ok(servers)
    }

    pub fn access(&self) -> Access {
        let endpoints = self.members.iter().map(|member| member.client_url.clone()).collect();
        let access = match &self.tls {
            None => Access::plain(endpoints),
            Some(tls) => tls.access(endpoints),
        };
        match self.user {
            None => access,
            Some((name, password)) => access.with_user(name, password),
        }
    }

    /// TLS flags of etcdctl and benchmark.
    pub fn client_flags(&self) -> Vec<String> {
        let Some(Tls { ca, cert, key, .. }) = &self.tls else {
            return Vec::new();
        };
        vec![
            format!("--cacert={}", ca.display()),
            format!("--cert={}", cert.display()),
            format!("--key={}", key.display()),
        ]
    }

    /// The value of --initial-cluster.
    pub fn initial_cluster(&self) -> String {
        let members = self.members.iter();
        let members: Vec<String> = members
            .map(|member| format!("{}={}", member.name, member.peer_url))
            .collect();
        members.join(",")
    }

    pub fn first_peer_url(&self) -> &str {
        self.members
            .first()
            .map(|member| member.peer_url.as_str())
            .unwrap_or_default()
    }

    pub fn start(&mut self, n: usize) -> anyhow::Result<()> {
        self.start_as(n, "new")
    }

    /// Starts a stopped member without its data. It must have been added to the cluster.
    pub fn start_empty(&mut self, n: usize) -> anyhow::Result<()> {
        std::fs::remove_dir_all(&self.members[n].data)?;
        self.start_as(n, "existing")
    }

    fn start_as(&mut self, n: usize, cluster_state: &str) -> anyhow::Result<()> {
        let initial = self.initial_cluster();
        let member = &mut self.members[n];
        let member_flags = MemberFlags {
            name: &member.name,
            data_dir: &member.data,
            client: Urls::same(&member.client_url),
            peer: Urls {
                listen: &member.listen_peer_url,
                advertise: &member.peer_url,
            },
            initial_cluster: &initial,
        };

        let wrapper = member.wrapper.iter().map(Path::new);
        let words: Vec<&Path> = wrapper.chain([member.program.as_path()]).collect();
        let mut command = command_on(self.cores.as_deref(), words[0]);
        command
            .args(&words[1..])
            .args(member_flags.to_vec())
            .arg(format!("--listen-metrics-urls=http://{}", member.metrics_address))
            .arg(format!("--initial-cluster-state={cluster_state}"))
            .arg("--log-level=warn")
            .args(&self.flags);
        if self.mixes_thread_layouts {
            // Unlike an unknown flag, etcd ignores it.
            command.env(
                "ETCD_THREAD_LAYOUT",
                ["dedicated", "shared"][(self.first_thread_layout + n) % 2],
            );
        }

        let log = self.directory.join(format!("{}.log", member.name));
        member.process = Some(BackgroundProcess::start(command, &log)?);
        Ok(())
    }

    /// Starts all members and waits until they have a leader.
    pub async fn start_all(&mut self) -> anyhow::Result<()> {
        for n in 0..self.members.len() {
            self.start(n)?;
        }
        self.leader(Duration::from_secs(30)).await.map(drop)
    }

    /// The index of the leader, once all members agree on it.
    pub async fn leader(&self, timeout: Duration) -> anyhow::Result<usize> {
        let leader = self.access().wait_for_leader(self.members.len(), timeout).await;
        let endpoint = leader.with_context(|| self.log_tail())?.endpoint;
        let index = self.members.iter().position(|member| member.client_url == endpoint);
        index.context("the leader is not a member")
    }

    /// Stops a member gracefully and starts it again. Returns the time from that start until it serves a linearizable read.
    pub async fn restart(&mut self, n: usize, timeout: Duration) -> anyhow::Result<Duration> {
        self.stop(n, Signal::SIGTERM).await?;
        let (access, started) = (self.access(), std::time::Instant::now());
        self.start(n)?;
        let endpoint = &access.endpoints[n];
        let read = async || Ok(access.client_at(endpoint).await?.get("any", None).await?);
        poll(Duration::from_millis(20), timeout, read).await?;
        Ok(started.elapsed())
    }

    pub async fn stop(&mut self, n: usize, signal: Signal) -> anyhow::Result<()> {
        match self.members[n].process.take() {
            Some(mut process) => process.stop(signal, Duration::from_secs(20)).await,
            None => Ok(()),
        }
    }

    /// Stops all members gracefully.
    pub async fn stop_all(&mut self) -> anyhow::Result<()> {
        for n in 0..self.members.len() {
            self.stop(n, Signal::SIGTERM).await?;
        }
        Ok(())
    }

    /// Waits until a member exits by itself.
    pub async fn wait_for_exit(&mut self, n: usize, timeout: Duration) -> anyhow::Result<()> {
        let member = &mut self.members[n];
        if let Some(process) = &mut member.process {
            process.wait(timeout).await.with_context(|| member.name.clone())?;
            member.process = None;
        }
        Ok(())
    }

    /// Of the running members.
    pub fn pids(&self) -> Vec<i32> {
        self.members
            .iter()
            .filter_map(|member| member.process.as_ref()?.pid())
            .collect()
    }

    /// What the running members have used since they started.
    pub fn cpu_seconds(&self) -> f64 {
        self.pids().into_iter().filter_map(cpu_seconds).sum()
    }

    pub fn pid(&self, n: usize) -> Option<i32> {
        self.members.get(n)?.process.as_ref()?.pid()
    }

    /// The sum of a metric over all members, each of which must have it.
    pub async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for member in &self.members {
            sum += member
                .metric(name)
                .await?
                .with_context(|| format!("no metric {name}"))?;
        }
        Ok(sum)
    }

    /// Starts each member in a control group of its own from now on.
    pub fn add_memory_groups(&mut self) -> anyhow::Result<()> {
        for member in &mut self.members {
            let group = MemoryGroup::create()?;
            member.wrapper = group.wrapper();
            self.memory_groups.push(group);
        }
        Ok(())
    }

    pub fn limit_memory(&self, mib: u64) -> anyhow::Result<()> {
        self.memory_groups.iter().try_for_each(|group| group.set_limit(mib))
    }

    pub fn oom_kills(&self) -> anyhow::Result<u64> {
        self.memory_groups.iter().map(MemoryGroup::oom_kills).sum()
    }

    /// Adds flags for the next start. They override earlier ones.
    pub fn add_flags(&mut self, flags: impl IntoIterator<Item = String>) {
        self.flags.extend(flags);
    }

    /// The program that the member is started with next.
    pub fn set_program(&mut self, n: usize, program: &Path) {
        self.members[n].program = program.to_owned();
    }

    /// The last log lines of each member.
    pub fn log_tail(&self) -> String {
        let tail = |member: &Member| {
            let process = member.process.as_ref();
            let lines = process.map(|process| process.log_tail(3)).unwrap_or_default();
            format!("log of {}:\n{lines}", member.name)
        };
        self.members.iter().map(tail).collect::<Vec<_>>().join("\n")
    }
}
