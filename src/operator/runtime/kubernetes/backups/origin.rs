//! Determines the members that a job reads from, and its credentials for them.

use super::login::LoginSource;
use super::pod::Origin;
use super::{KubernetesBackups, cluster_of, policy_of};
use crate::api::parts::NameRef;
use crate::api::summary::BackupView;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::backup::artifact::settings::Settings;
use crate::operator::reconciler::backups::{JobInputs, Obstacle};
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::names::{CLIENT_PORT, FENCE_PORT, Names};
use crate::operator::runtime::kubernetes::objects::pods;
use crate::planner::ClusterSpec;
use crate::system::address;
use kube::ResourceExt;

impl KubernetesBackups<'_> {
    pub(super) fn inputs_of(&self, cluster: &EtcdCluster) -> JobInputs {
        let status = cluster.status.clone().unwrap_or_default();
        let uid = cluster.uid().unwrap_or_default();
        let mut inputs = JobInputs::new(&status, &uid, convert::lineage_start(cluster));
        let pod = |member: &str| self.context.watched.pods.get(&Key::new(self.namespace, member));
        let is_fenced = |member: &&String| pod(member).is_some_and(|pod| pods::is_fenced(&pod));
        inputs.fenced = inputs.voters.iter().filter(is_fenced).cloned().collect();
        inputs
    }

    /// The members to read from, or the reason why there are none. A recorder outlives members, so it uses their
    /// Service.
    pub fn origin(&self, object: &EtcdBackup) -> Result<Origin, Obstacle> {
        match &object.spec.endpoints {
            Some(endpoints) => self.endpoints_origin(object, endpoints),
            None => self.cluster_origin(object),
        }
    }

    fn endpoints_origin(&self, object: &EtcdBackup, endpoints: &[String]) -> Result<Origin, Obstacle> {
        for endpoint in endpoints {
            address::check_host(address::host(endpoint))
                .map_err(|why| Obstacle::Invalid(format!("spec.endpoints: {why}")))?;
        }

        Ok(Origin {
            cluster: policy_of(object).unwrap_or_else(|| self.name.to_owned()),
            endpoints: endpoints.to_vec(),
            fenced_endpoint: None,
            cluster_id: None,
            cluster_uid: None,
            site: self.context.settings.site.get().cloned(),
            undecided: Vec::new(),
            settings: None,
            earlier_search: None,
            parent: None,
            tls_secret: object
                .spec
                .client_tls_secret_ref
                .as_ref()
                .map(|named| named.name.clone()),
            login: LoginSource::of_user(object.spec.user.as_ref(), object.spec.password_secret_ref.as_ref()),
            db_bytes: None,
            last_artifact_bytes: None,
            pull_secrets: self.pull_secrets(object),
        })
    }

    /// The endpoints, credentials and identity of the cluster in `spec.clusterRef`, or why no job can start. The
    /// members that the operator runs (`own`) are preferred to external ones. An adoption has both kinds.
    fn cluster_origin(&self, object: &EtcdBackup) -> Result<Origin, Obstacle> {
        let name = super::cluster_name(object).cloned().unwrap_or_default();
        let key = Key::new(self.namespace, &name);
        let cluster = self.context.clusters.get(&key).ok_or_else(|| {
            Obstacle::NoCluster(format!(
                "spec.clusterRef: EtcdCluster {name:?} does not exist in this namespace"
            ))
        })?;

        // Only fields that cannot change are used, so that a rejected spec does not stop backups.
        let mut desired = ClusterSpec::new(&name, &cluster.uid().unwrap_or_default(), 0);
        self.namespace.clone_into(&mut desired.namespace);
        let (spec, inputs) = (&cluster.spec, self.inputs_of(&cluster));
        let adopted = spec
            .bootstrap
            .as_ref()
            .and_then(|bootstrap| bootstrap.adopt.as_ref())
            .map(|adopt| &adopt.client_tls_secret_ref);
        // This is `None` unless the cluster is external or adopted, and `Some(None)` if it then names no TLS Secret.
        let external_tls = spec
            .external
            .as_ref()
            .map(|external| &external.client_tls_secret_ref)
            .or(adopted);

        let status = cluster.status.clone().unwrap_or_default();
        let serving = status.members.iter();
        let is_recorder = object.spec.continuous.is_some();
        let serving = serving.filter(|member| inputs.voters.contains(&member.name));
        // The status has a client URL only for external members.
        let (external, own): (Vec<_>, Vec<_>) = serving.partition(|member| member.client_url.is_some());
        // A recorder is restarted when its origin changes, so its endpoints must not follow the members' health. It
        // gets all external members, or the client Service.
        let external = if is_recorder {
            status
                .members
                .iter()
                .filter(|member| member.client_url.is_some())
                .collect()
        } else {
            external
        };
        let has_service = is_recorder && spec.external.is_none();
        if own.is_empty() && external.is_empty() && !has_service {
            return Err(Obstacle::NoMember(format!(
                "waiting for a healthy member of EtcdCluster {name}"
            )));
        }

        let origin = Origin {
            cluster: name,
            cluster_id: inputs.cluster_id,
            cluster_uid: inputs.cluster_uid.clone(),
            site: self.context.settings.site.get().cloned(),
            parent: inputs.parent(),
            // These members disagree with others, and must therefore confirm a snapshot. A recorder does not use the
            // list, and would be restarted by a change to it.
            undecided: if is_recorder {
                Vec::new()
            } else {
                inputs.undecided.clone()
            },
            login: LoginSource::of_cluster(spec, &Names::new(&desired, "")),
            db_bytes: status.db_size,
            last_artifact_bytes: None,
            pull_secrets: self.pull_secrets(object),
            ..Origin::default()
        };
        let has_only_external = own.is_empty() && !external.is_empty();
        if has_only_external && let Some(tls_secret) = external_tls {
            return Ok(Origin {
                endpoints: external.iter().filter_map(|member| member.client_url.clone()).collect(),
                tls_secret: tls_secret.as_ref().map(|secret| secret.name.clone()),
                ..origin
            });
        }

        let names = Names::new(
            &desired,
            cluster
                .spec
                .cluster_domain
                .as_deref()
                .unwrap_or(&self.context.settings.cluster_domain),
        );
        let scheme = if spec.tls.insecure { "http" } else { "https" };
        let url = |host: String, port: i32| format!("{scheme}://{host}:{port}");
        let member_url = |name: &String| {
            let port = if inputs.fenced.contains(name) {
                FENCE_PORT
            } else {
                CLIENT_PORT
            };
            url(names.member_host(name), port)
        };
        let endpoints = if is_recorder {
            vec![url(names.client_host(), CLIENT_PORT)]
        } else {
            own.iter().map(|member| member_url(&member.name)).collect()
        };
        Ok(Origin {
            endpoints,
            fenced_endpoint: is_recorder.then(|| url(names.member_host("*"), FENCE_PORT)),
            // The job uses root's certificate: with authentication enabled, only root may read all keys.
            tls_secret: (!spec.tls.insecure).then(|| names.operator_secret()),
            ..origin
        })
    }

    /// The encoded settings that a backup carries.
    pub(super) fn carried_settings(&self, backup: &EtcdBackup) -> Option<String> {
        let cluster = self.context.clusters.get(&cluster_of(backup)?)?;
        let all = self.context.backups.of_cluster(&cluster_of(backup)?);
        let policies = all.iter().filter_map(|entry| entry.as_policy());
        Settings::of(&cluster.spec, backup, policies.map(|policy| &**policy))?.encode()
    }

    /// See [`Origin::last_artifact_bytes`].
    pub(super) fn last_artifact_bytes(&self, backup: &EtcdBackup) -> Option<i64> {
        let all = self.context.backups.of_cluster(&cluster_of(backup)?);
        let similar = all.iter().filter(|other| {
            other.summary().is_some()
                && other.cluster_name() == backup.cluster_name()
                && other.backup_spec().compression == backup.spec.compression
        });
        let newest = similar.max_by_key(|other| other.created())?;
        i64::try_from(newest.summary()?.size_bytes).ok()
    }

    /// Pull secrets for the operator's image.
    pub(super) fn pull_secrets(&self, object: &EtcdBackup) -> Vec<NameRef> {
        let own = &object.spec.image_pull_secrets;
        if own.is_empty()
            && let Some(key) = cluster_of(object)
            && let Some(cluster) = self.context.clusters.get(&key)
        {
            return cluster.spec.image_pull_secrets.clone();
        }
        own.clone()
    }
}
