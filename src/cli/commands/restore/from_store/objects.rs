//! The objects of a cluster that is restored from a store alone. Pure.
//!
//! Invariants:
//! 1. They delete no user of the data. If the stored settings would, or there are none, the cluster has no `auth`. It
//!    then keeps the default TLS, in which the operator is root by its certificate.
//! 2. The policies are suspended, because the original cluster may still write to the store.
//! 3. No password comes from a Secret of the store, because its user could then read all backups.

use super::super::manifest::{policy_name, set_target};
use super::{Content, KEY_SECRET};
use crate::api::clients::{ClientPassword, ClusterClient};
use crate::api::etcd_cluster::Tls;
use crate::api::parts::{NameRef, SecretKeyRef, Store};
use crate::api::quantity::Quantity;
use crate::api::{EtcdBackup, EtcdBackupSpec, EtcdCluster, EtcdClusterSpec, convert};
use crate::backup::Manifest;
use crate::backup::artifact::settings::Settings;
use crate::backup::jobs::mounts;
use crate::planner::access::{ADMINISTRATORS, role_of};
use crate::planner::continuous::Target;
use anyhow::{bail, ensure};
use proto::authpb::User;
use serde_json::{Value, json};

/// The quota of the default volume.
const QUOTA_GIB_MIN: u64 = 8;

pub(super) struct Objects {
    pub name: String,
    /// That of `cluster`, without `bootstrap`.
    pub spec: EtcdClusterSpec,
    pub cluster: Value,
    pub policies: Vec<Value>,
    /// Where the settings come from, and how they differ.
    pub notes: Vec<String>,
}

impl Objects {
    pub fn new(
        name: &str,
        namespace: Option<&str>,
        store: &Store,
        at: Option<Target>,
        content: &Content,
    ) -> anyhow::Result<Objects> {
        let object = |kind: &str, name: &str, spec: Value| {
            let mut metadata = json!({ "name": name });
            if let Some(namespace) = namespace {
                metadata["namespace"] = namespace.into();
            }
            json!({ "apiVersion": "quorate.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec })
        };
        let mut notes = Vec::new();
        let stored = usable_settings(name, content, &mut notes);
        let mut spec = cluster_spec(name, stored.map(|(settings, _)| &settings.cluster), content, &mut notes)?;
        protect_store_secrets(&mut spec, store, &mut notes);

        let mut written = without_defaults(&spec)?;
        written["bootstrap"] = json!({ "restore": { "source": store } });
        // With an id, the operator searches the location as this command has, and cannot choose another cluster.
        if let Some(id) = &content.fetched.provenance.cluster_id {
            written["bootstrap"]["restore"]["clusterID"] = id.as_str().into();
        }
        set_target(&mut written, at);
        let errors = convert::check_cluster(&EtcdCluster::new(name, serde_json::from_value(written.clone())?));
        if let Some(error) = errors.first() {
            bail!("--source cannot be the source of a cluster: {error}");
        }

        let mut policies = Vec::new();
        if let Some((settings, manifest)) = stored {
            for (old_name, spec) in &settings.policies {
                match policy(name, (old_name, spec), store, manifest) {
                    Ok((name, spec)) => policies.push(object("EtcdBackup", &name, serde_json::to_value(spec)?)),
                    Err(why) => notes.push(format!("warning: the policy {old_name:?} is not printed: {why}")),
                }
            }
        }
        Ok(Objects {
            name: name.to_owned(),
            cluster: object("EtcdCluster", name, written),
            spec,
            policies,
            notes,
        })
    }
}

fn usable_settings<'a>(
    name: &str,
    content: &'a Content,
    notes: &mut Vec<String>,
) -> Option<(&'a Settings, &'a Manifest)> {
    let (Some(settings), Some(manifest)) = (&content.settings, &content.manifest) else {
        notes.push(format!("the backup has no settings, so {name} has the defaults"));
        return None;
    };
    let checked = settings.as_ref().map_err(ToString::to_string).and_then(|settings| {
        let errors = convert::check_cluster(&EtcdCluster::new(name, settings.cluster.clone()));
        errors.first().map_or(Ok(settings), |error| Err(error.to_string()))
    });
    let warn = |why: &String| {
        notes.push(format!(
            "warning: {name} has the defaults, because the stored settings are unusable: {why}"
        ))
    };
    let settings = checked.inspect_err(warn).ok()?;

    notes.push(format!(
        "{name} has the settings of {} as of {:.0}",
        manifest.cluster, manifest.taken_at
    ));
    if !settings.omitted.is_empty() {
        let omitted = Vec::from_iter(settings.omitted.iter().map(String::as_str)).join(", ");
        notes.push(format!(
            "warning: it had these too, which a backup never stores, so add them yourself: {omitted}"
        ));
    }
    if manifest.cluster != name && !settings.cluster.clients.is_empty() {
        notes.push(format!(
            "beside {}, the clients need other values of secret.name",
            manifest.cluster
        ));
    }
    Some((settings, manifest))
}

/// The data takes at most half of the quota. A volume of twice the quota has room for a snapshot from the leader.
fn quota_gib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 29).max(QUOTA_GIB_MIN)
}

fn cluster_spec(
    name: &str,
    stored: Option<&EtcdClusterSpec>,
    content: &Content,
    notes: &mut Vec<String>,
) -> anyhow::Result<EtcdClusterSpec> {
    let mut spec = stored.cloned().unwrap_or_default();
    if spec.replicas == 0 {
        spec.replicas = EtcdClusterSpec::default().replicas;
        notes.push(format!(
            "the cluster was hibernating, and a restore needs members, so replicas is {}",
            spec.replicas
        ));
    }
    // An archive may continue long after the snapshot that has the settings.
    let is_too_small = stored.is_some() && spec.quota().bytes()? < content.bytes;
    if is_too_small {
        notes.push("the data exceeds the stored quota, so that is raised".to_owned());
    }
    if is_too_small || stored.is_none() {
        let quota = quota_gib(content.bytes);
        spec.options.quota_backend_bytes = Some(Quantity(format!("{quota}Gi")));
        if spec.storage.size.bytes()? < (2 * quota) << 30 {
            spec.storage.size = Quantity(format!("{}Gi", 2 * quota));
        }
    }

    let Some(users) = &content.users else {
        return Ok(spec);
    };
    if let Some(why) = conflict(&spec, users) {
        notes.push(format!("warning: tls, auth and clients are left out, because {why}"));
        (spec.tls, spec.auth, spec.clients) = (Tls::default(), None, Vec::new());
    }
    // Such a certificate names no user, so all of them can share it.
    let needs_certificate = spec.auth.is_none() && spec.tls == Tls::default() && login_client(&spec).is_none();
    if needs_certificate && users.iter().any(|user| !user.password.is_empty()) {
        let client = json!({ "name": format!("{name}-users"), "password": { "required": true } });
        spec.clients.push(serde_json::from_value(client)?);
    }
    Ok(spec)
}

/// Invariant 3. Such passwords are generated instead.
fn protect_store_secrets(spec: &mut EtcdClusterSpec, store: &Store, notes: &mut Vec<String>) {
    let secrets = mounts::secrets(store);
    let is_protected =
        |secret: &mut SecretKeyRef| secret.name == KEY_SECRET || secrets.iter().any(|(_, name)| *name == secret.name);
    let mut protect = |user: &str, reference: &mut Option<SecretKeyRef>| {
        if let Some(secret) = reference.take_if(is_protected) {
            notes.push(format!(
                "warning: the password of {user} is not taken from the Secret {}, because that opens the backups",
                secret.name
            ));
        }
    };
    if let Some(auth) = &mut spec.auth {
        protect("root", &mut auth.root_password_secret_ref);
    }
    for client in &mut spec.clients {
        if let Some(password) = &mut client.password {
            protect(&client.name, &mut password.secret_ref);
        }
    }
}

/// How `spec.auth` would weaken the authentication in the data.
fn conflict(spec: &EtcdClusterSpec, users: &[User]) -> Option<String> {
    if !spec.auth.as_ref()?.enabled {
        return Some("they would disable the authentication that the data has".to_owned());
    }
    let is_listed = |name: &str| spec.clients.iter().any(|client| client.name == name);
    let deleted = users
        .iter()
        .find(|user| is_managed(user) && !is_listed(&String::from_utf8_lossy(&user.name)))?;
    Some(format!(
        "they would delete the user {}",
        String::from_utf8_lossy(&deleted.name)
    ))
}

/// Whether the user comes from `spec.clients`.
pub(super) fn is_managed(user: &User) -> bool {
    let name = String::from_utf8_lossy(&user.name);
    user.roles.contains(&role_of(&name)) && !ADMINISTRATORS.contains(&&*name)
}

/// A client whose certificate names no user.
pub(super) fn login_client(spec: &EtcdClusterSpec) -> Option<&ClusterClient> {
    let is_required = |password: &ClientPassword| password.required == Some(true);
    spec.clients
        .iter()
        .find(|client| client.password.as_ref().is_some_and(is_required))
}

/// The sizes stay, because users most often edit those.
fn without_defaults(spec: &EtcdClusterSpec) -> anyhow::Result<Value> {
    let (mut written, defaults) = (
        serde_json::to_value(spec)?,
        serde_json::to_value(EtcdClusterSpec::default())?,
    );
    if let Some(fields) = written.as_object_mut() {
        for (name, field) in fields.iter_mut() {
            if let Some(inner) = field.as_object_mut() {
                inner.retain(|inner_name, value| defaults[name].get(inner_name) != Some(value));
            }
        }
        fields.retain(|name, value| {
            defaults
                .get(name)
                .is_none_or(|default| value != default && *value != json!({}))
        });
    }
    written["replicas"] = spec.replicas.into();
    written["storage"]["size"] = json!(spec.storage.size);
    Ok(written)
}

/// The name and the spec of a policy of the cluster `cluster`.
fn policy(
    cluster: &str,
    (name, spec): (&str, &EtcdBackupSpec),
    store: &Store,
    manifest: &Manifest,
) -> anyhow::Result<(String, EtcdBackupSpec)> {
    let name = if cluster == manifest.cluster {
        name.to_owned()
    } else {
        policy_name(cluster, name)
    };
    let spec = EtcdBackupSpec {
        cluster_ref: Some(NameRef {
            name: cluster.to_owned(),
        }),
        destination: destination(store, manifest)?,
        suspend: Some(true),
        ..spec.clone()
    };
    match convert::check_backup(&EtcdBackup::new(&name, spec.clone())).first() {
        Some(error) => bail!("{error}"),
        None => Ok((name, spec)),
    }
}

/// The named store, with the prefix that the old policy had. The user may have named a directory above it, the
/// cluster's directory below it, or one snapshot.
fn destination(store: &Store, manifest: &Manifest) -> anyhow::Result<Store> {
    let mut store = store.clone();
    let mut directories = Vec::from_iter(manifest.artifact.split('/'));
    directories.pop();
    let is_in_own_directory = directories.pop() == Some(&manifest.cluster);
    match store.object_names_mut() {
        Some(names) if is_in_own_directory => {
            (*names.key, *names.prefix) = (None, Some(directories.join("/")).filter(|prefix| !prefix.is_empty()));
        }
        _ => ensure!(
            is_in_own_directory && directories.is_empty(),
            "--source is not the destination of a policy"
        ),
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::recovery::restore::Fetched;
    use crate::planner::capacity;

    #[test]
    fn quota_and_volume_fit_any_data() {
        for bytes in [0, 4 << 30, (4 << 30) + 1, 100 << 30] {
            let quota = quota_gib(bytes) << 30;
            assert!(
                quota >= 2 * bytes && 2 * quota >= capacity::needed_for(quota),
                "{bytes}"
            );
        }
        assert_eq!((quota_gib(1), quota_gib((4 << 30) + 1)), (8, 9));
    }

    #[test]
    fn settings_that_would_delete_a_user_are_not_used() {
        let user = |name: &str| User {
            name: name.to_owned().into(),
            password: "hash".into(),
            roles: vec![role_of(name)],
            ..User::default()
        };
        let restored = |auth: &str, users: &[&str]| {
            let stored = serde_yaml::from_str(&format!(
                "{{replicas: 5, auth: {{enabled: {auth}}}, clients: [{{name: a}}]}}"
            ));
            let users = Some(users.iter().copied().map(user).collect());
            let content = Content {
                fetched: Fetched::default(),
                manifest: None,
                settings: None,
                keys: 1,
                bytes: 1,
                users,
            };
            let spec = cluster_spec("db", Some(&stored.unwrap()), &content, &mut Vec::new()).unwrap();
            (spec.replicas, spec.auth.is_some(), spec.clients[0].name.clone())
        };
        assert_eq!(restored("true", &["a"]), (5, true, "a".to_owned()));
        assert_eq!(restored("true", &["a", "b"]), (5, false, "db-users".to_owned()));
        assert_eq!(restored("false", &["a"]), (5, false, "db-users".to_owned()));
    }
}
