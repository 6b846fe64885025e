//! Why the certificate of a client or peer is rejected after its handshake.

use std::net::IpAddr;

use x509_parser::error::X509Error;
use x509_parser::num_bigint::BigUint;

/// Has etcd's wording, where etcd has the same check.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error(transparent)]
    Malformed(#[from] x509_parser::nom::Err<X509Error>),
    #[error("{path}: {reason}")]
    UnreadableList { path: String, reason: String },
    #[error("transport: certificate serial {0:x} revoked")]
    Revoked(BigUint),
    #[error("x509: certificate is valid for {addresses:?}, not {from}")]
    OtherAddress { addresses: Vec<IpAddr>, from: IpAddr },
    #[error("tls: \"{from}\" does not match any of DNSNames {names:?}")]
    OtherName { names: Vec<String>, from: IpAddr },
}
