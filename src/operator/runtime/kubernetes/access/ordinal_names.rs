//! DNS names such as `db-0.db-headless`, for clients that list the pods of a StatefulSet.
//!
//! Invariant: every name resolves to the address of the client Service, not to a pod. So the names stay valid while
//! members are replaced or the operator is down, and lead to ready members only.

use crate::operator::runtime::kubernetes::api_client::watched::RESYNC_INTERVAL;
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::names::CLIENT_PORT;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use std::net::IpAddr;

/// As many names as a cluster can have members, so that scaling changes nothing.
const NAMES: usize = 9;

/// What is known about the EndpointSlices, which are not watched.
#[derive(Debug, PartialEq)]
pub(crate) enum OrdinalNames {
    Unknown,
    Absent,
    Present {
        service_version: Option<String>,
        at: Instant,
    },
}

impl OrdinalNames {
    pub(crate) async fn remove(&mut self, observer: &KubernetesObserver, writer: &mut Writer) -> Result<(), Failure> {
        // A spec that was never edited has never requested the names.
        let is_original = observer.render.object.metadata.generation == Some(1);
        if is_original || *self == OrdinalNames::Absent {
            return Ok(());
        }
        *self = OrdinalNames::Unknown;
        for family in ["IPv4", "IPv6"] {
            writer
                .remove::<EndpointSlice>(&observer.render.slice_name(family))
                .await?;
        }
        *self = OrdinalNames::Absent;
        Ok(())
    }

    pub(crate) async fn publish(&mut self, observer: &KubernetesObserver, writer: &mut Writer) -> Result<(), Failure> {
        let name = observer.render.names.client_service();
        let watched = observer.watched.versions::<Service>();
        let version = watched.version(&observer.key(name));
        if let OrdinalNames::Present { service_version, at } = &*self
            && *service_version == version
            && clock::since(*at) < RESYNC_INTERVAL
        {
            return Ok(());
        }
        *self = OrdinalNames::Unknown;
        let service = writer.api::<Service>().get_opt(name).await?;
        let addresses = service
            .and_then(|service| service.spec?.cluster_ips)
            .unwrap_or_default();
        let addresses: Vec<IpAddr> = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        if addresses.is_empty() {
            return Err(Failure::Other(format!("Service {name} has no cluster IP yet")));
        }
        for address in addresses {
            writer.apply(&observer.render.ordinal_names(address)).await?;
        }
        *self = OrdinalNames::Present {
            service_version: version,
            at: clock::now(),
        };
        Ok(())
    }
}

impl Render {
    fn slice_name(&self, family: &str) -> String {
        format!("{}-{}", self.names.own(), family.to_lowercase())
    }

    /// The EndpointSlice of the headless Service that resolves every name to `address`, that of the client Service.
    fn ordinal_names(&self, address: IpAddr) -> EndpointSlice {
        let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let mut metadata = self.meta(&self.slice_name(family));
        metadata.labels.get_or_insert_default().extend([
            ("kubernetes.io/service-name".to_owned(), self.names.headless_service()),
            (
                "endpointslice.kubernetes.io/managed-by".to_owned(),
                "quorate.dev".to_owned(),
            ),
        ]);

        let endpoint = |ordinal| Endpoint {
            addresses: vec![address.to_string()],
            hostname: Some(format!("{}-{ordinal}", self.desired.name)),
            conditions: Some(EndpointConditions {
                ready: Some(true),
                ..EndpointConditions::default()
            }),
            ..Endpoint::default()
        };

        EndpointSlice {
            metadata,
            address_type: family.to_owned(),
            endpoints: (0..NAMES).map(endpoint).collect(),
            ports: Some(vec![EndpointPort {
                name: Some("client".to_owned()),
                port: Some(CLIENT_PORT),
                protocol: Some("TCP".to_owned()),
                ..EndpointPort::default()
            }]),
        }
    }
}
