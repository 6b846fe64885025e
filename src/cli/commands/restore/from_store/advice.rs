//! What the user must know about a cluster that is restored from a store alone.

use super::Content;
use super::objects::{Objects, is_managed, login_client};
use crate::api::EtcdClusterSpec;
use crate::api::clients::ClusterClient;
use crate::api::etcd_cluster::DeletionPolicy;
use crate::api::parts::Store;
use crate::backup::artifact::seal;
use crate::backup::jobs::mounts;
use crate::cli::commands::Selection;
use crate::cli::commands::table::bytes;
use crate::planner::access::ADMINISTRATORS;
use crate::system::shell::quoted;
use proto::authpb::User;
use std::collections::BTreeSet;
use std::path::PathBuf;

const USERS_MAX: usize = 50;
/// The user that the certificate in the Secret `<cluster>-client` names.
const CLIENT: &str = "client";

pub(super) fn lines(
    objects: &Objects,
    store: &Store,
    key_files: &[PathBuf],
    content: &Content,
    selection: &Selection,
) -> Vec<String> {
    let Objects { name, spec, .. } = objects;
    let mut lines = vec![
        format!("{name} will restore {}", content.fetched),
        format!(
            "the data has {} keys, and takes {}: the quota is {}, and each volume has {}",
            content.keys,
            bytes(content.bytes),
            spec.quota(),
            spec.storage.size
        ),
    ];
    if content.manifest.is_none() {
        lines.push("a member's database file, unlike a snapshot, needs bootstrap.restore.skipHashCheck".to_owned());
    }

    lines.extend(objects.notes.iter().cloned());
    lines.extend(prerequisites(store, key_files));
    lines.extend(
        referenced_secrets(spec)
            .map(|secret| format!("the Secret {secret} must exist in the cluster's namespace, as it was")),
    );
    lines.extend(grants(spec));
    lines.extend(certificates(name, spec));
    if spec.auth.as_ref().is_some_and(|auth| auth.enabled) {
        lines.extend(managed_users(spec, content));
    } else if let Some(users) = &content.users {
        lines.extend(authentication(name, spec, users));
    }
    lines.extend(policies(objects, selection));
    lines.push("nothing is restored until you apply the manifest".to_owned());
    lines
}

fn policies(objects: &Objects, selection: &Selection) -> Vec<String> {
    if objects.policies.is_empty() {
        return vec![format!(
            "{} has no backup policy yet: create an EtcdBackup for it",
            objects.name
        )];
    }
    let namespace = selection
        .namespace
        .iter()
        .map(|namespace| format!(" -n {}", quoted(namespace)));
    let options = String::from_iter(namespace) + &selection.kubectl_options();
    let resume = objects.policies.iter().map(|policy| {
        let name = quoted(policy["metadata"]["name"].as_str().unwrap_or_default());
        format!(r#"  kubectl patch etcdbackup {name} --type=merge -p '{{"spec":{{"suspend":null}}}}'{options}"#)
    });
    let why = format!(
        "{} is not backed up yet, because this may be a drill. Once the original cluster is gone, run:",
        objects.name
    );
    let mut lines = Vec::from_iter(std::iter::once(why).chain(resume));
    if objects.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete {
        lines.push("until then, its deletion waits for a final backup. Before you delete a drill, run:".to_owned());
        lines.push(format!(
            r#"  kubectl patch etcdcluster.quorate.dev {} --type=merge -p '{{"spec":{{"deletionPolicy":"Delete"}}}}'{options}"#,
            quoted(&objects.name)
        ));
    }
    lines
}

/// What the settings take from outside the cluster, and hand to its users. Whoever can write to the store may have
/// chosen it, and only the user knows whether the cluster had it.
fn grants(spec: &EtcdClusterSpec) -> Vec<String> {
    let mut grants = Vec::new();
    for (field, side) in [("tls.client", &spec.tls.client), ("tls.peer", &spec.tls.peer)] {
        if let Some(manager) = side.as_ref().and_then(|side| side.cert_manager.as_ref()) {
            let issuer = &manager.issuer_ref;
            grants.push(format!(
                "  {field} gets certificates from the {} {}",
                issuer.kind, issuer.name
            ));
        }
    }
    if let Some(secret) = spec
        .auth
        .as_ref()
        .and_then(|auth| auth.root_password_secret_ref.as_ref())
    {
        grants.push(format!(
            "  {} of the Secret {} becomes root's password",
            secret.key, secret.name
        ));
    }
    for client in &spec.clients {
        if let Some(secret) = client
            .password
            .as_ref()
            .and_then(|password| password.secret_ref.as_ref())
        {
            grants.push(format!(
                "  {} of the Secret {} is copied to the Secret {}, as the password of {}",
                secret.key,
                secret.name,
                secret_of(client),
                client.name
            ));
        }
    }
    if !grants.is_empty() {
        grants.insert(
            0,
            "warning: these stored settings grant access, so check that they are yours:".to_owned(),
        );
    }
    grants
}

/// The user's own Secrets that a spec names.
fn referenced_secrets(spec: &EtcdClusterSpec) -> impl Iterator<Item = &String> {
    let mut names = BTreeSet::new();
    for side in spec.tls.client.iter().chain(&spec.tls.peer) {
        let ca = side.cert_manager.iter().flat_map(|issuer| &issuer.ca_secret_ref);
        names.extend(
            side.secret_ref
                .iter()
                .chain(&side.client_secret_ref)
                .chain(ca)
                .map(|secret| &secret.name),
        );
    }
    if let Some(auth) = &spec.auth {
        let key = auth.token.iter().flat_map(|token| &token.key_secret_ref);
        let passwords = spec
            .clients
            .iter()
            .filter_map(|client| client.password.as_ref()?.secret_ref.as_ref());
        names.extend(
            auth.root_password_secret_ref
                .iter()
                .chain(key)
                .chain(passwords)
                .map(|secret| &secret.name),
        );
    }
    names.into_iter()
}

fn certificates(name: &str, spec: &EtcdClusterSpec) -> Option<String> {
    if spec.tls.insecure {
        return Some(format!(
            "warning: {name} has no TLS, because its settings say tls.insecure"
        ));
    }
    let side = spec.tls.client.as_ref();
    side.is_none_or(|side| side.cert_manager.is_none() && side.secret_ref.is_none())
        .then(|| {
            format!(
                "the CA is new, so earlier certificates do not work, and every client must load its Secret again. That \
                 is not so for the CA and the passwords if the namespace still has their Secret {name}-kept-*. Give \
                 {name}-client and {name}-apiserver only to administrators"
            )
        })
}

fn secret_of(client: &ClusterClient) -> &String {
    client.secret.name.as_ref().unwrap_or(&client.name)
}

/// What `auth.enabled` does to the users of the data.
fn managed_users(spec: &EtcdClusterSpec, content: &Content) -> Vec<String> {
    let mut lines = vec!["the manifest has the cluster's authentication and clients, and deletes no user".to_owned()];
    let replaced = |user: &str, secret: &str, field: &str| {
        format!(
            "  the generated password of {user} will be replaced. To keep it, first restore {secret} under \
             another name, and name that in {field}"
        )
    };

    let mut users = content.users.iter().flatten();
    let has_root_password = users.any(|user| user.name == "root".as_bytes() && !user.password.is_empty());
    let auth = spec
        .auth
        .as_ref()
        .filter(|auth| auth.root_password_secret_ref.is_none());
    let uses_passwords = auth.is_some_and(|auth| {
        let lacks_certificates = spec
            .tls
            .client
            .iter()
            .any(|side| !side.client_cert_auth || side.secret_ref.is_some());
        spec.tls.insecure
            || lacks_certificates
            || auth.token.is_some()
            || spec.clients.iter().any(|client| client.password.is_some())
    });
    if let Some(manifest) = content
        .manifest
        .as_ref()
        .filter(|_| has_root_password && uses_passwords)
    {
        lines.push(replaced(
            "root",
            &format!("the Secret {}-root", manifest.cluster),
            "auth.rootPasswordSecretRef",
        ));
    }
    let stored = content.settings.as_ref().and_then(|settings| settings.as_ref().ok());
    for client in &spec.clients {
        if client
            .password
            .as_ref()
            .is_some_and(|password| password.secret_ref.is_none())
        {
            let secret = if stored.is_some_and(|settings| settings.omits_secret_of(&client.name)) {
                "that client's Secret".to_owned()
            } else {
                format!("the Secret {}", secret_of(client))
            };
            lines.push(replaced(&client.name, &secret, "its password.secretRef"));
        }
    }
    lines
}

/// What must exist before the cluster can read the store.
fn prerequisites(store: &Store, key_files: &[PathBuf]) -> Vec<String> {
    let mut lines = Vec::new();
    for (field, secret) in mounts::secrets(store) {
        let content = match field {
            "encryptionSecretRef" if !key_files.is_empty() => format!(": {}", create_key_secret(&secret, key_files)),
            "s3.credentialsSecretRef" => ", with accessKeyID and secretAccessKey".to_owned(),
            _ if field.ends_with("caSecretRef") => ", with ca.crt".to_owned(),
            _ => format!(", as for the {field} of an EtcdBackup"),
        };
        lines.push(format!(
            "the Secret {secret} must exist in the cluster's namespace{content}"
        ));
    }

    if let Some((s3, endpoint)) = store.s3.as_ref().and_then(|s3| Some((s3, s3.endpoint.as_ref()?))) {
        lines.push(format!("the cluster's pods must be able to reach {endpoint}"));
        if endpoint.starts_with("https://") && s3.ca_secret_ref.is_none() {
            lines.push("if it has a private CA, add s3.caSecretRef to the manifest's source".to_owned());
        }
    }
    if store.directory.is_some() {
        lines.push("only `quorate local` can read a directory: on Kubernetes, use a bucket or a pvc".to_owned());
    }
    lines
}

fn create_key_secret(secret: &str, files: &[PathBuf]) -> String {
    let mut command = format!("kubectl create secret generic {secret}");
    for (index, file) in files.iter().enumerate() {
        let suffix = if index == 0 { String::new() } else { format!(".{index}") };
        let file = quoted(&file.to_string_lossy());
        command += &format!(" --from-file={}{suffix}={file}", seal::ENTRY);
    }
    command
}

/// How the users of the data connect to a cluster without `auth`.
fn authentication(name: &str, spec: &EtcdClusterSpec, users: &[User]) -> Vec<String> {
    let has_password = |user: &&User| !user.password.is_empty();
    let mut lines =
        vec!["the data has authentication. The manifest deletes no user, and changes no password".to_owned()];

    let with_password = Vec::from_iter(users.iter().filter(has_password));
    if !with_password.is_empty() {
        lines.push(format!("  users with a password: {}", names(&with_password)));
    }
    if let Some(secret) = login_client(spec).map(secret_of) {
        lines.push(format!("  they log in as before, and open the connection with the files of the Secret {secret}, which name no user:"));
        lines.push(format!(
            "    etcdctl --endpoints https://{name}:2379 --cacert ca.crt --cert tls.crt --key tls.key --user USER get KEY"
        ));
    }
    // `spec.clients` rejects these names.
    let is_reserved = |user: &&User| ADMINISTRATORS.iter().any(|name| user.name == name.as_bytes());
    let without_password = Vec::from_iter(users.iter().filter(|user| !has_password(user) && !is_reserved(user)));
    if !without_password.is_empty() {
        lines.push(format!("  users with only a certificate: {}", names(&without_password)));
        lines.push("  an entry with a user's name in spec.clients issues its new certificate".to_owned());
    }

    let client = users.iter().find(|user| user.name == CLIENT.as_bytes());
    lines.push(match client.filter(|client| !client.roles.is_empty()) {
        Some(client) => format!(
            "  without a login, {name}-client has the roles {}, so give it only to clients that may have them",
            client.roles.join(", ")
        ),
        None => {
            format!("  without a login, {name}-client is refused, because the data has no user {CLIENT} with a role")
        }
    });

    let managed = Vec::from_iter(users.iter().filter(|user| is_managed(user)));
    let mut warning =
        "  before you set spec.auth.enabled, put root's password into auth.rootPasswordSecretRef".to_owned();
    if !managed.is_empty() {
        warning += &format!(
            ", and describe {} in spec.clients, with permissions and password.secretRef",
            names(&managed)
        );
    }
    lines.push(warning + ": otherwise it changes passwords and deletes users");
    lines
}

fn names(users: &[&User]) -> String {
    let listed = users
        .iter()
        .take(USERS_MAX)
        .map(|user| String::from_utf8_lossy(&user.name));
    let listed = Vec::from_iter(listed).join(", ");
    match users.len().saturating_sub(USERS_MAX) {
        0 => listed,
        others => format!("{listed}, and {others} more"),
    }
}
