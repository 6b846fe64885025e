//! Port forwarding to a pod through the API server.
//!
//! Invariant: it listens on loopback only, and ends when [`Forward`] is dropped.

use crate::environment::{DedicatedRuntime, Environment, SystemEnvironment};
use crate::etcd_client::api::{Dialer, Dialing, Opening, Stream, TcpDialer};
use crate::etcd_client::token::Authenticator;
use crate::etcd_client::{self, Access};
use anyhow::{Context, anyhow};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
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
    let mut remote = forwarder.take_stream(port).context("the API server opened no stream")?;
    let copied = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
    drop(remote);
    forwarder.abort();
    copied?;
    Ok(())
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
    /// Forwards a local port to the pod with this IP address.
    async fn forward(&self, ip: &str, port: u16) -> anyhow::Result<SocketAddr> {
        let ip = ip.trim_matches(['[', ']']);
        let by_address = ListParams::default().fields(&format!("status.podIP={ip}"));
        let pods = self.pods.list(&by_address).await.context("listing pods")?;
        let pod = pods
            .items
            .first()
            .with_context(|| format!("no pod has the address {ip}"))?;
        let forward = open(self.pods.clone(), pod.name_any(), port).await?;
        let address = forward.address;
        self.forwards
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(forward);
        Ok(address)
    }

    async fn forward_url(&self, endpoint: &str) -> anyhow::Result<String> {
        let url: http::Uri = endpoint.parse()?;
        let (Some(scheme), Some(host), Some(port)) = (url.scheme_str(), url.host(), url.port_u16()) else {
            return Err(anyhow!("{endpoint} has no scheme, host or port"));
        };
        Ok(format!("{scheme}://{}", self.forward(host, port).await?))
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
            let url = self
                .forward_url(endpoint)
                .await
                .map_err(|error| etcd_client::Error::unreachable(endpoint, format!("{error:#}")))?;
            TcpDialer.dial(&url, name, access, login).await
        })
    }

    fn open<'a>(&'a self, address: &'a str, port: i32) -> Opening<'a> {
        Box::pin(async move {
            let port = u16::try_from(port).map_err(std::io::Error::other)?;
            let forwarded = self.forward(address, port).await.map_err(std::io::Error::other)?;
            Ok(Box::new(TcpStream::connect(forwarded).await?) as Box<dyn Stream>)
        })
    }
}
