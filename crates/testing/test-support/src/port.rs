//! Ports for servers whose addresses must be known before they start.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A port that the kernel assigns to nothing else while this value exists.
///
/// The socket is bound, but does not listen. A server that sets SO_REUSEADDR, as ours and all Go servers do, can still listen
/// on the port, also after a restart. Connections are refused while no server listens.
#[derive(Debug)]
pub struct ReservedPort {
    address: SocketAddr,
    _socket: Socket,
}

impl ReservedPort {
    /// Reserves a port of 127.0.0.1.
    #[expect(clippy::new_without_default, reason = "every call returns a different port")]
    pub fn new() -> ReservedPort {
        ReservedPort::on(Ipv4Addr::LOCALHOST.into()).expect("a free port")
    }

    pub fn on(host: IpAddr) -> io::Result<ReservedPort> {
        let any = SocketAddr::new(host, 0);
        let socket = Socket::new(Domain::for_address(any), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&any.into())?;
        let address = socket.local_addr()?.as_socket().expect("an IP address");
        Ok(ReservedPort {
            address,
            _socket: socket,
        })
    }

    pub fn number(&self) -> u16 {
        self.address.port()
    }

    /// Such as `127.0.0.1:2379`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn server_can_listen_repeatedly_on_reserved_port() {
        let port = ReservedPort::new();
        for _ in 0..2 {
            TcpStream::connect(port.address()).expect_err("nobody listens");
            let _server = TcpListener::bind(port.address()).expect("listens");
            TcpStream::connect(port.address()).expect("connects");
        }
    }
}
