//! Reads where the Services of an adopted cluster send their clients.

use super::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::adopted_services::route;
use crate::planner::state::{AdoptedService, Route};
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::Service;
use std::time::Duration;

/// These Services are not watched. Once the adoption has finished, they are read again after this long.
const READ_INTERVAL: Duration = Duration::from_secs(20);

/// The Services as they were last read.
#[derive(Debug, Default)]
pub struct AdoptedServices {
    names: Vec<String>,
    services: Vec<AdoptedService>,
    pub(crate) read: Option<Instant>,
}

impl KubernetesObserver {
    pub(crate) async fn observe_adopted_services(&mut self, is_adopted: bool) -> Result<Vec<AdoptedService>, Failure> {
        let names = &self.render.desired.client_service.adopted;
        let known = &self.adopted_services;
        let is_recent = known.read.is_some_and(|read| clock::since(read) < READ_INTERVAL);
        if is_adopted && is_recent && known.names == *names {
            return Ok(known.services.clone());
        }
        let mut services = Vec::new();
        for name in names {
            let route = match self.api::<Service>().get_opt(name).await? {
                Some(service) if self.is_ours(&service) => continue,
                Some(service) => route(&service, &self.render.names.selector()),
                // It was deleted with the old members. The cluster's own Service may take its name.
                None if is_adopted => continue,
                None => Route::Unusable("does not exist: correct or remove its name".into()),
            };
            let name = name.clone();
            services.push(AdoptedService { name, route });
        }
        self.adopted_services = AdoptedServices {
            names: names.clone(),
            services: services.clone(),
            read: Some(clock::now()),
        };
        Ok(services)
    }
}
