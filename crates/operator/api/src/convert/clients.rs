//! Validation and conversion of `spec.auth`, `spec.clients` and the addresses for clients outside.

use super::Checker;
use crate::clients::{self as api, ClusterClient, KeyAccess, SecretFormat};
use crate::etcd_cluster::Engine;
use crate::etcd_cluster::EtcdClusterSpec;
use crate::parts::SecretKeyRef;
use crate::quantity::Quantity;
use planner::access::{self, ADMINISTRATORS, Access, Permission};
use planner::limits::Limits;
use planner::spec::ExternalAddress;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(600);

pub(super) fn clients(check: &mut Checker, spec: &EtcdClusterSpec) -> Vec<access::Client> {
    let side = spec.tls.client.as_ref();
    let has_auth = spec.auth.as_ref().is_some_and(|auth| auth.enabled);
    let mut names = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    let mut converted = Vec::new();
    for (index, client) in spec.clients.iter().enumerate() {
        let path = format!("spec.clients[{index}]");
        client_name(check, &format!("{path}.name"), &client.name);
        check.require(
            names.insert(&client.name),
            &format!("{path}.name"),
            "is used by another client: choose another one",
        );

        let requires_password = client
            .password
            .as_ref()
            .is_some_and(|password| password.required == Some(true));
        // Without `spec.auth`, the operator leaves the passwords in the data alone, and only issues the certificate.
        let is_only_certificate =
            |password: &&api::ClientPassword| spec.auth.is_none() && requires_password && password.secret_ref.is_none();
        let password = client
            .password
            .as_ref()
            .filter(|password| !is_only_certificate(password));
        check.require(
            password.is_some() || has_client_certificates(spec),
            &format!("{path}.password"),
            api::CERTIFICATE_MESSAGE,
        );
        check.require(
            (password.is_none() || has_auth)
                && (client.password.is_none() || client.secret.format == SecretFormat::Plain),
            &format!("{path}.password"),
            api::PASSWORD_MESSAGE,
        );

        let kamaji = client.secret.format == SecretFormat::Kamaji;
        check.require(
            client.permissions.is_empty() == (kamaji || !has_auth),
            &format!("{path}.permissions"),
            "clients have permissions if, and only if, auth.enabled is true (prefix: \"\" means all keys); format \
             Kamaji has none, because Kamaji manages the users of its tenants",
        );
        check.require(
            !kamaji || side.is_none_or(|side| side.cert_manager.is_none()),
            &format!("{path}.secret.format"),
            "Kamaji needs the CA key, which cert-manager does not provide: use tls.client.selfSigned",
        );

        let secret = secret(client);
        check.require(
            secrets.insert((secret.namespace.clone(), secret.name.clone())),
            &format!("{path}.secret"),
            "is the Secret of another client: choose another name or namespace",
        );

        let certificate_validity = client.certificate_validity.as_ref().map(|validity| {
            let path = format!("{path}.certificateValidity");
            let validity = check.duration(&path, validity);
            check.require(validity.as_secs() >= 60, &path, "must be at least 1m: increase it");
            validity
        });

        converted.push(access::Client {
            certificate_validity,
            limits: limits(check, &format!("{path}.limits"), spec, client),
            name: client.name.clone(),
            permissions: client.permissions.iter().map(permission).collect(),
            password: password.map(|password| password_source(password.secret_ref.as_ref())),
            // Only the planner sets this, during an update of the access settings.
            keeps_named_certificate: false,
            requires_password,
            secret,
        });
    }
    converted
}

fn limits(check: &mut Checker, path: &str, spec: &EtcdClusterSpec, client: &ClusterClient) -> Option<Limits> {
    let limits = client.limits.as_ref()?;
    check.require(spec.engine == Engine::Quorate, path, api::ENGINE_MESSAGE);
    let writable = client
        .permissions
        .iter()
        .filter(|permission| permission.access != KeyAccess::Read);
    let prefixes: Vec<String> = writable.map(|permission| permission.prefix.clone()).collect();
    let has_keys = limits.storage.is_none() || !prefixes.is_empty();
    check.require(has_keys, &format!("{path}.storage"), api::STORAGE_MESSAGE);
    let mut size = |field: &str, quantity: &Option<Quantity>| {
        let path = format!("{path}.{field}");
        let bytes = check.bytes(&path, quantity.as_ref()?);
        check.require(bytes > 0, &path, api::ZERO_LIMIT_MESSAGE);
        Some(bytes)
    };
    let storage_bytes = size("storage", &limits.storage);
    let read_bytes_per_second = size("readBytesPerSecond", &limits.read_bytes_per_second);
    let is_positive = limits.writes_per_second.is_none_or(|writes| writes > 0);
    check.require(is_positive, &format!("{path}.writesPerSecond"), api::ZERO_LIMIT_MESSAGE);
    Some(Limits {
        storage_bytes,
        writes_per_second: limits.writes_per_second.map(i64::unsigned_abs),
        read_bytes_per_second,
        prefixes,
    })
}

/// The prefixes whose reads are logged; `None` without an audit log.
pub(super) fn audit_log(check: &mut Checker, spec: &EtcdClusterSpec) -> Option<Vec<String>> {
    let prefixes = &spec.audit_log.as_ref()?.read_prefixes;
    check.require(spec.engine == Engine::Quorate, "spec.auditLog", api::ENGINE_MESSAGE);
    check.require(
        prefixes.len() <= 32
            && prefixes
                .iter()
                .all(|prefix| (1..=1024).contains(&prefix.chars().count())),
        "spec.auditLog.readPrefixes",
        "has at most 32 prefixes of 1 to 1024 characters: use e.g. / for all keys of Kubernetes",
    );
    Some(prefixes.clone())
}

/// Whether every client gets a certificate of its own, by which members identify it.
fn has_client_certificates(spec: &EtcdClusterSpec) -> bool {
    let side = spec.tls.client.as_ref();
    !spec.tls.insecure && side.is_none_or(|side| side.client_cert_auth && side.secret_ref.is_none())
}

/// The password settings; `None` if certificates identify all users.
pub(super) fn passwords(check: &mut Checker, spec: &EtcdClusterSpec) -> Option<access::Passwords> {
    let auth = spec.auth.as_ref()?;
    let with_certificates = has_client_certificates(spec);
    let is_requested = auth.root_password_secret_ref.is_some()
        || auth.token.is_some()
        || spec.clients.iter().any(|client| client.password.is_some());
    if with_certificates && !is_requested {
        return None;
    }
    check.require(
        !spec.extra_args.contains_key("auth-token"),
        "spec.extraArgs.auth-token",
        "the operator sets this flag for a cluster with passwords: remove it, and use spec.auth.token",
    );
    Some(access::Passwords {
        root: password_source(auth.root_password_secret_ref.as_ref()),
        tokens: tokens(check, &auth.token.clone().unwrap_or_default()),
        with_certificates,
    })
}

fn tokens(check: &mut Checker, token: &api::Token) -> Option<access::SignedTokens> {
    let (key, is_signed) = (token.key_secret_ref.as_ref(), token.kind == api::TokenType::JWT);
    check.require(
        is_signed || (key.is_none() && token.ttl.is_none()),
        "spec.auth.token.type",
        api::SIMPLE_TOKEN_MESSAGE,
    );
    check.require(
        token.sign_method.is_none() || key.is_some(),
        "spec.auth.token.signMethod",
        api::SIGN_METHOD_MESSAGE,
    );
    let ttl = token
        .ttl
        .as_ref()
        .map_or(DEFAULT_TOKEN_TTL, |ttl| check.duration("spec.auth.token.ttl", ttl));
    check.require(ttl.as_secs() >= 10, "spec.auth.token.ttl", api::TOKEN_TTL_MESSAGE);
    let method = match (key, token.sign_method) {
        (None, _) | (_, Some(api::SignMethod::ES256)) => access::SignMethod::ES256,
        (_, None | Some(api::SignMethod::RS256)) => access::SignMethod::RS256,
        (_, Some(api::SignMethod::RS384)) => access::SignMethod::RS384,
        (_, Some(api::SignMethod::RS512)) => access::SignMethod::RS512,
    };
    is_signed.then(|| access::SignedTokens {
        method,
        key: key.map(Into::into),
        ttl,
    })
}

fn password_source(reference: Option<&SecretKeyRef>) -> access::PasswordSource {
    reference.map_or(access::PasswordSource::Generated, |reference| {
        access::PasswordSource::Secret(reference.into())
    })
}

impl From<&SecretKeyRef> for access::SecretKey {
    fn from(reference: &SecretKeyRef) -> access::SecretKey {
        access::SecretKey {
            name: reference.name.clone(),
            key: reference.key.clone(),
        }
    }
}

fn client_name(check: &mut Checker, path: &str, name: &str) {
    let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let plain = name.starts_with(edge) && name.ends_with(edge) && name.chars().all(|c| edge(c) || c == '-');
    check.require(
        plain && name.len() <= 63 && !ADMINISTRATORS.contains(&name),
        path,
        "a client name may contain only a-z, 0-9 and -, and must not be root, client or kube-apiserver-etcd-client, \
         which the operator uses: choose another one",
    );
}

fn permission(permission: &crate::clients::KeyPermission) -> Permission {
    let (key, range_end) = access::prefix_range(permission.prefix.as_bytes());
    Permission {
        access: match permission.access {
            KeyAccess::ReadWrite => Access::ReadWrite,
            KeyAccess::Read => Access::Read,
            KeyAccess::Write => Access::Write,
        },
        key,
        range_end,
    }
}

fn secret(client: &ClusterClient) -> access::ClientSecret {
    let secret = &client.secret;
    access::ClientSecret {
        name: secret.name.clone().unwrap_or_else(|| client.name.clone()),
        namespace: secret.namespace.clone(),
        copied: secret.copied.unwrap_or(secret.format == SecretFormat::ClusterAPI),
        format: match secret.format {
            SecretFormat::Plain => access::SecretFormat::Plain,
            SecretFormat::KubeAPIServer => access::SecretFormat::KubeApiServer,
            SecretFormat::ClusterAPI => access::SecretFormat::ClusterApi,
            SecretFormat::HyperShift => access::SecretFormat::HyperShift,
            SecretFormat::Kamaji => access::SecretFormat::Kamaji,
        },
    }
}

pub(super) fn external_addresses(check: &mut Checker, written: &[String]) -> Vec<ExternalAddress> {
    let path = "spec.service.client.externalAddresses";
    let mut addresses = Vec::new();
    for text in written {
        match external_address(text) {
            Some(address) => addresses.push(address),
            None => check.reject(
                path,
                format!(
                    "{text:?} is not a DNS name or IP address with an optional port: use a value such as \
                     etcd.example.org or etcd.example.org:443, without https://"
                ),
            ),
        }
    }
    addresses
}

/// Certificates are compared by text, so both kinds of hosts have one form only.
fn external_address(text: &str) -> Option<ExternalAddress> {
    let address = |host: &str, port| {
        Some(ExternalAddress {
            host: host.parse::<IpAddr>().ok()?.to_string(),
            port,
        })
    };

    if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once(']')?;
        return match port.strip_prefix(':') {
            Some(port) => address(host, Some(parse_port(port)?)),
            None if port.is_empty() => address(host, None),
            None => None,
        };
    }

    // The colons of a bare IPv6 address must not be taken for the start of a port.
    if text.parse::<IpAddr>().is_ok() {
        return address(text, None);
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(parse_port(port)?)),
        None => (text, None),
    };
    if host.parse::<IpAddr>().is_ok() {
        return address(host, port);
    }

    let label = |label: &str| {
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
        (1..=63).contains(&label.len()) && label.chars().all(plain) && !label.starts_with('-') && !label.ends_with('-')
    };
    // Without the test for a letter, a malformed IPv4 address would pass as a DNS name.
    let is_name = host.len() <= 253 && host.split('.').all(label) && host.contains(|c: char| c.is_ascii_alphabetic());
    is_name.then(|| ExternalAddress {
        host: host.to_ascii_lowercase(),
        port,
    })
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_external_addresses() {
        let read = |text: &str| external_address(text).map(|address| (address.host, address.port));
        let host = |host: &str, port| Some((host.to_owned(), port));
        assert_eq!(read("Etcd.Example.org"), host("etcd.example.org", None));
        assert_eq!(read("etcd.example.org:443"), host("etcd.example.org", Some(443)));
        assert_eq!(read("192.0.2.7:2379"), host("192.0.2.7", Some(2379)));
        assert_eq!(read("2001:DB8:0::1"), host("2001:db8::1", None));
        assert_eq!(read("[2001:db8::1]:443"), host("2001:db8::1", Some(443)));
        for wrong in [
            "https://a.example",
            "a.example:",
            "a.example:0",
            "a.example:70000",
            "a b",
            "[a.example]:1",
            "1.2.3",
            "-a.example",
            "*.example.org",
            "",
        ] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
