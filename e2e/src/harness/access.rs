//! Endpoints and credentials of a cluster, and queries to its members.

use crate::harness::wait::retry;
use anyhow::{Context, bail};
use etcd_client::{
    Certificate, Client, ConnectOptions, GetOptions, Identity, KvClient, SortOrder, SortTarget, TlsOptions,
    WatchOptions,
};
use futures_util::future::{join_all, try_join_all};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::harness::history::Event;

#[derive(Debug, Clone)]
pub struct Access {
    pub endpoints: Vec<String>,
    tls: Option<TlsOptions>,
    user: Option<(String, String)>,
}

#[derive(Debug, Clone)]
pub struct MemberStatus {
    pub endpoint: String,
    pub id: u64,
    pub name: String,
    /// Id of the leader, as the member knows it; 0: none.
    pub leader: u64,
}

impl Access {
    /// Without TLS.
    pub fn plain(endpoints: Vec<String>) -> Access {
        Access {
            endpoints,
            tls: None,
            user: None,
        }
    }

    /// Unreadable files make connections fail later.
    pub fn with_tls_files(endpoints: Vec<String>, ca: &Path, cert: &Path, key: &Path) -> Access {
        let read = |path: &Path| std::fs::read(path).unwrap_or_default();
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(read(ca)))
            .identity(Identity::from_pem(read(cert), read(key)));
        Access {
            tls: Some(tls),
            ..Access::plain(endpoints)
        }
    }

    /// `server_name`: what server certificates must be valid for, whatever their address is.
    pub fn with_tls(endpoints: Vec<String>, ca: &str, certificate: &str, key: &str, server_name: &str) -> Access {
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(ca))
            .identity(Identity::from_pem(certificate, key))
            .domain_name(server_name);
        Access {
            tls: Some(tls),
            ..Access::plain(endpoints)
        }
    }

    /// The latest revision, from a linearizable read.
    pub async fn revision(&self) -> anyhow::Result<i64> {
        let response = self.client().await?.get("none", None).await?;
        Ok(response.header().context("no header")?.revision())
    }

    /// The key, value and revision of all keys with a prefix, at a revision or the latest (0). Fails if there are none.
    pub async fn contents(&self, prefix: &str, revision: i64) -> anyhow::Result<Vec<(Vec<u8>, Vec<u8>, i64)>> {
        let options = etcd_client::GetOptions::new().with_prefix().with_revision(revision);
        let response = self.client().await?.get(prefix, Some(options)).await?;
        anyhow::ensure!(response.count() > 0, "no key starts with {prefix}");
        let keys = response.kvs().iter();
        Ok(keys
            .map(|kv| (kv.key().to_vec(), kv.value().to_vec(), kv.mod_revision()))
            .collect())
    }

    /// Reads a client.env, which has lines `export ETCDCTL_NAME=value`.
    pub fn from_client_env(path: &Path) -> anyhow::Result<Access> {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let values: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("export ")?.split_once('='))
            .map(|(name, value)| (name, value.trim_matches(['\'', '"'])))
            .collect();
        let endpoints = values
            .get("ETCDCTL_ENDPOINTS")
            .context("client.env has no ETCDCTL_ENDPOINTS")?;
        let read = |name: &str| -> anyhow::Result<Option<Vec<u8>>> {
            values
                .get(name)
                .map(|file| std::fs::read(file).with_context(|| format!("cannot read {file} ({name})")))
                .transpose()
        };
        let mut tls = None;
        if let Some(ca) = read("ETCDCTL_CACERT")? {
            let mut options = TlsOptions::new().ca_certificate(Certificate::from_pem(ca));
            if let (Some(cert), Some(key)) = (read("ETCDCTL_CERT")?, read("ETCDCTL_KEY")?) {
                options = options.identity(Identity::from_pem(cert, key));
            }
            tls = Some(options);
        }
        let endpoints = endpoints.split(',').map(str::to_owned).collect();
        Ok(Access {
            tls,
            ..Access::plain(endpoints)
        })
    }

    pub fn with_user(mut self, name: &str, password: &str) -> Access {
        self.user = Some((name.to_owned(), password.to_owned()));
        self
    }

    /// A client that connects on first use.
    pub async fn client_for(&self, endpoints: &[String], timeout: Duration) -> anyhow::Result<Client> {
        let mut options = ConnectOptions::new()
            .with_timeout(timeout)
            .with_connect_timeout(Duration::from_secs(1));
        if let Some(tls) = &self.tls {
            options = options.with_tls(tls.clone());
        }
        if let Some((name, password)) = &self.user {
            options = options.with_user(name, password);
        }
        Ok(Client::connect(endpoints, Some(options)).await?)
    }

    /// A client of one member, which connects on first use.
    pub async fn client_at(&self, endpoint: &str) -> anyhow::Result<Client> {
        self.client_for(&[endpoint.to_owned()], Duration::from_secs(10)).await
    }

    /// A client of each member.
    pub async fn clients(&self, timeout: Duration) -> anyhow::Result<Vec<Client>> {
        let endpoints = self.endpoints.chunks(1);
        try_join_all(endpoints.map(|endpoint| self.client_for(endpoint, timeout))).await
    }

    /// Writes a key on a new connection, and returns its revision.
    pub async fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> anyhow::Result<i64> {
        let response = self.client().await?.put(key, value, None).await?;
        Ok(response.header().context("no header")?.revision())
    }

    /// A client of the first endpoint that responds.
    pub async fn client(&self) -> anyhow::Result<Client> {
        let mut last_error = anyhow::anyhow!("no endpoints");
        for endpoint in &self.endpoints {
            let mut client = self.client_at(endpoint).await?;
            match tokio::time::timeout(Duration::from_secs(2), client.status()).await {
                Ok(Ok(_)) => return Ok(client),
                Ok(Err(error)) => last_error = error.into(),
                Err(_) => last_error = anyhow::anyhow!("{endpoint} does not respond"),
            }
        }
        Err(last_error)
    }

    /// The members that respond within two seconds.
    pub async fn statuses(&self) -> Vec<MemberStatus> {
        let statuses = join_all(self.endpoints.iter().map(|endpoint| self.status_of(endpoint))).await;
        statuses.into_iter().flatten().collect()
    }

    async fn status_of(&self, endpoint: &str) -> anyhow::Result<MemberStatus> {
        let timeout = Duration::from_secs(2);
        let mut client = self.client_for(&[endpoint.to_owned()], timeout).await?;
        let status = tokio::time::timeout(timeout, client.status()).await??;
        let header = status.header().context("no header")?;
        // The client lists members with a linearizable read, which hangs without a leader.
        let mut name = String::new();
        if status.leader() != 0 {
            let members = tokio::time::timeout(timeout, client.member_list()).await??;
            let mut members = members.members().iter();
            let member = members.find(|member| member.id() == header.member_id());
            name = member.map(|member| member.name().to_owned()).unwrap_or_default();
        }
        Ok(MemberStatus {
            endpoint: endpoint.to_owned(),
            id: header.member_id(),
            name,
            leader: status.leader(),
        })
    }

    /// Waits until `n` members respond and agree on a leader. Returns the leader.
    pub async fn wait_for_leader(&self, n: usize, timeout: Duration) -> anyhow::Result<MemberStatus> {
        let agreed = async || {
            let statuses = self.statuses().await;
            let is_agreed = |id| statuses.len() == n && statuses.iter().all(|status| status.leader == id);
            let leader = statuses.iter().find(|status| is_agreed(status.id)).cloned();
            leader.with_context(|| format!("{n} members do not agree on a leader: {statuses:?}"))
        };
        retry(timeout, agreed).await
    }

    /// Checks that all members have the same HashKV at the latest revision.
    pub async fn check_equal_hashes(&self) -> anyhow::Result<String> {
        let revision = self.revision().await?;
        let mut hashes = Vec::new();
        for endpoint in &self.endpoints {
            let client = self.client_at(endpoint).await?;
            // A member that lags may not have reached the revision yet.
            let hash = async || Ok(client.clone().hash_kv(revision).await?);
            let hash = retry(Duration::from_secs(20), hash).await.context(endpoint.clone())?;
            hashes.push((endpoint.clone(), hash.hash(), hash.compact_version()));
        }
        let (_, hash, compacted) = hashes.first().context("no endpoints")?.clone();
        if hashes.iter().any(|other| (other.1, other.2) != (hash, compacted)) {
            bail!("HashKV at revision {revision} differs: {hashes:?}");
        }
        Ok(format!(
            "{hash} at revision {revision}, compacted {compacted}, {} members",
            hashes.len()
        ))
    }

    /// Every put to keys with a prefix, and the revision up to which the history is compacted.
    pub async fn history(&self, prefix: &str) -> anyhow::Result<(Vec<Event>, i64)> {
        let mut client = self.client().await?;
        let latest = GetOptions::new()
            .with_prefix()
            .with_keys_only()
            .with_sort(SortTarget::Mod, SortOrder::Descend)
            .with_limit(1);
        let latest = client.get(prefix, Some(latest)).await?;
        let Some(last) = latest.kvs().first().map(|kv| kv.mod_revision()) else {
            return Ok((Vec::new(), 0));
        };
        let (mut events, mut compacted) = (Vec::new(), 0);
        let mut client = self.client_for(&self.endpoints, Duration::from_secs(60)).await?;
        let mut stream = client
            .watch(prefix, Some(WatchOptions::new().with_prefix().with_start_revision(1)))
            .await?;
        loop {
            let next = tokio::time::timeout(Duration::from_secs(30), stream.message()).await;
            let next = next.context("no watch event within 30 s")??;
            let response = next.context("the watch ended")?;
            if response.canceled() {
                if response.compact_revision() == 0 || compacted != 0 {
                    bail!("the watch was cancelled: {}", response.cancel_reason());
                }
                // Only the latest state of compacted revisions is left. Continue after it.
                compacted = response.compact_revision() - 1;
                let options = WatchOptions::new().with_prefix().with_start_revision(compacted + 1);
                stream = client.watch(prefix, Some(options)).await?;
                if compacted >= last {
                    return Ok((events, compacted));
                }
                continue;
            }
            for kv in response.events().iter().filter_map(|event| event.kv()) {
                events.push(Event {
                    revision: kv.mod_revision(),
                    key: kv.key_str()?.to_owned(),
                    value: kv.value_str()?.to_owned(),
                });
            }
            if events.last().is_some_and(|event| event.revision >= last) {
                return Ok((events, compacted));
            }
        }
    }
}

/// Reads a snapshot without storing it. Its last message must be the checksum of the others.
pub async fn verify_snapshot(client: &mut Client) -> anyhow::Result<()> {
    let mut stream = client.snapshot().await?;
    let mut last = stream.message().await?.context("the snapshot is empty")?;
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    while let Some(message) = stream.message().await? {
        hash.update(last.blob());
        last = message;
    }
    anyhow::ensure!(hash.finish().as_ref() == last.blob(), "wrong checksum of the snapshot");
    Ok(())
}

/// A KV client that accepts responses of any size.
pub fn kv(client: &Client) -> KvClient {
    client.kv_client().max_decoding_message_size(usize::MAX)
}
