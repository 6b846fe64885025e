//! Checks of a client's certificate after its chain has been verified (etcd client/pkg/transport/tls_listener.go).

use std::net::IpAddr;

use super::{Rejection, reverse_lookup};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The certificate of a peer must be valid for the address that it connects from: by IP address, or by a name that
/// resolves to it, or that the address resolves to. A certificate without names and addresses is valid for all.
pub(super) async fn check_address(leaf: &CertificateDer<'_>, from: IpAddr) -> Result<(), Rejection> {
    let from = from.to_canonical();
    let (names, addresses) = {
        let (_, parsed) = X509Certificate::from_der(leaf)?;
        let mut names = Vec::new();
        let mut addresses = Vec::new();
        if let Ok(Some(san)) = parsed.subject_alternative_name() {
            for name in &san.value.general_names {
                match name {
                    GeneralName::DNSName(name) => names.push((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => addresses.extend(ip(bytes)),
                    _ => {}
                }
            }
        }
        (names, addresses)
    };
    if (names.is_empty() && addresses.is_empty()) || addresses.contains(&from) {
        return Ok(());
    }
    if names.is_empty() {
        return Err(Rejection::OtherAddress { addresses, from });
    }

    // A wildcard cannot be resolved. Only the reverse lookup below can match it.
    for name in names.iter().filter(|name| !name.starts_with("*.")) {
        if let Ok(mut found) = tokio::net::lookup_host((name.as_str(), 0)).await
            && found.any(|address| address.ip().to_canonical() == from)
        {
            return Ok(());
        }
    }

    let registered = reverse_lookup::names(from).await;
    if registered
        .iter()
        .any(|registered| names.iter().any(|name| matches(name, registered)))
    {
        return Ok(());
    }

    Err(Rejection::OtherName { names, from })
}

/// Like etcd, lets a wildcard stand for any number of labels.
fn matches(name: &str, registered: &str) -> bool {
    match name.strip_prefix('*') {
        Some(suffix) if suffix.starts_with('.') => registered.ends_with(suffix),
        _ => registered == name,
    }
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes)
            .ok()
            .map(|octets| IpAddr::from(octets).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn wildcards_match_names_below_them() {
        assert!(matches("*.peer.example", "m1.peer.example") && matches("m1", "m1"));
        assert!(!matches("*.peer.example", "m1.client.example") && !matches("*.peer.example", "peer.example"));
    }
}
