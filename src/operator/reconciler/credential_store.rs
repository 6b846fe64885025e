//! Where a runtime keeps a cluster's credentials. [`passwords`](super::passwords), [`access`](super::access) and
//! [`kept`](super::kept) work on it, so both runtimes treat credentials alike.

use super::access::AccessSync;
use super::kept::Kept;
use super::passwords::{Entries, SecretReader};
use super::runtime::{Error, Observer};
use crate::certificates::{CertificateAuthority, Issued};
use crate::etcd_client::login::Password;
use crate::planner::access::SecretKey;
use std::collections::BTreeMap;
use std::future::Future;

/// A write returns once it is durable. One that changes nothing sends no request.
pub trait CredentialStore: SecretReader {
    type Cluster: Observer;

    fn cluster(&self) -> &Self::Cluster;

    fn access_sync(&mut self) -> &mut AccessSync;

    fn put_login(&mut self, entries: Entries) -> impl Future<Output = Result<(), Error>> + Send;

    /// Publishes a generated root password.
    fn put_root(&mut self, entries: Entries) -> impl Future<Output = Result<(), Error>> + Send;

    /// Adds the root password to a user's Secret that lacks it, and asks for it.
    fn fill_requested_password(
        &mut self,
        _reference: &SecretKey,
        _password: &Password,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        std::future::ready(Ok(()))
    }

    fn issued(&mut self) -> impl Future<Output = Result<Option<Issued>, Error>> + Send;

    /// Also writes the list of revoked certificates.
    fn put_issued(&mut self, issued: &Issued) -> impl Future<Output = Result<(), Error>> + Send;

    fn client_ca(&mut self) -> impl Future<Output = Result<Option<CertificateAuthority>, Error>> + Send;

    fn put_client_ca(&mut self, ca: &CertificateAuthority) -> impl Future<Output = Result<(), Error>> + Send;

    /// The copies that clusters with this name have made, by their names.
    fn copies(&mut self) -> impl Future<Output = Result<BTreeMap<String, Kept>, Error>> + Send;

    /// Does nothing while the cluster is being deleted, because its credentials may already be gone.
    fn put_copy(&mut self, name: &str, copy: &Kept) -> impl Future<Output = Result<(), Error>> + Send;

    fn delete_copy(&mut self, name: &str) -> impl Future<Output = Result<(), Error>> + Send;
}
