//! Suites for the server: its protocols, its files, and its behaviour under faults and load.

pub mod ageing;
pub mod arm64;
pub mod bad_days;
pub mod bursts;
pub mod chaos;
pub mod clients;
pub mod conformance;
pub mod etcdctl;
pub mod exchange;
pub mod kubernetes_store;
pub mod mixed;
pub mod overload;
pub mod power_cuts;
pub mod robustness;
