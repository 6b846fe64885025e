//! Port forwarding to a pod through the API server.
//!
//! Invariant: it listens on loopback only, and ends when [`Forward`] is dropped.

use super::cluster_dns;
use crate::cli::describe;
use crate::etcd_client::api::{Dialer, Dialing, Opening, Stream, TcpDialer};
use crate::etcd_client::token::Authenticator;
use crate::etcd_client::{self, Access};
use crate::system::environment::{DedicatedRuntime, Environment, SystemEnvironment};
use anyhow::{Context, anyhow};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

#[derive(Debug)]
pub struct Forward {
    /// The local address.
    pub address: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for Forward {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards a local port to `port` of a pod.
pub async fn open(pods: Api<Pod>, pod: String, port: u16) -> anyhow::Result<Forward> {
    let listener = TcpListener::bind(("127.0.0.1", 0))
        .await
        .context("listening on loopback")?;
    let address = listener.local_addr()?;
    let task = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let (pods, pod) = (pods.clone(), pod.clone());
            connections.spawn(async move {
                if let Err(error) = forward(&pods, &pod, port, stream).await {
                    tracing::debug!(pod, port, "port-forward ended: {error:#}");
                }
            });
            while connections.try_join_next().is_some() {}
        }
    });
    Ok(Forward { address, task })
}

async fn forward(pods: &Api<Pod>, pod: &str, port: u16, mut local: TcpStream) -> anyhow::Result<()> {
    let mut forwarder = pods.portforward(pod, &[port]).await?;
    let mut remote = forwarder
        .take_stream(port)
        .context("the API server did not open a stream")?;
    let copied = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
    drop(remote);
    forwarder.abort();
    copied?;
    Ok(())
}

/// A forbidden port-forward would look like a member that is down.
/// The API server authorizes a request before it looks for the pod.
pub async fn check_permission(pods: &Api<Pod>) -> anyhow::Result<()> {
    match pods.portforward("quorate-permission-check", &[1]).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            Err(anyhow!("members are reached through port-forwards: {}", status.message))
        }
        _ => Ok(()),
    }
}

/// This machine, from which members are reached by port-forwards to their pods.
#[derive(Debug)]
pub struct ForwardingEnvironment {
    dialer: Arc<ForwardDialer>,
}

impl ForwardingEnvironment {
    pub fn new(pods: Api<Pod>) -> ForwardingEnvironment {
        let dialer = ForwardDialer {
            pods,
            forwards: Mutex::default(),
        };
        ForwardingEnvironment {
            dialer: Arc::new(dialer),
        }
    }
}

impl Environment for ForwardingEnvironment {
    fn now(&self) -> SystemTime {
        SystemEnvironment.now()
    }

    fn random(&self) -> u64 {
        SystemEnvironment.random()
    }

    fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::clone(&self.dialer) as Arc<dyn Dialer>
    }

    fn dedicated_runtime(&self) -> std::io::Result<DedicatedRuntime> {
        SystemEnvironment.dedicated_runtime()
    }
}

struct ForwardDialer {
    pods: Api<Pod>,
    /// Open as long as their connections may be used.
    forwards: Mutex<Vec<Forward>>,
}

impl std::fmt::Debug for ForwardDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForwardDialer").finish_non_exhaustive()
    }
}

impl ForwardDialer {
    /// Forwards a local port to the pod behind this host. `None` if there is none: the host is then dialed directly.
    async fn forward(&self, host: &str, port: u16) -> anyhow::Result<Option<SocketAddr>> {
        let Some(backend) = cluster_dns::resolve(&self.pods, host, port).await? else {
            return Ok(None);
        };
        let forward = open(backend.pods, backend.pod, backend.port).await?;
        let address = forward.address;
        self.forwards.lock().push(forward);
        Ok(Some(address))
    }

    /// The URL to dial, and the host of `endpoint`.
    async fn forward_url(&self, endpoint: &str) -> anyhow::Result<(String, String)> {
        let url: http::Uri = endpoint.parse()?;
        let (Some(scheme), Some(host), Some(port)) = (url.scheme_str(), url.host(), url.port_u16()) else {
            return Err(anyhow!("{endpoint} has no scheme, host or port"));
        };
        let forwarded = self.forward(host, port).await?;
        let url = forwarded.map_or_else(|| endpoint.to_owned(), |address| format!("{scheme}://{address}"));
        Ok((url, host.trim_matches(['[', ']']).to_owned()))
    }
}

impl Dialer for ForwardDialer {
    fn dial<'a>(
        &'a self,
        endpoint: &'a str,
        name: Option<&'a str>,
        access: Option<&'a Access>,
        login: Option<&'a Authenticator>,
    ) -> Dialing<'a> {
        Box::pin(async move {
            let (url, host) = self
                .forward_url(endpoint)
                .await
                .map_err(|error| etcd_client::Error::unreachable(endpoint, describe::error(error)))?;
            TcpDialer.dial(&url, name.or(Some(&host)), access, login).await
        })
    }

    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a> {
        Box::pin(async move {
            let number = u16::try_from(port).map_err(std::io::Error::other)?;
            match self.forward(address, number).await.map_err(std::io::Error::other)? {
                Some(forwarded) => Ok(Box::new(TcpStream::connect(forwarded).await?) as Box<dyn Stream>),
                None => TcpDialer.open(address, port).await,
            }
        })
    }
}
