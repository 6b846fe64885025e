//! Creates Kubernetes clients that work where kubectl does. The proxy is `proxy-url` of the kubeconfig, or else one of
//! [`Proxies`].
//!
//! kube's own proxy features stay off. With them, kube 5.0 matches `NO_PROXY` against the proxy instead of the API
//! server, and cannot load a kubeconfig if that variable has a trailing comma.

mod kubeconfig;
mod security;

pub use kubeconfig::read_file as read_kubeconfig;

use crate::system::proxy::{self, Proxies};
use anyhow::Context;
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use kube::Config;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder, ConfigExt, DynBody};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use rustls::ClientConfig;
use tower::retry::RetryLayer;
use tower::util::BoxService;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt};

pub type Builder = ClientBuilder<BoxService<Request<Body>, Response<Box<DynBody>>, BoxError>>;

/// Loads the given kubeconfig, or the user's.
pub async fn load(given: Option<Kubeconfig>, options: &KubeConfigOptions) -> Result<Config, KubeconfigError> {
    let mut file = given.map_or_else(|| kubeconfig::read(std::env::var_os("KUBECONFIG").as_deref()), Ok)?;
    kubeconfig::normalize(&mut file);
    let mut config = Config::from_custom_kubeconfig(file, options).await?;
    config.proxy_url.take_if(|url| *url == kubeconfig::NO_PROXY_URL);
    kubeconfig::complete_server(&mut config);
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

pub fn builder(config: Config) -> anyhow::Result<Builder> {
    let of_environment = || Proxies::from_env().select(&config.cluster_url).cloned();
    let build = || {
        let tls = security::client_config(&config)?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        match config.proxy_url.clone().or_else(of_environment) {
            Some(url) => through_proxy(&config, tls, tcp, &url),
            None => with_connector(&config, tls, tcp),
        }
    };
    build()
        .map_err(without_variables)
        .context("creating the Kubernetes client")
}

/// kube reports a credential plugin that has failed with its environment, which may contain keys.
fn without_variables(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(kube::Error::Auth(kube::client::AuthError::AuthExecRun { out, .. })) => {
            let stderr = String::from_utf8_lossy(&out.stderr);
            anyhow::anyhow!(
                "the kubeconfig's credential plugin has failed ({}) {}",
                out.status,
                stderr.trim()
            )
        }
        _ => error,
    }
}

/// Builds a client that reaches the API server through the HTTP or SOCKS5 proxy at `url`.
fn through_proxy(config: &Config, tls: ClientConfig, tcp: HttpConnector, url: &Uri) -> anyhow::Result<Builder> {
    let shown = proxy::without_credentials(url);
    // This matcher accepts every destination. It is used only to decode the credentials in `url`.
    let proxy = Matcher::builder()
        .all(url.to_string())
        .build_lossy()
        .intercept(&config.cluster_url);
    let context = format!("connecting through proxy {shown}");
    let named = move |error: BoxError| anyhow::Error::from_boxed(error).context(context);

    match (url.scheme_str(), proxy) {
        (Some("http" | "https"), Some(proxy)) => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), security::wrap(tcp, tls.clone(), None)?);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            with_connector(config, tls, tunnel.map_err(|error| named(error.into())))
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
            with_connector(config, tls, socks.map_err(|error| named(error.into())))
        }
        _ => anyhow::bail!("proxy {shown} is not supported: use http://, https:// or socks5://"),
    }
}

/// Builds kube's default layers on top of a connector.
fn with_connector<C>(config: &Config, tls: ClientConfig, connector: C) -> anyhow::Result<Builder>
where
    C: Service<Uri, Future: Send, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
    C::Response: Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
{
    let mut connector = TimeoutConnector::new(security::wrap(connector, tls, config.tls_server_name.as_deref())?);
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    connector.set_reset_reader_on_write(config.reset_reader_on_write);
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
