//! Suites for the operator and the command line on the local runtime, `quorate local up`.

pub mod adoption;
pub mod bad_input;
pub mod consumers;
pub mod doctor;
pub mod engines;
pub mod external;
pub mod killed_recovery;
pub mod large;
pub mod later_versions;
pub mod recovery;
pub mod repair;
pub mod rotation;
pub mod stores;
