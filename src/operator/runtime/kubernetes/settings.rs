//! Settings of the operator that apply to every cluster.

use crate::api::EtcdCluster;
use crate::api::etcd_cluster::Engine;
use crate::operator::runtime::kubernetes::objects::containers;
use crate::operator::runtime::kubernetes::objects::pods::creation_time;
use crate::planner::ClusterSpec;
use crate::planner::resources::{short_hash, template};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use std::sync::OnceLock;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Image of the operator, which also runs the jobs on volumes of stopped members.
    pub operator_image: String,
    /// Image of members with engine `quorate`, unless `spec.image` names another.
    pub server_image: String,
    /// Repository of upstream's image, for engine `etcd` without `spec.image`; the tag is `v` and the version.
    pub etcd_repository: String,
    /// DNS domain of the Kubernetes cluster, unless `spec.clusterDomain` names another.
    pub cluster_domain: String,
    /// Namespace of the operator, which network policies admit; `None` outside of Kubernetes.
    pub operator_namespace: Option<String>,
    /// Other namespaces in which credentials of clients may be published; `*` for all.
    pub client_namespaces: Vec<String>,
    /// The proxy variables that job pods inherit.
    pub proxy_variables: BTreeMap<String, String>,
    /// Identifies the Kubernetes cluster, once [`Settings::read_site`] has succeeded.
    pub site: OnceLock<String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            operator_image: "localhost/quorate:dev".to_owned(),
            server_image: "localhost/quorate-server:dev".to_owned(),
            etcd_repository: "registry.k8s.io/etcd".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            operator_namespace: None,
            client_namespaces: Vec::new(),
            proxy_variables: BTreeMap::new(),
            site: OnceLock::new(),
        }
    }
}

impl Settings {
    /// Derives the site from the UID of `kube-system`. That namespace cannot be deleted, so it lasts as long as its
    /// Kubernetes cluster.
    pub async fn read_site(&self, client: &Client) -> kube::Result<()> {
        let namespace = Api::<Namespace>::all(client.clone())
            .get_metadata("kube-system")
            .await?;
        self.site
            .get_or_init(|| short_hash(&namespace.uid().unwrap_or_default()));
        Ok(())
    }

    /// Changes with the operator's version and image, and with the flags that it renders for a default cluster.
    pub fn release(&self) -> String {
        let flags = template(&ClusterSpec::new("", "", 3));
        short_hash(&format!(
            "{} {} {flags}",
            env!("CARGO_PKG_VERSION"),
            self.operator_image
        ))
    }

    /// Infers the operator's default image and cluster domain from the newest member pod, for previews on the command
    /// line. An image that the spec sets says nothing about the default.
    pub fn from_members(cluster: &EtcdCluster, members: &[Pod]) -> Settings {
        let mut settings = Settings::default();
        let newest = members.iter().max_by_key(|pod| creation_time(*pod));
        let Some(container) = newest.and_then(|pod| containers::spec(pod, containers::MEMBER)) else {
            return settings;
        };

        if let Some(image) = container.image.as_ref()
            && cluster.spec.image.is_none()
        {
            // Members of an adopted cluster may run upstream etcd whatever the spec's engine is.
            // Only upstream's image needs a command, because it has no entry point.
            let engine = if container.command.is_some() {
                Engine::Etcd
            } else {
                cluster.spec.engine
            };
            match (engine, image.rsplit_once(":v")) {
                (Engine::Etcd, Some((repository, _))) => repository.clone_into(&mut settings.etcd_repository),
                (Engine::Etcd | Engine::Quorate, _) => settings.server_image.clone_from(image),
            }
        }

        let arguments = container.command.iter().chain(&container.args).flatten();
        let mut urls = arguments.filter_map(|argument| argument.strip_prefix("--initial-advertise-peer-urls="));
        let host = urls
            .next()
            .and_then(|url| url.rsplit_once(':'))
            .map(|(host, _port)| host);
        if let Some((_, domain)) = host.and_then(|host| host.split_once(".svc.")) {
            domain.clone_into(&mut settings.cluster_domain);
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_show_the_operators_settings() {
        let settings = |spec: &str, image: &str| {
            let cluster = EtcdCluster::new("db", serde_yaml::from_str(spec).unwrap());
            let pod = format!(
                "spec: {{containers: [{{name: etcd, image: '{image}', \
                 args: ['--initial-advertise-peer-urls=https://a.b.ns.svc.corp.example:2380']}}]}}"
            );
            Settings::from_members(&cluster, &[serde_yaml::from_str(&pod).unwrap()])
        };
        let default = Settings::default();
        let found = settings("{}", "registry:5000/server:7");
        assert_eq!(found.server_image, "registry:5000/server:7");
        assert_eq!(found.cluster_domain, "corp.example");
        let found = settings("{engine: etcd, version: 3.6.5}", "registry:5000/etcd:v3.6.5");
        assert_eq!(found.etcd_repository, "registry:5000/etcd");
        assert_eq!(found.server_image, default.server_image);
        assert_eq!(settings("{image: own}", "own").server_image, default.server_image);
    }
}
