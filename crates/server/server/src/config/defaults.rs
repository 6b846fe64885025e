//! Defaults of flags, for `--help`. Flags that are not listed are empty, false or 0 by default.

const DEFAULTS: &[(&str, &str)] = &[
    ("name", "default"),
    ("snapshot-count", "10000"),
    ("heartbeat-interval", "100"),
    ("election-timeout", "1000"),
    ("initial-election-tick-advance", "true"),
    ("listen-peer-urls", "http://localhost:2380"),
    ("listen-client-urls", "http://localhost:2379"),
    ("max-snapshots", "5"),
    ("max-wals", "5"),
    ("quota-backend-bytes", "0"),
    ("quota-compaction", "true"),
    ("avoid-sick-members", "true"),
    ("auto-defrag", "on"),
    ("thread-layout", "auto"),
    ("on-damage", "stop"),
    ("scrub-interval", "1h0m0s"),
    ("client-statistics", "true"),
    ("max-txn-ops", "128"),
    ("max-request-bytes", "1572864"),
    ("max-concurrent-streams", "4294967295"),
    ("grpc-keepalive-min-time", "5s"),
    ("grpc-keepalive-interval", "2h"),
    ("grpc-keepalive-timeout", "20s"),
    ("enable-grpc-gateway", "true"),
    ("snapshot-catchup-entries", "5000"),
    ("initial-advertise-peer-urls", "http://localhost:2380"),
    ("initial-cluster", "default=http://localhost:2380"),
    ("initial-cluster-state", "new"),
    ("initial-cluster-token", "etcd-cluster"),
    ("advertise-client-urls", "http://localhost:2379"),
    ("discovery-fallback", "exit"),
    ("strict-reconfig-check", "true"),
    ("pre-vote", "true"),
    ("auto-compaction-mode", "periodic"),
    ("auto-compaction-retention", "0"),
    ("max-learners", "1"),
    ("self-signed-cert-validity", "1"),
    ("tls-min-version", "TLS1.2"),
    ("cors", "*"),
    ("host-whitelist", "*"),
    ("auth-token", "simple"),
    ("auth-token-ttl", "300"),
    ("bcrypt-cost", "10"),
    ("metrics", "basic"),
    ("logger", "zap"),
    ("log-outputs", "default"),
    ("log-level", "info"),
    ("log-format", "json"),
    ("log-rotation-config-json", "{}"),
    ("warning-unary-request-duration", "300ms"),
    ("warning-apply-duration", "100ms"),
    ("corrupt-check-time", "0s"),
    ("compact-hash-check-time", "1m"),
];

pub(super) fn default_of(flag: &str) -> Option<&'static str> {
    let (_, default) = DEFAULTS.iter().find(|(name, _)| *name == flag)?;
    Some(default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::config::flag::{FLAGS, Flag, Kind};

    fn changes_default(flag: &Flag, value: &str) -> bool {
        let mut config = Config::default();
        flag.set(&mut config, value).is_ok() && config != Config::default()
    }

    #[test]
    fn help_names_the_real_defaults() {
        let described = FLAGS.iter().filter(|flag| !flag.help.is_empty());
        for flag in described.filter(|flag| !flag.help.starts_with("No effect")) {
            let unset = match flag.kind {
                Kind::Bool => "false",
                Kind::Duration | Kind::Number => "0",
                Kind::List | Kind::Text => "",
            };
            match default_of(flag.name) {
                Some(default) => assert!(!changes_default(flag, default), "--{}={default}", flag.name),
                None => assert!(!changes_default(flag, unset), "--{} has a default: list it", flag.name),
            }
        }
        assert!(
            DEFAULTS
                .iter()
                .all(|(name, _)| FLAGS.iter().any(|flag| flag.name == *name))
        );
    }
}
