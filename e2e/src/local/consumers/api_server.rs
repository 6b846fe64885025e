//! The kube-apiserver of a Kamaji tenant.

use super::kamaji::Tenant;
use super::{TIMEOUT, writer};
use crate::harness::api_server::launch;
use crate::harness::generator::{Background, Calls};
use crate::harness::process::BackgroundProcess;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use std::path::Path;
use test_support::ApiServerSetup;

/// Its process is killed when it is dropped.
pub struct ApiServer {
    config_maps: Api<ConfigMap>,
    _process: BackgroundProcess,
    _setup: ApiServerSetup,
}

impl ApiServer {
    /// Creates `directory` for the server's files, and waits until the server is ready.
    pub async fn start(bin_dir: &Path, tenant: &Tenant, directory: &Path) -> anyhow::Result<ApiServer> {
        let setup = ApiServerSetup::new(directory, None)?;
        let mut command = setup.command(&bin_dir.join("kube-apiserver"))?;
        command.args(tenant.flags());
        let (process, client) = launch(&setup, command, &ApiServerSetup::READINESS_PATHS, TIMEOUT).await?;
        Ok(ApiServer {
            config_maps: Api::namespaced(client, "default"),
            _process: process,
            _setup: setup,
        })
    }

    /// Creates ConfigMaps whose names are numbers.
    pub fn start_writer(&self) -> Background {
        let config_maps = self.config_maps.clone();
        writer::start(move |number| {
            let (config_maps, mut object) = (config_maps.clone(), ConfigMap::default());
            object.metadata.name = Some(number.to_string());
            async move {
                config_maps.create(&PostParams::default(), &object).await?;
                anyhow::Ok(())
            }
        })
    }

    /// A write may fail, because the API server does not retry one that a stopping member has interrupted.
    pub async fn check_writes(&self, writes: &Calls) -> anyhow::Result<String> {
        let objects = self.config_maps.list(&ListParams::default()).await?.items;
        let numbers = objects.iter().filter_map(|object| object.name_any().parse().ok());
        writer::check(writes, &numbers.collect())
    }
}
