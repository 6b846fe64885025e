//! A load balancer that sends each gRPC call and each HTTP/1 request to the next member, also within one connection.
//!
//! Invariant: HTTP/1 responses are copied as bytes, because some clients depend on the boundaries of their chunks.

use anyhow::Context;
use hyper::body::Incoming;
use hyper::client::conn::http2::handshake;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Its connections end when it is dropped.
pub struct Proxy {
    pub endpoint: String,
    _tasks: JoinSet<()>,
}

struct Members {
    addresses: Vec<SocketAddr>,
    calls: AtomicUsize,
}

impl Members {
    fn next_index(&self) -> usize {
        self.calls.fetch_add(1, Ordering::Relaxed) % self.addresses.len()
    }

    async fn connect(&self, index: usize) -> std::io::Result<TcpStream> {
        let member = TcpStream::connect(self.addresses[index]).await?;
        member.set_nodelay(true)?;
        Ok(member)
    }
}

impl Proxy {
    pub async fn open(addresses: Vec<SocketAddr>) -> anyhow::Result<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let calls = AtomicUsize::new(0);
        let members = Arc::new(Members { addresses, calls });

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(serve(client, members.clone()));
            }
        });
        Ok(Proxy {
            endpoint,
            _tasks: tasks,
        })
    }
}

async fn serve(client: TcpStream, members: Arc<Members>) -> anyhow::Result<()> {
    client.set_nodelay(true)?;
    let mut client = BufReader::new(client);
    if client.fill_buf().await?.starts_with(b"PRI") {
        serve_http2(client, members).await
    } else {
        serve_http1(client, &members).await
    }
}

async fn serve_http2(client: BufReader<TcpStream>, members: Arc<Members>) -> anyhow::Result<()> {
    let (mut senders, mut connections) = (Vec::new(), JoinSet::new());
    for index in 0..members.addresses.len() {
        let member = TokioIo::new(members.connect(index).await?);
        let (sender, connection) = handshake::<_, _, Incoming>(TokioExecutor::new(), member).await?;
        senders.push(sender);
        connections.spawn(connection);
    }

    let forward = service_fn(move |request| senders[members.next_index()].clone().send_request(request));
    let server = Builder::new(TokioExecutor::new());
    Ok(server.serve_connection(TokioIo::new(client), forward).await?)
}

async fn serve_http1(client: BufReader<TcpStream>, members: &Members) -> anyhow::Result<()> {
    let (requests, mut to_client) = tokio::io::split(client);
    let mut requests = BufReader::new(requests);
    while let Some(request) = read_request(&mut requests).await? {
        let mut member = members.connect(members.next_index()).await?;
        member.write_all(&request).await?;

        // The clients do not pipeline, so the start of the next request shows that the response is complete.
        tokio::select! {
            _ = tokio::io::copy(&mut member, &mut to_client) => break,
            _ = requests.fill_buf() => {}
        }
    }
    Ok(())
}

/// Reads a request whose body, if it has one, has a Content-Length. Returns `None` at the end of the connection.
async fn read_request(client: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<Option<Vec<u8>>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if client.read_line(&mut head).await? == 0 {
            return Ok(None);
        }
    }

    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    let length = match fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length")) {
        Some((_, value)) => value.trim().parse().context("invalid Content-Length")?,
        None => 0,
    };

    let mut request = head.into_bytes();
    client.take(length).read_to_end(&mut request).await?;
    Ok(Some(request))
}
