//! How clients reach a cluster and identify themselves.

pub(super) mod adopted_services;
pub(super) mod certificates;
pub(super) mod clients;
pub(super) mod copies;
mod network_policies;
pub(super) mod ordinal_names;
pub(super) mod passwords;
