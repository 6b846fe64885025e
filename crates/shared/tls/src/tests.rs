//! Certificates from `testdata/generate.sh`. Go's crypto/x509 has the same opinion of each.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, SupportedProtocolVersion, version};

use crate::verifier::Usage;
use crate::*;

/// The PEM texts by name.
fn testdata() -> BTreeMap<&'static str, String> {
    let mut texts: BTreeMap<&str, String> = BTreeMap::new();
    let (mut name, mut is_pem) = ("", false);
    for line in include_str!("../testdata/certificates.pem").lines() {
        is_pem |= line.starts_with("-----BEGIN");
        if is_pem {
            texts.entry(name).or_default().push_str(&format!("{line}\n"))
        } else {
            name = line
        }
        is_pem &= !line.starts_with("-----END");
    }
    texts
}

fn certificate(name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(testdata()[name].as_bytes()).unwrap()
}

fn roots(name: &str) -> Roots {
    let mut roots = Roots::default();
    roots.add(certificate(name)).unwrap();
    roots
}

#[test]
fn trusts_what_go_trusts() {
    // Root, certificate, intermediate, and whether it is trusted as a server and as a client.
    for (root, leaf, intermediate, server, client) in [
        ("ca", "ordinary", None, true, true),
        ("ca", "sha512", None, true, true),
        ("p384", "by-p384", None, true, true),
        ("ca", "ca-leaf", None, true, true),
        ("ca", "version-1", None, true, true),
        ("ca", "client-only", None, false, true),
        ("ca", "critical", None, false, false),
        ("ca", "self-signed", None, false, false),
        ("self-signed", "self-signed", None, true, true),
        ("self-signed", "by-self-signed", None, true, true),
        ("pinned", "pinned", None, true, true),
        ("pinned", "by-pinned", None, false, false),
        ("expired", "expired", None, false, false),
        ("expired", "by-expired", None, false, false),
        ("limited", "below-limited", None, true, true),
        ("limited", "too-deep", Some("below-limited"), false, false),
        ("restricted", "by-restricted", None, false, false),
        ("ordinary", "ordinary", None, true, true),
        ("ordinary", "ca-leaf", None, false, false),
    ] {
        let intermediates: Vec<_> = intermediate.map(certificate).into_iter().collect();
        for (usage, expected) in [(Usage::Server, server), (Usage::Client, client)] {
            let verified = roots(root).verify(&certificate(leaf), &intermediates, usage, UnixTime::now());
            assert_eq!(
                verified.is_ok(),
                expected,
                "{leaf} by {root} as {usage:?}: {verified:?}"
            );
        }
    }
}

/// Connects a client to a server in memory. Returns the error of either side.
fn connect(
    server: &str,
    client: &str,
    server_roots: Roots,
    client_roots: Roots,
    names: AllowedNames,
    tls_version: &'static SupportedProtocolVersion,
) -> Result<(), String> {
    let presented = |name: &str| {
        let key = PrivateKeyDer::from_pem_slice(testdata()[name].as_bytes()).unwrap();
        identity(vec![certificate(name)], key).unwrap()
    };
    let provider = Arc::new(provider());
    let server_config = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[tls_version])
        .unwrap()
        .with_client_cert_verifier(Arc::new(Verifier::new(client_roots, names)))
        .with_cert_resolver(presented(server));
    let client_config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[tls_version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(server_roots, AllowedNames::default())))
        .with_client_cert_resolver(presented(client));
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let mut client = ClientConnection::new(Arc::new(client_config), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server_config)).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        server.read_tls(&mut bytes.as_slice()).unwrap();
        server
            .process_new_packets()
            .map_err(|error| format!("server: {error}"))?;
        let mut bytes = Vec::new();
        server.write_tls(&mut bytes).unwrap();
        client.read_tls(&mut bytes.as_slice()).unwrap();
        client
            .process_new_packets()
            .map_err(|error| format!("client: {error}"))?;
    }
    Ok(())
}

#[test]
fn connects_with_certificates_of_openssl() {
    for tls_version in [&version::TLS12, &version::TLS13] {
        let connect = |server: &str, client: &str, server_roots, client_roots| {
            let names = AllowedNames::default();
            connect(
                server,
                client,
                roots(server_roots),
                roots(client_roots),
                names,
                tls_version,
            )
        };
        // One certificate for everything, with a P-521 key.
        connect("self-signed", "self-signed", "self-signed", "self-signed").unwrap();
        connect("ca-leaf", "version-1", "ca", "ca").unwrap();
        assert!(
            connect("version-1", "ordinary", "ca", "ca").is_err(),
            "it is valid for no host"
        );
        assert!(connect("ordinary", "self-signed", "ca", "ca").is_err());
        assert!(connect("self-signed", "ordinary", "ca", "ca").is_err());
    }
}

#[test]
fn checks_allowed_names() {
    let connect = |common_names: &[&str], host_names: &[&str]| {
        let texts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let names = AllowedNames {
            common_names: texts(common_names),
            host_names: texts(host_names),
        };
        connect("ordinary", "ordinary", roots("ca"), roots("ca"), names, &version::TLS13)
    };
    connect(&["other", "ordinary"], &[]).unwrap();
    connect(&[], &["other", "localhost"]).unwrap();
    assert!(connect(&["other"], &[]).is_err());
    assert!(connect(&[], &["ordinary"]).is_err());
}

#[test]
fn uses_the_last_common_name() {
    assert_eq!(common_name(&certificate("names")).as_deref(), Some("last"));
}

#[test]
fn rejects_a_key_of_another_certificate() {
    let key = PrivateKeyDer::from_pem_slice(testdata()["self-signed"].as_bytes()).unwrap();
    assert!(identity(vec![certificate("ordinary")], key).is_err());
}

#[test]
fn describes_alerts_like_go() {
    let alert = |alert| describe(&std::io::Error::other(rustls::Error::AlertReceived(alert)));
    assert_eq!(
        alert(rustls::AlertDescription::BadCertificate),
        "remote error: tls: bad certificate"
    );
    assert_eq!(
        alert(rustls::AlertDescription::UnknownCA),
        "remote error: tls: unknown certificate authority"
    );
    let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
    assert_eq!(describe(&refused), refused.to_string());
}
