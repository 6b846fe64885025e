//! The copy of a cluster's credentials that outlives it, so that its clients still work when it returns with its data.
//!
//! A new cluster does not know its data at first. If copies exist for its name, its client CA and its login are
//! therefore *provisional* until the data is in place, and nothing is published from them.
//!
//! Invariants:
//! 1. Credentials that were published are never replaced by those of a copy.
//! 2. A revocation is never undone: a copy is not used if one was unfinished, or if the manifest requests a new one.
//! 3. A copy counts only in the namespace in which it was made. A restored one may belong to a drill elsewhere.

use super::certificates::{CLIENT, policy};
use super::credential_store::CredentialStore;
use super::passwords::{self, StoredLogin};
use super::runtime::{Error, Observer};
use crate::certificates::{CertificateAuthority, Issued};
use crate::planner::access::PasswordSource;
use crate::planner::credentials::Keeping;
use crate::planner::resources::short_hash;
use crate::planner::spec::{Issuer, TlsSide};
use crate::planner::{ClusterSpec, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

/// A backup tool may bring back the Secrets of any recent predecessor.
const OBJECTS_MAX: usize = 16;

/// It has no `Debug`, because it contains passwords.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Kept {
    namespace: String,
    /// The uids of the clusters that have used it, the latest one last.
    objects: Vec<String>,
    /// When the latest one was created.
    created: Timestamp,
    /// See [`Keeping`], as for the next two.
    origins: BTreeSet<String>,
    revocations: BTreeSet<String>,
    is_revoking: bool,
    ca: Option<CertificateAuthority>,
    issued: Option<Issued>,
    root_password: Option<String>,
    /// The generated passwords, by client.
    passwords: BTreeMap<String, String>,
}

impl Kept {
    /// The uid of the cluster that has last used it.
    pub fn holder(&self) -> Option<&str> {
        self.objects.last().map(String::as_str)
    }

    fn is_usable_for(&self, spec: &ClusterSpec) -> bool {
        let is_requested = !spec.revoke_token.is_empty() && !self.revocations.contains(&short_hash(&spec.revoke_token));
        !self.is_revoking && !is_requested
    }
}

/// The cluster that now has the name for which a copy was made.
#[derive(Debug, Clone, Copy)]
pub struct Namesake<'a> {
    pub uid: &'a str,
    /// It has a cluster id.
    pub has_started: bool,
}

/// Whether no cluster uses a copy, or may still take it over. `holder` is that of [`Kept::holder`].
pub fn is_unused(holder: Option<&str>, cluster: Option<Namesake<'_>>) -> bool {
    cluster.is_none_or(|cluster| cluster.has_started && holder != Some(cluster.uid))
}

/// Whether the cluster's credentials may be written and published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credentials {
    Final,
    Provisional,
}

pub async fn carry_out(store: &mut impl CredentialStore, keeping: &Keeping) -> Result<Credentials, Error> {
    match keeping {
        Keeping::TakeOver { origins, is_final } => return take_over(store, origins, *is_final).await,
        Keeping::Update {
            origins,
            revocations,
            is_revoking,
            may_create,
        } => update(store, origins, revocations, *is_revoking, *may_create).await?,
        Keeping::Delete => {
            let uid = store.cluster().desired().uid.clone();
            for (name, _) in copies(store)
                .await?
                .iter()
                .filter(|(_, copy)| copy.holder() == Some(&uid))
            {
                store.delete_copy(name).await?;
            }
        }
    }
    Ok(Credentials::Final)
}

/// Whether a cluster with this uid has had the same name in the same namespace. It cannot exist any more.
pub async fn is_predecessor(store: &mut impl CredentialStore, uid: &str) -> Result<bool, Error> {
    let copies = copies(store).await?;
    Ok(copies
        .values()
        .flat_map(|copy| &copy.objects)
        .any(|object| object == uid))
}

async fn copies(store: &mut impl CredentialStore) -> Result<BTreeMap<String, Kept>, Error> {
    let (spec, mut copies) = (store.cluster().desired(), store.copies().await?);
    copies.retain(|_, copy| copy.namespace == spec.namespace);
    Ok(copies)
}

/// The copy of the data with these origins. A rollback can give a cluster the data of another one, so several may
/// match. Clients then have the credentials of the latest cluster.
fn find(copies: BTreeMap<String, Kept>, uid: &str, origins: &BTreeSet<String>) -> Option<(String, Kept)> {
    let matching = copies
        .into_iter()
        .filter(|(_, copy)| !copy.origins.is_disjoint(origins));
    matching.max_by_key(|(_, copy)| (copy.holder() == Some(uid), copy.created))
}

/// The settings of the client CA, if the operator has its key.
fn own_ca(spec: &ClusterSpec) -> Option<&TlsSide> {
    spec.tls
        .client
        .as_ref()
        .filter(|side| side.issuer == Issuer::SelfSigned)
}

/// Whether a provisional state keeps certificates from being issued.
pub fn delays_certificates(spec: &ClusterSpec) -> bool {
    own_ca(spec).is_some()
}

async fn take_over(
    store: &mut impl CredentialStore,
    origins: &BTreeSet<String>,
    is_final: bool,
) -> Result<Credentials, Error> {
    let spec = store.cluster().desired();
    let ca_settings = own_ca(&spec).filter(|side| side.first_ca.is_none());
    let ca = match ca_settings {
        Some(_) => store.client_ca().await?,
        None => None,
    };
    let login = passwords::stored(store).await?;

    // The CA becomes final last, so that a crash repeats the rest. One that the user has copied here is final too.
    let is_provisional = match (&ca, &login) {
        (Some(ca), _) => ca.is_provisional,
        (None, Some(login)) => login.record.provisional.is_some(),
        (None, None) => !copies(store).await?.is_empty(),
    };
    if !is_provisional {
        return Ok(Credentials::Final);
    }

    let found = find(copies(store).await?, &spec.uid, origins);
    let (name, copy) = found
        .clone()
        .filter(|(_, copy)| copy.is_usable_for(&spec))
        .unwrap_or_default();
    // The job that restores the data needs the passwords already.
    if let Some(settings) = &spec.passwords {
        let login = match login {
            Some(login) if login.record.provisional.as_ref() == Some(&name) => login,
            earlier => StoredLogin::provisional(earlier, name, copy.root_password.as_deref(), &copy.passwords),
        };
        passwords::store_provisional(store, settings, login).await?;
    }

    if !is_final {
        // A relocation copies its CA into this one, before the cluster has data.
        if let (Some(settings), None) = (ca_settings, ca) {
            let now = UNIX_EPOCH + Duration::from_millis(store.cluster().now().0);
            let title = format!("{} {}s", spec.name, CLIENT.name);
            let mut ca =
                CertificateAuthority::create(&title, &policy(CLIENT, settings), now).map_err(Error::runtime)?;
            ca.is_provisional = true;
            store.put_client_ca(&ca).await?;
        }
        return Ok(Credentials::Provisional);
    }

    if ca_settings.is_some() {
        if let Some(issued) = &copy.issued {
            let is_in_spec = |name: &str| spec.clients.iter().any(|client| client.name == name);
            store.put_issued(&issued.for_successor(is_in_spec)).await?;
        }
        if let Some(mut ca) = copy.ca.or(ca) {
            ca.is_provisional = false;
            // The new cluster may be asked for a revocation with a token that the earlier one has used.
            ca.revocation.clear();
            store.put_client_ca(&ca).await?;
        }
    } else if let (Some(_), Some(earlier)) = (&spec.tls.client, found.and_then(|(_, copy)| copy.issued)) {
        // The certificates of another issuer stay valid, whether or not the copy is used.
        let mut issued = store.issued().await?.unwrap_or_default();
        issued.merge(earlier.without_credentials());
        store.put_issued(&issued).await?;
    }
    Ok(Credentials::Final)
}

async fn update(
    store: &mut impl CredentialStore,
    origins: &BTreeSet<String>,
    revocations: &[String],
    is_revoking: bool,
    may_create: bool,
) -> Result<(), Error> {
    let spec = store.cluster().desired();
    let found = find(copies(store).await?, &spec.uid, origins);
    if found.is_none() && !may_create {
        return Ok(());
    }
    let new_name = || format!("{}-kept-{}", spec.name, &short_hash(&spec.uid)[..8]);
    let (name, before) = found.unwrap_or_else(|| (new_name(), Kept::default()));

    let mut copy = Kept {
        namespace: spec.namespace.clone(),
        objects: before.objects.clone(),
        created: spec.created.unwrap_or_default(),
        origins: before.origins.union(origins).cloned().collect(),
        revocations: before.revocations.iter().chain(revocations).cloned().collect(),
        is_revoking,
        issued: store.issued().await?,
        ..Kept::default()
    };
    if copy.holder() != Some(&spec.uid) {
        copy.objects.drain(..copy.objects.len().saturating_sub(OBJECTS_MAX - 1));
        copy.objects.push(spec.uid.clone());
    }
    if own_ca(&spec).is_some() {
        copy.ca = store.client_ca().await?;
    }
    if let Some(stored) = passwords::stored(store).await?.filter(|_| spec.passwords.is_some()) {
        copy.root_password = stored.login.passwords.first().map(|root| root.expose().to_owned());
        for client in &spec.clients {
            let generated = stored.record.password(&client.name);
            if let (Some(PasswordSource::Generated), Some(password)) = (&client.password, generated) {
                copy.passwords.insert(client.name.clone(), password.expose().to_owned());
            }
        }
    }

    if copy == before {
        return Ok(());
    }
    store.put_copy(&name, &copy).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_unused_once_no_cluster_has_it_or_may_take_it() {
        let with = |uid, has_started| is_unused(Some("first"), Some(Namesake { uid, has_started }));
        assert!(is_unused(Some("first"), None));
        assert!(!with("first", true));
        assert!(!with("second", false));
        assert!(with("second", true));
    }
}
