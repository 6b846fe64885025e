//! The client layer that counts every request to the API server and rejects writes without the lease.
//!
//! Invariant: a write is sent only while this operator holds the lease. Reads always pass.

use super::lease::Gate;
use super::metrics::Metrics;
use http::{Method, Request, Response};
use mutant::Bug;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tower::{BoxError, Layer, Service};

#[derive(Debug, thiserror::Error)]
#[error("write rejected: not the leader ({method} {path})")]
pub struct NotLeader {
    method: Method,
    path: String,
}

/// Counts the requests of one client that wait for a response. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct InFlight(Arc<AtomicUsize>);

/// Counts as in flight until it is dropped.
#[derive(Debug)]
pub struct Started(InFlight);

impl InFlight {
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub fn start(&self) -> Started {
        self.0.fetch_add(1, Ordering::Relaxed);
        Started(self.clone())
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone)]
pub struct Guard {
    pub in_flight: InFlight,
    gate: Gate,
    metrics: Arc<Metrics>,
}

impl Guard {
    pub fn new(gate: Gate, metrics: Arc<Metrics>) -> Guard {
        Guard {
            in_flight: InFlight::default(),
            gate,
            metrics,
        }
    }
}

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded {
            inner,
            guard: self.clone(),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: Guard,
}

impl<S, A, B> Service<Request<A>> for Guarded<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Error: Into<BoxError>,
    S::Future: Send + 'static,
    B: 'static,
{
    type Response = Response<B>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<B>, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let method = request.method().clone();
        let read = matches!(method, Method::GET | Method::HEAD | Method::OPTIONS);
        if !read && !self.guard.gate.open() && !mutant::planted(Bug::WriteWithoutLease) {
            let path = request.uri().path().to_owned();
            return Box::pin(async move { Err(BoxError::from(NotLeader { method, path })) });
        }
        let resource = resource(request.uri().path()).to_owned();
        let verb = match request.uri().query() {
            Some(query) if query.contains("watch=true") => "WATCH".to_owned(),
            _ => method.to_string(),
        };
        let metrics = Arc::clone(&self.guard.metrics);
        let (started, response) = (self.guard.in_flight.start(), self.inner.call(request));
        Box::pin(async move {
            let response = response.await.map_err(Into::into);
            drop(started);
            let code = response
                .as_ref()
                .map_or_else(|_| "error".to_owned(), |response| response.status().as_str().to_owned());
            metrics.api_request(verb, resource, code);
            response
        })
    }
}

/// The resource in an API path: `pods` in `/api/v1/namespaces/a/pods/b/status`.
fn resource(path: &str) -> &str {
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    // /api/v1 or /apis/group/version
    let skip = match parts.next() {
        Some("api") => 1,
        Some("apis") => 2,
        _ => return "",
    };
    let rest: Vec<&str> = parts.skip(skip).collect();
    match rest.as_slice() {
        ["namespaces", _, resource, ..] => resource,
        [resource, ..] => resource,
        [] => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_resource() {
        assert_eq!(resource("/api/v1/namespaces/a/pods/b/status"), "pods");
        assert_eq!(resource("/apis/quorate.dev/v1alpha1/etcdclusters"), "etcdclusters");
        assert_eq!(resource("/api/v1/nodes/n1"), "nodes");
        assert_eq!(resource("/version"), "");
    }

    #[tokio::test]
    async fn rejects_writes_without_the_lease() {
        let metrics = Arc::new(Metrics::default());
        let guard = Guard::new(Gate::default(), metrics);
        let service = |_: Request<()>| async { Ok::<_, BoxError>(Response::new(())) };
        let mut guarded = guard.layer(tower::service_fn(service));
        let request = |method| Request::builder().method(method).uri("/api/v1/pods").body(()).unwrap();
        assert!(guarded.call(request(Method::GET)).await.is_ok());
        for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            let error = guarded.call(request(method)).await.unwrap_err();
            assert!(error.is::<NotLeader>(), "{error}");
        }
    }
}
