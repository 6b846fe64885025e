//! The YAML configuration file. Its keys are flag names, except for sections with TLS files and socket options (etcd
//! server/embed/config.go, configYAML).
//!
//! Invariants:
//! - Unknown keys are ignored, as in etcd, unless that would [leave a port open](open_ports). Case does not matter. A
//!   value of the wrong type is an error that names the key.
//! - Durations are integers in nanoseconds, as in etcd, or strings in Go's syntax.

use super::error::invalid;
use super::open_ports::{self, IgnoredDemand};
use super::yaml::{self, Value};
use super::{Config, Error, TlsFiles, flag};

/// Flags that are ignored in a file.
const COMMAND_LINE_ONLY: &[&str] = &[
    "config-file",
    "version",
    "raft-read-timeout",
    "raft-write-timeout",
    "socket-reuse-port",
    "socket-reuse-address",
];

/// `beside` are the demands of flags and variables, which the file replaces.
pub(super) fn read(path: &str, beside: Vec<IgnoredDemand>) -> Result<Config, Error> {
    let bytes = std::fs::read(path).map_err(|error| invalid!("open {path}: {error} (--config-file)"))?;
    let text = user_text::decode(&bytes).map_err(|error| invalid!("{path}: {error} (--config-file)"))?;
    parse(&text, beside).map_err(|error| invalid!("{path}: {error}"))
}

pub(super) fn parse(text: &str, mut ignored: Vec<IgnoredDemand>) -> Result<Config, Error> {
    let mut config = Config::default();
    let keys = match yaml::parse(text).map_err(|error| describe(text, &error))? {
        Value::Map(keys) => keys,
        Value::Null => Vec::new(),
        _ => return Err(not_a_map(text)),
    };
    let default_cluster = config.initial_cluster.clone();
    for (key, value) in &keys {
        let key = key.to_ascii_lowercase();
        ignored.extend(demand(format!("the top-level key {key}"), &key, value, false));
        match key.as_str() {
            "client-transport-security" => parse_tls_section(&key, value, &mut config.client_tls, &mut ignored)?,
            "peer-transport-security" => parse_tls_section(&key, value, &mut config.peer_tls, &mut ignored)?,
            // A misspelled TLS section.
            _ if key.contains("security") => {
                let is_for_peers = key.starts_with("peer");
                for (inner, value) in section(&key, value).unwrap_or_default() {
                    ignored.extend(demand(format!("{key}.{inner}"), &inner, &value, is_for_peers));
                }
            }
            "socket-options" => parse_socket_options(&key, value, &mut config)?,
            "discovery-config" => parse_discovery(&key, value, &mut config)?,
            // etcd 3.6 spells this key differently from its flag.
            "experimental-snapshot-catch-up-entries" => set(&mut config, "snapshot-catchup-entries", value)?,
            // As in etcd, the value is not validated in a file.
            "v2-deprecation" => config.drops_v2_keys = value.text().is_some_and(|stage| flag::drops_v2_keys(&stage)),
            // The flags have no effect in a file, except for these two.
            "discovery-srv" | "discovery-srv-name" => set(&mut config, &key, value)?,
            _ if key.starts_with("discovery-") || COMMAND_LINE_ONLY.contains(&key.as_str()) || is_tls_flag(&key) => {}
            _ => set(&mut config, &key, value)?,
        }
    }
    if (!config.discovery_srv.is_empty() || !config.discovery_endpoints.is_empty())
        && config.initial_cluster == default_cluster
    {
        config.initial_cluster.clear();
    }
    open_ports::check(&config, &ignored)?;
    Ok(config)
}

fn demand(place: String, key: &str, value: &Value, in_peer_section: bool) -> Option<IgnoredDemand> {
    let value = to_flag_value(flag::Kind::Bool, value).or_else(|| to_flag_value(flag::Kind::List, value))?;
    IgnoredDemand::find(place, &key.replace('_', "-"), &value, in_peer_section)
}

/// A space that is none joins a key and its value to one text.
fn not_a_map(text: &str) -> Error {
    let problem = "the file must be a map of flag names to values";
    let lines = 1..=text.lines().count();
    match lines.into_iter().find_map(|line| user_text::yaml_mistake(text, line)) {
        Some((line, mistake)) => invalid!("{problem}: line {line} {mistake}"),
        None => invalid!("{problem}"),
    }
}

fn describe(text: &str, error: &serde_yaml::Error) -> Error {
    let line = error.location().map_or(1, |location| location.line());
    match user_text::yaml_mistake(text, line) {
        Some((line, problem)) => invalid!("error unmarshaling YAML: line {line} {problem} ({error})"),
        None => invalid!("error unmarshaling YAML: {error}"),
    }
}

/// Sets a flag, if there is one with this name.
fn set(config: &mut Config, key: &str, value: &Value) -> Result<(), Error> {
    // Of the flags that `--help` omits, only the names of etcd 3.6 have an effect.
    let has_effect = |flag: &&flag::Flag| !flag.help.is_empty() || key.starts_with("experimental-");
    let Some(flag) = flag::find(key).filter(has_effect) else {
        return Ok(());
    };
    if *value == Value::Null {
        return Ok(());
    }
    let value =
        to_flag_value(flag.kind, value).ok_or_else(|| invalid!("{key}: expected {}", expected_type(flag.kind)))?;
    if value.is_empty() && (flag.kind == flag::Kind::List || key == "initial-cluster-state") {
        return Ok(());
    }
    flag.set(config, &value)
        .map_err(|error| invalid!("invalid value {value:?} for {key}: {error}"))
}

/// Whether a flag belongs to one of the TLS sections, and is ignored outside of it.
fn is_tls_flag(key: &str) -> bool {
    let base = key.strip_prefix("peer-").unwrap_or(key);
    matches!(
        base,
        "cert-file"
            | "key-file"
            | "client-cert-auth"
            | "client-cert-file"
            | "client-key-file"
            | "client-crl-file"
            | "crl-file"
            | "trusted-ca-file"
            | "auto-tls"
            | "cert-allowed-cn"
            | "cert-allowed-hostname"
            | "client-cert-allowed-hostname"
            | "skip-client-san-verification"
    )
}

fn expected_type(kind: flag::Kind) -> &'static str {
    match kind {
        flag::Kind::Bool => "true or false",
        flag::Kind::Duration => "an integer in nanoseconds",
        flag::Kind::Number => "a number",
        flag::Kind::List => "a list or a comma-separated string",
        flag::Kind::Text => "a string",
    }
}

/// Converts a value to the syntax of the command line, or returns `None` if it has the wrong type.
fn to_flag_value(kind: flag::Kind, value: &Value) -> Option<String> {
    match (kind, value) {
        (flag::Kind::Bool, _) => value.boolean().map(|on| on.to_string()),
        (flag::Kind::Number, _) => value.integer().map(|number| number.to_string()),
        (flag::Kind::Duration, Value::Text(text)) => Some(text.clone()),
        (flag::Kind::Duration, _) => value.integer().map(|nanos| format!("{nanos}ns")),
        (flag::Kind::List, Value::List(_)) => value.texts().map(|texts| texts.join(",")),
        (flag::Kind::List | flag::Kind::Text, _) => value.text(),
    }
}

/// The entries of a section, with lower-case keys and without null values.
fn section(name: &str, value: &Value) -> Result<Vec<(String, Value)>, Error> {
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Map(entries) => {
            let entries = entries.iter().filter(|(_, value)| *value != Value::Null);
            Ok(entries
                .map(|(key, value)| (key.to_ascii_lowercase(), value.clone()))
                .collect())
        }
        _ => Err(invalid!("invalid {name}")),
    }
}

fn parse_tls_section(
    name: &str,
    value: &Value,
    files: &mut TlsFiles,
    ignored: &mut Vec<IgnoredDemand>,
) -> Result<(), Error> {
    for (key, value) in section(name, value)? {
        let wrong_type = |expected: &str| invalid!("{name}.{key}: expected {expected}");
        let text = || value.text().ok_or_else(|| wrong_type("a string"));
        let boolean = || value.boolean().ok_or_else(|| wrong_type("true or false"));
        let list = || value.texts().ok_or_else(|| wrong_type("a list of strings"));
        match key.as_str() {
            "cert-file" => files.cert_file = text()?,
            "key-file" => files.key_file = text()?,
            "client-cert-file" => files.client_cert_file = text()?,
            "client-key-file" => files.client_key_file = text()?,
            "client-cert-auth" => files.client_cert_auth = boolean()?,
            "trusted-ca-file" => files.trusted_ca_file = text()?,
            "auto-tls" => files.auto = boolean()?,
            "allowed-cn" => files.allowed_cns = list()?,
            "allowed-hostname" => files.allowed_hostnames = list()?,
            "skip-client-san-verification" => files.skip_client_san_verification = boolean()?,
            _ => ignored.extend(demand(format!("{name}.{key}"), &key, &value, name.starts_with("peer-"))),
        }
    }
    Ok(())
}

fn parse_socket_options(name: &str, value: &Value, config: &mut Config) -> Result<(), Error> {
    for (key, value) in section(name, value)? {
        let option = match key.as_str() {
            "reuse-port" => &mut config.socket_reuse_port,
            "reuse-address" => &mut config.socket_reuse_address,
            _ => continue,
        };
        *option = value
            .boolean()
            .ok_or_else(|| invalid!("{name}.{key}: expected true or false"))?;
    }
    Ok(())
}

fn parse_discovery(name: &str, value: &Value, config: &mut Config) -> Result<(), Error> {
    for (key, value) in section(name, value)? {
        match key.as_str() {
            "token" => config.discovery_token = value.text().unwrap_or_default(),
            "endpoints" => config.discovery_endpoints = value.texts().unwrap_or_default(),
            _ => {}
        }
    }
    Ok(())
}
