//! Loads a [`Config`].
//!
//! Invariants:
//! - A configuration file replaces all flags and environment variables. Without one, setting both a flag and its
//!   variable is an error, as in etcd.
//! - Loading reads the arguments, the environment and at most one file, and has no side effects.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::open_ports::IgnoredDemand;
use super::{Config, DEFAULT_INITIAL_CLUSTER, Error, Nanos, file, flag, validate};

/// With these, the scripts in Bitnami's image enable authentication.
const ROOT_PASSWORD_VARIABLES: [&str; 2] = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];

/// What the command line requests.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)]
pub enum Invocation {
    Run { config: Config, notices: Vec<Notice> },
    Version,
    Help,
}

/// A message to log once logging is initialized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub is_warning: bool,
    pub message: String,
    pub fields: Vec<(&'static str, String)>,
}

impl Notice {
    pub(super) fn info(message: impl Into<String>, fields: Vec<(&'static str, String)>) -> Notice {
        Notice {
            is_warning: false,
            message: message.into(),
            fields,
        }
    }

    pub(super) fn warning(message: impl Into<String>, fields: Vec<(&'static str, String)>) -> Notice {
        Notice {
            is_warning: true,
            message: message.into(),
            fields,
        }
    }
}

/// Loads the configuration from the arguments (without the program's name), the environment and the configuration file.
pub fn load(arguments: &[String], environment: &[(String, String)]) -> Result<Invocation, Error> {
    let mut config = Config::default();
    let command_line = flag::parse(&mut config, arguments)?;
    if command_line.help {
        return Ok(Invocation::Help);
    }
    if let Some(argument) = command_line.positional.first() {
        if ["gateway", "grpc-proxy"].contains(&argument.as_str()) {
            return Err(Error::Invalid(format!(
                "{argument:?} is not supported by this server: use upstream's etcd for it"
            )));
        }
        return Err(Error::Invalid(format!("{argument:?} is not a valid flag")));
    }
    if command_line.version {
        return Ok(Invocation::Version);
    }

    let mut notices = Vec::new();
    let file_variable = environment
        .iter()
        .find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
    let path = command_line
        .config_file
        .clone()
        .or_else(|| file_variable.map(|(_, value)| value.clone()));
    match path {
        Some(path) => {
            config = file::read(&path, demands(&config, environment))?;
            notices.push(Notice::info(
                "loaded server configuration, other configuration command line flags and environment variables will \
                 be ignored if provided",
                vec![("path", path)],
            ));
        }
        None => {
            let mut set = command_line.flags;
            apply_environment(&mut config, environment, &mut set, &mut notices)?;
            apply_flag_dependent_defaults(&mut config, &set);
            for (flag, message) in flag::DEPRECATED {
                if set.contains(flag) {
                    notices.push(Notice::warning(*message, vec![]));
                }
            }
        }
    }

    // Whoever sets one of these variables expects authentication, which Bitnami's image would enable and this server
    // does not. It is recorded even with a configuration file, so that the start can report this.
    let is_set = |variable: &&str| {
        environment
            .iter()
            .any(|(name, value)| name == variable && !value.is_empty())
    };
    config.root_password_variable = ROOT_PASSWORD_VARIABLES.into_iter().find(is_set);

    apply_derived_defaults(&mut config, &mut notices);
    validate::validate(&config, &mut notices)?;
    Ok(Invocation::Run { config, notices })
}

/// The flags and variables that demand certificates. `flags` has the settings of the command line.
fn demands(flags: &Config, environment: &[(String, String)]) -> Vec<IgnoredDemand> {
    let mut found = Vec::new();
    for (prefix, files) in [("", &flags.client_tls), ("peer-", &flags.peer_tls)] {
        let hostnames = if prefix.is_empty() {
            "client-cert-allowed-hostname"
        } else {
            "cert-allowed-hostname"
        };
        for (name, value) in [
            ("client-cert-auth", files.client_cert_auth.to_string()),
            ("trusted-ca-file", files.trusted_ca_file.clone()),
            ("cert-allowed-cn", files.allowed_cns.concat()),
            (hostnames, files.allowed_hostnames.concat()),
        ] {
            let name = format!("{prefix}{name}");
            found.extend(IgnoredDemand::find(
                format!("--{name} beside this file"),
                &name,
                &value,
                false,
            ));
        }
    }

    for (variable, value) in environment {
        let name = variable.strip_prefix("ETCD_").unwrap_or_default();
        let name = name.to_ascii_lowercase().replace('_', "-");
        // Other programs, such as Calico, are given their own CA in variables with this prefix.
        if flag::find(&name).is_some() {
            found.extend(IgnoredDemand::find(
                format!("{variable} beside this file"),
                &name,
                value,
                false,
            ));
        }
    }
    found
}

/// Sets flags from `ETCD_*` variables (etcd pkg/flags.SetFlagsFromEnv).
fn apply_environment(
    config: &mut Config,
    environment: &[(String, String)],
    set: &mut BTreeSet<&'static str>,
    notices: &mut Vec<Notice>,
) -> Result<(), Error> {
    for (name, value) in environment {
        let Some(suffix) = name.strip_prefix("ETCD_") else {
            continue;
        };
        // etcd reads this variable although it is not a flag, so it is not reported as unrecognized.
        if name == "ETCD_UNSUPPORTED_ARCH" {
            continue;
        }
        // The password must not be logged.
        if ROOT_PASSWORD_VARIABLES.contains(&name.as_str()) {
            continue;
        }
        // This variable would otherwise be taken for the `--version` flag.
        if name == "ETCD_VERSION" {
            notices.push(Notice::warning(
                "cannot set special environment variable",
                vec![("key", name.clone()), ("value", value.clone())],
            ));
            continue;
        }

        let flag_name = suffix.to_ascii_lowercase().replace('_', "-");
        match flag::find(&flag_name) {
            // Only the exact spelling counts: the conversion above would also accept lower case and dashes.
            Some(flag) if environment_variable(flag.name) == *name => {
                if set.contains(flag.name) {
                    return Err(Error::Invalid(format!(
                        "conflicting environment variable is shadowed by corresponding command-line flag \
                         (either unset environment variable {name} or remove --{})",
                        flag.name
                    )));
                }
                if value.is_empty() {
                    continue;
                }

                flag.set(config, value)
                    .map_err(|error| Error::Invalid(format!("invalid value {value:?} for {name}: {error}")))?;
                set.insert(flag.name);
                notices.push(Notice::info(
                    "recognized and used environment variable",
                    vec![("variable-name", name.clone()), ("variable-value", value.clone())],
                ));
            }
            _ => notices.push(Notice::warning(
                "unrecognized environment variable",
                vec![("environment-variable", format!("{name}={value}"))],
            )),
        }
    }
    Ok(())
}

/// The variable that sets a flag.
fn environment_variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Defaults that depend on which flags are set.
fn apply_flag_dependent_defaults(config: &mut Config, set: &BTreeSet<&'static str>) {
    if set.contains("listen-client-urls") && !set.contains("advertise-client-urls") {
        config.advertise_client_urls.clear();
    }
    let discovery = !config.discovery_srv.is_empty()
        || !config.discovery_srv_name.is_empty()
        || !config.discovery_endpoints.is_empty();
    if discovery && !set.contains("initial-cluster") {
        config.initial_cluster.clear();
    }
}

/// Defaults that depend on other settings, and minimum values.
fn apply_derived_defaults(config: &mut Config, notices: &mut Vec<Notice>) {
    // The default initial cluster lists only a member named "default", so a member with another name would not find
    // itself in it.
    if config.name != "default" && config.initial_cluster == DEFAULT_INITIAL_CLUSTER {
        let name = if config.name.is_empty() {
            "default"
        } else {
            &config.name
        };
        let pairs: Vec<String> = config
            .initial_advertise_peer_urls
            .iter()
            .map(|url| format!("{name}={url}"))
            .collect();
        config.initial_cluster = pairs.join(",");
    }

    if config.data_dir.as_os_str().is_empty() {
        config.data_dir = PathBuf::from(format!("{}.etcd", config.name));
        notices.push(Notice::warning(
            "'data-dir' was empty; using default",
            vec![("data-dir", config.data_dir.display().to_string())],
        ));
    }

    let min = Nanos::from_secs(5);
    for (flag, value) in [
        ("raft-read-timeout", &mut config.raft_read_timeout),
        ("raft-write-timeout", &mut config.raft_write_timeout),
    ] {
        if *value < min {
            *value = min;
            notices.push(Notice::info(
                format!("{flag} increased to minimum value: {min}"),
                vec![],
            ));
        }
    }
}
