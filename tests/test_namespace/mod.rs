//! A namespace on a real API server.

use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use std::sync::{Arc, Mutex, Weak};
use test_support::ApiServer;

/// An API server with a new namespace.
pub struct Cluster {
    pub config: Config,
    pub client: Client,
    pub namespace: String,
    _server: Arc<ApiServer>,
}

/// Tests that run at the same time share one server, which stops when the last of them ends.
fn shared_server() -> Arc<ApiServer> {
    static SERVER: Mutex<Weak<ApiServer>> = Mutex::new(Weak::new());
    let mut shared = SERVER.lock().unwrap();
    let server = shared.upgrade().unwrap_or_else(|| Arc::new(ApiServer::start()));
    *shared = Arc::downgrade(&server);
    server
}

impl Cluster {
    pub async fn open() -> Cluster {
        let server = shared_server();
        let kubeconfig = Kubeconfig::read_from(server.kubeconfig()).unwrap();
        let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .unwrap();
        let client = Client::try_from(config.clone()).unwrap();
        let namespace = format!("quorate-test-{:08x}", rand::random::<u32>());
        let mut object = Namespace::default();
        object.metadata.name = Some(namespace.clone());
        Api::all(client.clone())
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
        Cluster {
            config,
            client,
            namespace,
            _server: server,
        }
    }

    pub fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }
}
