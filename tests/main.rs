//! The integration tests of the operator and the command line. They share one binary, so that it is linked once and they run side by side.

mod cloud_server;
#[cfg(feature = "local")]
mod local_cluster;
mod test_namespace;

mod api_reference;
mod api_servers;
#[cfg(feature = "local")]
mod backup_in_pod;
#[cfg(feature = "local")]
mod backup_store;
mod chart_values;
mod cloud_stores;
#[cfg(feature = "local")]
mod commands;
#[cfg(feature = "local")]
mod comparison;
#[cfg(feature = "local")]
mod continuous;
mod credentials;
#[cfg(feature = "local")]
mod emergencies;
mod etcd_chart;
mod etcd_chart_releases;
#[cfg(feature = "local")]
mod formats;
mod kubernetes_api;
mod kubernetes_clients;
mod life_model;
#[cfg(feature = "local")]
mod local_backend;
#[cfg(feature = "local")]
mod local_recovery;
mod manifests;
mod manual;
mod metadata_reference;
#[cfg(feature = "local")]
mod monitoring;
#[cfg(feature = "local")]
mod old_bucket;
#[cfg(feature = "local")]
mod passwords;
#[cfg(feature = "local")]
mod pod_network;
#[cfg(feature = "local")]
mod proxy;
#[cfg(feature = "local")]
mod report;
#[cfg(feature = "local")]
mod shared_cluster;
#[cfg(feature = "local")]
mod status_page;
#[cfg(feature = "local")]
mod store_contract;
mod tidy;
#[cfg(feature = "local")]
mod undelete;
mod unicode;
#[cfg(feature = "local")]
mod versioned_bucket;
#[cfg(feature = "local")]
mod workstation;
