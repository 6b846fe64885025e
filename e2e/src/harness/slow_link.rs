//! A relay that makes any client look slow or stopped to a member.

use anyhow::Context;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// More than the handshakes need.
const PIECE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy)]
pub enum Speed {
    /// About 6 MB a second.
    Slow,
    /// About 1 MB a second.
    Crawling,
    /// The client takes only the start of its response.
    Stopped,
}

/// Its connections end when it is dropped.
pub struct SlowLink {
    pub endpoint: String,
    _tasks: JoinSet<()>,
}

impl SlowLink {
    pub async fn open(member: &str, speed: Speed) -> anyhow::Result<SlowLink> {
        let (scheme, address) = member.split_once("://").context("not a URL")?;
        let (listener, address) = (TcpListener::bind("127.0.0.1:0").await?, address.to_owned());
        let endpoint = format!("{scheme}://{}", listener.local_addr()?);

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, address.clone(), speed));
            }
        });
        Ok(SlowLink {
            endpoint,
            _tasks: tasks,
        })
    }
}

async fn relay(mut client: TcpStream, member: String, speed: Speed) -> std::io::Result<()> {
    let mut member = TcpStream::connect(member).await?;
    let ((mut requests, mut to_client), (mut responses, mut to_member)) = (client.split(), member.split());
    let respond = async {
        while tokio::io::copy(&mut (&mut responses).take(PIECE_BYTES), &mut to_client).await? > 0 {
            match speed {
                Speed::Slow => tokio::time::sleep(Duration::from_millis(10)).await,
                Speed::Crawling => tokio::time::sleep(Duration::from_millis(60)).await,
                Speed::Stopped => std::future::pending().await,
            }
        }
        to_client.shutdown().await
    };
    tokio::try_join!(tokio::io::copy(&mut requests, &mut to_member), respond).map(drop)
}
