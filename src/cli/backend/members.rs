//! Connections to the running members of one cluster.

use super::fetch::{self, HttpResponse, RequestTls};
use super::kubernetes::Forward;
use crate::certificates::Identity;
use crate::etcd_client::load::Load;
use crate::etcd_client::login::Login;
use crate::etcd_client::{Access, Connections, Member, ServerError};
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Clone)]
pub struct MemberEndpoint {
    /// The member's name, or its URL if the name is unknown.
    pub name: String,
    pub url: String,
    /// Expected name in its certificate, if it is not the host of the URL.
    pub host: Option<String>,
}

pub struct MemberConnections {
    /// Running members.
    pub endpoints: Vec<MemberEndpoint>,
    pub access: Option<Access>,
    connections: Arc<Connections>,
    _forwards: Vec<Forward>,
}

impl MemberConnections {
    pub(super) fn new(
        endpoints: Vec<MemberEndpoint>,
        access: Option<Access>,
        login: Option<Login>,
        forwards: Vec<Forward>,
    ) -> MemberConnections {
        let connections = Connections::new();
        connections.trust(access.clone());
        connections.log_in(login);
        for endpoint in &endpoints {
            if let Some(host) = &endpoint.host {
                connections.set_server_name(&endpoint.url, host);
            }
        }
        MemberConnections {
            endpoints,
            access,
            connections,
            _forwards: forwards,
        }
    }

    /// Uses the connections of an observer, which already have their credentials.
    pub(super) fn observed(endpoints: Vec<MemberEndpoint>, connections: Arc<Connections>) -> MemberConnections {
        MemberConnections {
            endpoints,
            access: None,
            connections,
            _forwards: Vec::new(),
        }
    }

    pub fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections)
    }

    /// See [`Load::measure`].
    pub async fn load(&self, only: Option<&str>, sample: Option<(&str, Duration)>) -> anyhow::Result<Load> {
        let mut members = Vec::new();
        for endpoint in self
            .endpoints
            .iter()
            .filter(|endpoint| only.is_none_or(|name| name == endpoint.name))
        {
            members.push((endpoint.name.clone(), self.member(endpoint).await?));
        }
        Ok(Load::measure(&members, sample).await?)
    }

    pub async fn member(&self, endpoint: &MemberEndpoint) -> anyhow::Result<Member> {
        Ok(self.connections.member(&endpoint.url).await?)
    }

    /// The error if no member could be used, from the errors of all.
    pub fn failure(errors: &[String], is_denied: bool) -> anyhow::Error {
        let errors = errors.join("; ");
        if is_denied {
            anyhow::anyhow!(
                "access is denied ({errors}): with --endpoints, check --user and ETCDCTL_PASSWORD, or --cacert, \
                 --cert and --key"
            )
        } else {
            anyhow::anyhow!("no member responds: {errors}")
        }
    }

    /// Whether the member refuses reads of a client that has neither a certificate nor a password.
    pub async fn requires_login(&self, endpoint: &MemberEndpoint) -> bool {
        let access = self.access.clone().map(|access| Access {
            identity: Identity::default(),
            ..access
        });
        let anonymous = MemberConnections::new(vec![endpoint.clone()], access, None, Vec::new());
        let read = async { anonymous.connections.member(&endpoint.url).await?.linearizable().await };
        read.await.is_err_and(|error| error.is(ServerError::NoUser))
    }

    /// Sends a GET request, with or without the client certificate.
    pub async fn get(
        &self,
        endpoint: &MemberEndpoint,
        path: &str,
        with_identity: bool,
    ) -> anyhow::Result<HttpResponse> {
        let access = self.access.as_ref();
        let identity = access
            .map(|access| &access.identity)
            .filter(|pair| with_identity && !pair.certificate.is_empty());
        let tls = RequestTls {
            ca_bundle: access.map(|access| access.ca_bundle.as_str()),
            identity,
            name: endpoint.host.as_deref(),
        };
        fetch::get(&endpoint.url, path, tls).await
    }
}
