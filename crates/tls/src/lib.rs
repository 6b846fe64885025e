//! Certificates and keys as Go's TLS accepts them, for rustls: certificates made for etcd must work here, and those
//! that etcd rejects must not.
//!
//! Invariants:
//! - All TLS connections to members, and all of members, use [`provider`] and a verifier of this crate.
//! - A trusted certificate that is not a CA authenticates only itself.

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
