//! The identity of a pod on Google's Kubernetes (Workload Identity Federation for GKE). Its metadata server returns
//! tokens for the pod's service account.

use async_trait::async_trait;
use http::{Method, Request};
use object_store::client::{CredentialProvider, HttpClient, HttpRequestBody};
use object_store::gcp::GcpCredential;
use serde::Deserialize;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// A token is replaced this long before it expires.
const EARLY: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct MetadataIdentity {
    http: HttpClient,
    /// Name or address of the metadata server.
    host: String,
    /// On a user's machine, the server is only the last place to look for credentials.
    is_local: bool,
    token: Mutex<Option<(Arc<GcpCredential>, Instant)>>,
}

#[derive(Deserialize)]
struct Token {
    access_token: String,
    /// In seconds.
    expires_in: u64,
}

const ATTEMPTS_MAX: u32 = 5;
const LOCAL_ATTEMPTS_MAX: u32 = 2;

/// A response that a retry does not change.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Denied(String);

impl MetadataIdentity {
    pub fn new(http: HttpClient, host: String, is_local: bool) -> MetadataIdentity {
        MetadataIdentity {
            http,
            host,
            is_local,
            token: Mutex::default(),
        }
    }

    /// Retries while the server is unavailable, as it is in the first seconds of a pod.
    async fn request_with_retries(&self) -> object_store::Result<Token> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let error = match self.request().await {
                Ok(token) => return Ok(token),
                Err(error) => error,
            };

            // On a user's machine, the server is only the last place to look for credentials, and may not exist.
            let is_absent = self.is_local && attempts == LOCAL_ATTEMPTS_MAX;
            let source = if self.is_local {
                format!(
                    "no credentials were found: set GOOGLE_APPLICATION_CREDENTIALS, or run `gcloud auth login`. The \
                     metadata server has no token either: {error}"
                )
            } else {
                format!("the metadata server has no token for this pod: {error}")
            };
            let source = source.into();

            if error.is::<Denied>() || is_absent {
                return Err(object_store::Error::Unauthenticated {
                    path: self.host.clone(),
                    source,
                });
            }
            if attempts == ATTEMPTS_MAX {
                return Err(object_store::Error::Generic { store: "GCS", source });
            }
            tokio::time::sleep(Duration::from_millis(250 << attempts)).await;
        }
    }

    async fn request(&self) -> Result<Token, Box<dyn std::error::Error + Send + Sync>> {
        let host = &self.host;
        let request = Request::builder()
            .method(Method::GET)
            .uri(format!(
                "http://{host}/computeMetadata/v1/instance/service-accounts/default/token"
            ))
            .header("Metadata-Flavor", "Google")
            .body(HttpRequestBody::empty())?;
        let response = self.http.execute(request).await?;
        let (status, body) = (response.status(), response.into_body().bytes().await?);
        if !status.is_success() {
            let text = format!("{status}: {}", String::from_utf8_lossy(&body).trim());
            let is_denied = status.is_client_error() && status != http::StatusCode::TOO_MANY_REQUESTS;
            return Err(if is_denied { Denied(text).into() } else { text.into() });
        }
        Ok(serde_json::from_slice(&body)?)
    }
}

#[async_trait]
impl CredentialProvider for MetadataIdentity {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut known = self.token.lock().await;
        if let Some((token, _)) = known.as_ref().filter(|(_, until)| *until > Instant::now()) {
            return Ok(Arc::clone(token));
        }
        let token = self.request_with_retries().await?;
        let credential = Arc::new(GcpCredential {
            bearer: token.access_token,
        });
        let until = Instant::now() + Duration::from_secs(token.expires_in).saturating_sub(EARLY);
        *known = Some((Arc::clone(&credential), until));
        Ok(credential)
    }
}
