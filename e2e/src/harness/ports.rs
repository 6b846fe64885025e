//! Free ports for the servers that a suite starts.

use std::net::{IpAddr, Ipv4Addr};
use tokio::net::TcpSocket;

/// A port that nothing else on this machine is given while this value exists.
///
/// The socket is bound, but does not listen: a server that sets SO_REUSEADDR, as etcd and ours do, can still listen on the
/// port, and does so again after a restart. Until then connections are refused.
#[derive(Debug)]
pub struct ReservedPort {
    pub number: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    pub fn new(address: IpAddr) -> anyhow::Result<ReservedPort> {
        let socket = match address {
            IpAddr::V4(_) => TcpSocket::new_v4()?,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind((address, 0).into())?;
        Ok(ReservedPort {
            number: socket.local_addr()?.port(),
            _socket: socket,
        })
    }

    /// On 127.0.0.1.
    pub fn local() -> anyhow::Result<ReservedPort> {
        ReservedPort::new(Ipv4Addr::LOCALHOST.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn server_can_listen_repeatedly_on_reserved_port() {
        let port = ReservedPort::local().expect("a port");
        let address = (Ipv4Addr::LOCALHOST, port.number);
        for _ in 0..2 {
            // Another test may be starting a program, which shares the previous server's socket until it is executed.
            let refused = async {
                while TcpStream::connect(address).is_ok() {
                    tokio::task::yield_now().await;
                }
            };
            let timeout = std::time::Duration::from_secs(60);
            tokio::time::timeout(timeout, refused).await.expect("nobody listens");
            let _server = TcpListener::bind(address).expect("listens");
            TcpStream::connect(address).expect("connects");
        }
    }
}
