//! Certificates and keys as Go's TLS accepts them, for rustls: certificates made for etcd must work here, and those
//! that etcd rejects must not.
//!
//! Invariants:
//! - All TLS connections to members, and all of members, use [`provider`] and a verifier of this crate.
//! - A trusted certificate that is not a CA authenticates only itself.
//!
//! etcd generates P-521 keys for `--auto-tls`, and Go accepts SHA-512 with every curve. ring lacks both, so this crate
//! adds those signatures with the crates `p256`, `p384` and `p521`. Such a handshake is slower than one with P-256.
//! Keys are still exchanged with ring. aws-lc-rs has all of them, but takes a minute of CPU time to build, and every
//! user of TLS in the dependency tree would have to change to it.

mod certificate;
mod describe;
mod ecdsa;
mod identity;
mod p521;
mod provider;
mod roots;
mod verifier;

pub use certificate::common_name;
pub use describe::describe;
pub use identity::{SingleCertAndKey, identity};
pub use provider::provider;
pub use roots::{Roots, system_bundle};
pub use verifier::{AllowedNames, AnyCertificate, Verifier};

#[cfg(test)]
mod tests;
