//! Creates Kubernetes clients that choose their proxy as kubectl does: `proxy-url` of the kubeconfig, or else [`Proxies`].
//!
//! kube's own proxy features stay off. With them, kube 5.0 matches `NO_PROXY` against the proxy instead of the API server, and cannot
//! load a kubeconfig if that variable has a trailing comma.

use crate::system::proxy::{self, Proxies};
use anyhow::Context;
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use kube::Config;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder, ConfigExt, DynBody};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use std::time::Duration;
use tower::retry::RetryLayer;
use tower::util::BoxService;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt};

/// A placeholder for `proxy-url`, which keeps kube from reading `HTTPS_PROXY`.
const UNSET: &str = "/unset";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub type Builder = ClientBuilder<BoxService<Request<Body>, Response<Box<DynBody>>, BoxError>>;

/// Loads the given kubeconfig, or the user's.
pub async fn load(given: Option<Kubeconfig>, options: &KubeConfigOptions) -> Result<Config, KubeconfigError> {
    let mut file = given.map_or_else(Kubeconfig::read, Ok)?;
    for cluster in file.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        if cluster.proxy_url.as_ref().is_none_or(String::is_empty) {
            cluster.proxy_url = Some(UNSET.to_owned());
        }
    }
    let mut config = Config::from_custom_kubeconfig(file, options).await?;
    config.proxy_url.take_if(|url| *url == UNSET);
    Ok(config)
}

/// Loads the user's kubeconfig, or else the configuration of the pod.
pub async fn infer() -> anyhow::Result<Config> {
    let loaded = load(None, &KubeConfigOptions::default()).await;
    let found = loaded.or_else(|error| Config::incluster().context(error));
    let mut config = found.context("finding the API server: run in a pod, or set KUBECONFIG")?;
    config.apply_debug_overrides();
    Ok(config)
}

pub fn builder(mut config: Config) -> anyhow::Result<Builder> {
    let explicit = config.proxy_url.take();
    let builder = match explicit.or_else(|| Proxies::from_env().select(&config.cluster_url).cloned()) {
        Some(url) => through_proxy(&config, &url),
        None => ClientBuilder::try_from(config).map_err(Into::into),
    };
    builder.context("creating the Kubernetes client")
}

fn through_proxy(config: &Config, url: &Uri) -> anyhow::Result<Builder> {
    let shown = proxy::without_credentials(url);
    // The matcher decodes the credentials.
    let proxy = Matcher::builder()
        .all(url.to_string())
        .build()
        .intercept(&config.cluster_url);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    match (url.scheme_str(), proxy) {
        (Some("http" | "https"), Some(proxy)) => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), config.rustls_https_connector_with_connector(tcp)?);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            with_connector(config, tunnel, shown)
        }
        (Some("socks5" | "socks5h"), Some(proxy)) => {
            let address = format!(
                "socks5://{}:{}",
                url.host().unwrap_or_default(),
                url.port_u16().unwrap_or(1080)
            );
            let mut socks = SocksV5::new(address.parse()?, tcp);
            if let Some((user, password)) = proxy.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            with_connector(config, socks, shown)
        }
        _ => anyhow::bail!("proxy {shown} is not supported: use http://, https:// or socks5://"),
    }
}

/// Builds kube's default layers on top of a connector. `proxy` is named in its errors.
fn with_connector<C>(config: &Config, connector: C, proxy: String) -> anyhow::Result<Builder>
where
    C: Service<Uri, Future: Send, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
    C::Response: Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
{
    let timeout = config.connect_timeout.unwrap_or(CONNECT_TIMEOUT);
    let connector = tower::service_fn(move |target: Uri| {
        let (connecting, proxy) = (connector.clone().oneshot(target), proxy.clone());
        async move {
            let error: BoxError = match tokio::time::timeout(timeout, connecting).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => error.into(),
                Err(elapsed) => elapsed.into(),
            };
            Err(anyhow::Error::from_boxed(error).context(format!("connecting through proxy {proxy}")))
        }
    });
    let connector = config.rustls_https_connector_with_connector(connector)?;
    let client = hyper_util::client::legacy::Builder::new(TokioExecutor::new()).build::<_, Body>(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(
            config
                .default_retry
                .then(|| RetryLayer::new(RetryPolicy::server_retry())),
        )
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(client)
        .map_response(|response: Response<hyper::body::Incoming>| {
            response.map(|body| Box::new(body.map_err(BoxError::from)) as Box<DynBody>)
        });
    Ok(ClientBuilder::new(BoxService::new(service), &config.default_namespace))
}
