//! Filters the endpoints of stores and external clusters, which are chosen by someone other than the node's owner.
//!
//! Invariant: rejects addresses of the node or the pod itself: loopback, link-local (where clouds serve
//! credentials), unspecified and multicast addresses. Private addresses are allowed, because most S3 servers in a
//! cluster have one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedHost {
    #[error("{address} is a {kind} address: use the server's address")]
    Address { address: IpAddr, kind: &'static str },
    #[error("{0:?} is not a server name: use the server's name or its full address")]
    Name(String),
    #[error("{name} resolves to {address}, a {kind} address, which is refused")]
    Resolved {
        name: String,
        address: IpAddr,
        kind: &'static str,
    },
}

/// The kind of a refused address; `None` if the address is allowed.
pub fn refused(address: IpAddr) -> Option<&'static str> {
    match address {
        IpAddr::V4(address) => refused_v4(address),
        IpAddr::V6(address) => match address.to_ipv4_mapped() {
            Some(mapped) => refused_v4(mapped),
            None => refused_v6(address),
        },
    }
}

fn refused_v4(address: Ipv4Addr) -> Option<&'static str> {
    if address.is_loopback() {
        Some("loopback")
    } else if address.is_link_local() {
        Some("link-local")
    } else if address.is_unspecified() || address.octets()[0] == 0 {
        Some("unspecified")
    } else if address.is_multicast() || address.is_broadcast() {
        Some("multicast")
    } else {
        None
    }
}

fn refused_v6(address: Ipv6Addr) -> Option<&'static str> {
    if address.is_loopback() {
        Some("loopback")
    } else if address.is_unicast_link_local() || address.segments()[..2] == [0xfd00, 0x0ec2] {
        // fd00:ec2::254 is the AWS metadata service.
        Some("link-local")
    } else if address.is_unspecified() {
        Some("unspecified")
    } else if address.is_multicast() {
        Some("multicast")
    } else {
        None
    }
}

/// The host of a URL, without port and brackets.
pub fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next().unwrap_or_default(),
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    }
}

/// Rejects addresses of the node itself, in any notation. It resolves no name: only store clients do that, with
/// [`resolve`].
pub fn check_host(host: &str) -> Result<(), RefusedHost> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return match refused(address) {
            Some(kind) => Err(RefusedHost::Address { address, kind }),
            None => Ok(()),
        };
    }
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    // Resolvers also accept addresses like 127.1 and 0x7f000001.
    let number = |label: &str| label.starts_with("0x") || label.chars().all(|c| c.is_ascii_digit());
    if name == "localhost" || name.ends_with(".localhost") || name.rsplit('.').next().is_some_and(number) {
        return Err(RefusedHost::Name(host.to_owned()));
    }
    Ok(())
}

/// Resolves a name with the system resolver. With `drops_refused`, it drops refused addresses, and fails if none
/// remain.
pub async fn resolve(name: &str, drops_refused: bool) -> io::Result<Vec<SocketAddr>> {
    let mut addresses: Vec<SocketAddr> = tokio::net::lookup_host((name, 0)).await?.collect();
    let first = addresses.first().map(SocketAddr::ip);
    addresses.retain(|address| !drops_refused || refused(address.ip()).is_none());
    match first {
        Some(address) if addresses.is_empty() => Err(io::Error::other(RefusedHost::Resolved {
            name: name.to_owned(),
            address,
            kind: refused(address).unwrap_or_default(),
        })),
        _ => Ok(addresses),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_node_addresses_in_every_notation() {
        for bad in [
            "127.0.0.1",
            "127.9.9.9",
            "169.254.169.254",
            "0.0.0.0",
            "0.1.2.3",
            "224.0.0.1",
            "::1",
            "fe80::1",
            "::",
            "::ffff:169.254.169.254",
            "fd00:ec2::254",
        ] {
            assert!(refused(bad.parse().unwrap()).is_some(), "{bad}");
            assert!(check_host(bad).is_err(), "{bad}");
        }
        for bad in [
            "localhost",
            "LOCALHOST.",
            "s3.localhost",
            "127.1",
            "0x7f000001",
            "2130706433",
        ] {
            assert!(check_host(bad).is_err(), "{bad}");
        }
        for good in [
            "10.0.0.1",
            "192.168.1.1",
            "100.64.0.1",
            "8.8.8.8",
            "fd00::1",
            "2001:db8::1",
            "s3.eu.example.com",
            "minio",
        ] {
            assert_eq!(check_host(good), Ok(()), "{good}");
        }
    }

    #[test]
    fn extracts_the_host() {
        for (url, desired) in [
            ("https://s3.example.com:9000/x", "s3.example.com"),
            ("http://user:word@[fe80::1]:80", "fe80::1"),
            ("https://10.0.0.1", "10.0.0.1"),
            ("https://a@169.254.169.254/", "169.254.169.254"),
        ] {
            assert_eq!(host(url), desired, "{url}");
        }
    }

    #[tokio::test]
    async fn resolver_refuses_names_of_the_node() {
        let error = resolve("localhost", true).await.unwrap_err();
        assert!(error.to_string().contains("loopback"), "{error}");
    }
}
