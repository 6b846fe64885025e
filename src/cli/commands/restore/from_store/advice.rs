//! What the user must know about a cluster that is restored from a store alone.

use super::Content;
use crate::api::parts::Store;
use crate::backup::artifact::seal;
use crate::backup::jobs::mounts;
use crate::cli::commands::table::bytes;
use crate::planner::access::role_of;
use crate::system::shell::quoted;
use proto::authpb::User;
use serde_json::Value;
use std::path::PathBuf;

const USERS_MAX: usize = 50;
/// The user that the certificate in the Secret `<cluster>-client` names.
const CLIENT: &str = "client";

/// `name` and `manifest` are those of the new cluster.
pub(super) fn lines(
    name: &str,
    manifest: &Value,
    store: &Store,
    key_files: &[PathBuf],
    content: &Content,
) -> Vec<String> {
    let text = |pointer| manifest.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let mut lines = vec![
        format!("{name} will restore {}", content.fetched),
        format!(
            "the data has {} keys, and takes {}: the quota is {}, and each volume has {}",
            content.keys,
            bytes(content.bytes),
            text("/spec/options/quotaBackendBytes"),
            text("/spec/storage/size")
        ),
    ];
    if content.manifest.is_none() {
        lines.push("a member's database file, unlike a snapshot, needs bootstrap.restore.skipHashCheck".to_owned());
    }

    lines.extend(prerequisites(store, key_files));
    lines.push(format!(
        "the CA is new, so clients need the ca.crt and the certificate of the Secret {name}-client, or of \
         {name}-apiserver. Earlier certificates do not work"
    ));
    if let Some(users) = &content.users {
        lines.extend(authentication(name, users));
    }
    lines.push(format!("{name} has no backup policy yet: create an EtcdBackup for it"));
    lines.push("nothing is restored until you apply the manifest".to_owned());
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

fn authentication(name: &str, users: &[User]) -> Vec<String> {
    let has_password = |user: &&User| !user.password.is_empty();
    let mut lines =
        vec!["the data has authentication. The manifest deletes no user, and changes no password".to_owned()];

    let with_password = Vec::from_iter(users.iter().filter(has_password));
    if !with_password.is_empty() {
        lines.push(format!("  users with a password: {}", names(&with_password)));
        lines.push(format!(
            "  they log in as before, and open the connection with the files of the Secret {name}-client:"
        ));
        lines.push(format!(
            "    etcdctl --endpoints https://{name}:2379 --cacert ca.crt --cert tls.crt --key tls.key --user USER get KEY"
        ));
    }
    let without_password = Vec::from_iter(users.iter().filter(|user| !has_password(user)));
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

    let is_managed = |user: &&User| user.roles.contains(&role_of(&String::from_utf8_lossy(&user.name)));
    let managed = Vec::from_iter(users.iter().filter(is_managed));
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
