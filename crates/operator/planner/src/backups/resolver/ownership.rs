//! Tells a cluster's own data from what others have written to its stores: namesakes in other namespaces, clusters at
//! other sites, and anyone who lacks its encryption key.

use super::graph::Node;
use super::{RefusalCause, Resolver, Route, Source, Subject};
use crate::ClusterId;
use crate::prelude::*;

/// What an earlier cluster in this namespace may have written to a store, usable or not.
pub struct EarlierData {
    /// Describes the newest part.
    pub description: String,
    /// The last id of each cluster, and the keys of the newest backups whose manifests cannot be read.
    pub names: Vec<String>,
}

pub fn earlier_data(source: Source<'_>, namespace: &str) -> Option<EarlierData> {
    let (subject, sources) = (Subject::default(), [source]);
    let resolver = Resolver::new(&subject, &sources);
    let graph = &resolver.graph;

    let tips = graph.tips(|node| node.has_snapshots() && !graph.is_elsewhere(node, namespace));
    let damaged = source.inventory()?.damaged.iter();
    let damaged = damaged.map(|manifest| manifest.defect.key.clone());
    let ids = tips.iter().map(|tip| tip.id.to_string());
    let names = ids.chain(damaged.clone()).collect();

    let count = tips.len();
    let mut description = resolver.describe(tips).into_iter().chain(damaged).next()?;
    if count > 1 {
        description += &format!("; it is the newest of {count} clusters, so a restore then asks for restore.clusterID");
    }
    Some(EarlierData { description, names })
}

/// The archive of a cluster that runs at another site, or has run there.
pub struct ForeignArchive {
    /// Changes with everything that this cluster stores, even with an empty segment.
    pub state: String,
    /// The new cluster would write to one of its stores.
    pub shares_store: bool,
}

/// Returns the archive of the last cluster that has continued the branch `restored`, if it has recorded another site
/// than `own_site`. An unknown `own_site` matches none.
pub fn foreign_archive(sources: &[Source<'_>], restored: ClusterId, own_site: Option<&str>) -> Option<ForeignArchive> {
    let subject = Subject::default();
    let graph = Resolver::new(&subject, sources).graph;
    let is_foreign = |node: &&Node<'_>| {
        let mut sites = node.branches().flat_map(|branch| &branch.sites);
        sites.any(|site| Some(site.as_str()) != own_site)
    };

    let heads = graph.successors(graph.node(restored)?, |_| true).into_iter();
    let mut archived = heads.filter_map(|head| graph.last_archived(head));
    let node = archived.find(is_foreign)?;
    let ends = node.branches().map(|branch| (&branch.archive_end, branch.to));
    Some(ForeignArchive {
        state: format!("{} {:?}", node.id, Vec::from_iter(ends)),
        shares_store: node
            .entries
            .iter()
            .any(|(index, _)| sources[*index].store.keeps_links()),
    })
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
