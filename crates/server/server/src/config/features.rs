//! etcd's server feature gates (etcd server/features/etcd_features.go).

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Disabled by default.
    Alpha,
    /// Enabled by default.
    Beta,
}

impl Stage {
    /// The label of the metric `etcd_server_feature_enabled`.
    pub fn label(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }
}

macro_rules! gates {
    ($($field:ident $name:literal $stage:ident $doc:literal),* $(,)?) => {
        /// Whether each feature is enabled.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct Features {
            $(#[doc = $doc] pub $field: bool,)*
        }

        impl Default for Features {
            fn default() -> Features {
                Features { $($field: Stage::$stage == Stage::Beta,)* }
            }
        }

        impl Features {
            /// Name, stage and state of every feature, sorted by name.
            pub fn all(&self) -> Vec<(&'static str, Stage, bool)> {
                let mut all = vec![$(($name, Stage::$stage, self.$field),)*];
                all.sort_by_key(|(name, _, _)| *name);
                all
            }

            /// Returns whether the feature exists.
            fn set(&mut self, name: &str, on: bool) -> bool {
                match name {
                    $($name => self.$field = on,)*
                    _ => return false,
                }
                true
            }
        }
    };
}

gates! {
    stop_grpc_on_defrag "StopGRPCServiceOnDefrag" Alpha "Report NOT_SERVING while defragmenting.",
    initial_corrupt_check "InitialCorruptCheck" Alpha "Compare data with the peers before serving.",
    compact_hash_check "CompactHashCheck" Alpha "Compare compaction hashes of all members on the leader.",
    txn_write_shared_buffer "TxnModeWriteWithSharedBuffer" Beta
        "No effect: reads in a transaction always share buffers.",
    lease_checkpoint "LeaseCheckpoint" Alpha "Replicate the remaining time of leases.",
    lease_checkpoint_persist "LeaseCheckpointPersist" Alpha "Store the remaining time of leases.",
    set_member_local_addr "SetMemberLocalAddr" Alpha "No effect: use the advertised address for connections to peers.",
    fast_lease_keep_alive "FastLeaseKeepAlive" Beta
        "Renew a known lease without confirming the leadership with a quorum.",
    priority_request "PriorityRequest" Alpha "Exempt lease revocations from the limit of unapplied entries.",
}

/// Has etcd's wording.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GateError {
    #[error("missing bool value for {0}")]
    NoValue(String),
    #[error("invalid value of {0}={1}, err: strconv.ParseBool: parsing {1:?}: invalid syntax")]
    NotBool(String, String),
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
}

impl Features {
    /// Applies a list such as "A=true,B=false". `AllAlpha` and `AllBeta` set all features of a stage, before single
    /// features are set.
    pub fn apply(&mut self, text: &str) -> Result<(), GateError> {
        let mut single = Vec::new();
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let Some((name, value)) = pair.split_once('=') else {
                return Err(GateError::NoValue(pair.to_owned()));
            };
            let (name, value) = (name.trim(), value.trim());
            let on =
                super::flag::parse_bool(value).ok_or_else(|| GateError::NotBool(name.to_owned(), value.to_owned()))?;
            match name {
                "AllAlpha" => self.set_stage(Stage::Alpha, on),
                "AllBeta" => self.set_stage(Stage::Beta, on),
                _ => single.push((name, on)),
            }
        }
        for (name, on) in single {
            if !self.set(name, on) {
                return Err(GateError::Unknown(name.to_owned()));
            }
        }
        Ok(())
    }

    fn set_stage(&mut self, stage: Stage, on: bool) {
        for (name, of, _) in self.all() {
            if of == stage {
                self.set(name, on);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Features;

    #[test]
    fn sets_features_and_stages() {
        let mut features = Features::default();
        assert!(features.fast_lease_keep_alive && !features.initial_corrupt_check);
        features.apply("AllAlpha=true,InitialCorruptCheck=false").unwrap();
        assert!(features.compact_hash_check && !features.initial_corrupt_check && features.fast_lease_keep_alive);
        assert_eq!(
            features.apply("Nope=true").unwrap_err().to_string(),
            "unrecognized feature gate: Nope"
        );
        assert_eq!(
            features.apply("InitialCorruptCheck").unwrap_err().to_string(),
            "missing bool value for InitialCorruptCheck"
        );
    }
}
