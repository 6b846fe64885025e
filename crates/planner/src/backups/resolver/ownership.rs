//! Tells a cluster's own data from what others have written to its stores: namesakes in other namespaces, and anyone
//! who lacks its encryption key.

use super::graph::Node;
use super::{RefusalCause, Resolver, Route, Source, Subject};
use crate::ClusterId;
use crate::prelude::*;

/// Describes the newest data in a store that an earlier cluster in this namespace may have written, usable or not.
pub fn earlier_data(source: Source<'_>, namespace: &str) -> Option<String> {
    let (subject, sources) = (Subject::default(), [source]);
    let resolver = Resolver::new(&subject, &sources);
    let graph = &resolver.graph;

    let tips = graph.tips(|node| node.has_snapshots() && !graph.is_elsewhere(node, namespace));
    let damaged = || Some(source.inventory()?.damaged.first()?.defect.key.clone());
    resolver.describe(tips).into_iter().next().or_else(damaged)
}

impl<'a> Resolver<'a> {
    /// Reduces the candidates of a returning cluster to those of its namespace. Backups that name no namespace may
    /// belong to any.
    pub(super) fn in_own_namespace<'r>(&self, tips: Vec<&'r Node<'a>>) -> Result<Vec<&'r Node<'a>>, RefusalCause> {
        let Some(own) = self.subject.namespace() else {
            return Ok(tips);
        };
        let namespace_of = |tip: &Node<'a>| self.graph.namespaces(tip).pop();

        // Other namespaces are passed over only for a lineage that is known to be of this one.
        let mut candidates = tips.clone();
        if tips.iter().any(|tip| namespace_of(tip) == Some(own)) {
            candidates.retain(|tip| !self.graph.is_elsewhere(tip, own));
        }
        let is_foreign = |tip: &&Node<'a>| namespace_of(tip).is_some_and(|namespace| namespace != own);
        if candidates.iter().any(is_foreign) {
            let choices = self.describe(tips);
            return Err(RefusalCause::OtherNamespace { choices });
        }
        Ok(candidates)
    }

    /// Whether a route through a store with a key uses unencrypted objects for which nothing in Kubernetes vouches.
    ///
    /// An `EtcdBackup` vouches for its snapshot, by the checksum. The cluster's record vouches for the cluster's own
    /// branches, but only until the key is in use, because a forged object can claim any cluster id.
    pub(super) fn may_be_forged(&self, store: &str, branch: Option<ClusterId>, route: &Route) -> bool {
        let stores = || self.sources.iter().map(|source| source.store);
        let Some(store) = stores().find(|known| known.id == store && known.has_key) else {
            return false;
        };
        if route.snapshot.is_encrypted {
            return route.unencrypted_until.is_some();
        }

        let snapshots = store.backups.iter().map(|backup| &backup.snapshot);
        let encrypted = snapshots.filter(|snapshot| snapshot.is_encrypted);
        let key_used_since = encrypted.map(|snapshot| snapshot.revision).min();
        let has_later_segments = key_used_since.is_some() && route.unencrypted_until > key_used_since;

        let mut backups = stores().flat_map(|store| &store.backups);
        let has_object = backups.any(|backup| backup.snapshot.fingerprint == route.snapshot.fingerprint);
        let is_vouched_for = has_object || (key_used_since.is_none() && self.is_recorded(branch));
        !is_vouched_for || has_later_segments
    }

    /// Whether a branch belongs to the past of the cluster that the record describes.
    fn is_recorded(&self, branch: Option<ClusterId>) -> bool {
        let Subject::Known(identity) = self.subject else {
            return false;
        };
        let shares = self.graph.node(identity.cluster_id).map(|head| self.graph.shares(head));
        shares.iter().flatten().any(|share| Some(share.id) == branch)
    }
}
