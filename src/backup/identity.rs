//! The cloud identity of a pod's service account, found like the AWS SDKs do: a token file that is exchanged for
//! credentials at a security token service (IRSA, MinIO), or an agent that provides credentials (EKS Pod Identity).
//!
//! Invariants:
//! - The receiver of the token comes from the pod's environment, which the cloud sets, never from an `EtcdBackup`.
//! - Tokens are read on every use, because the kubelet renews them.
//! - Neither tokens nor credentials appear in errors or `Debug` output.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, future};
use aws_sdk_s3::primitives::ByteStream;
use aws_smithy_runtime_api::client::http::HttpConnector;
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;
use aws_smithy_types::body::SdkBody;

use super::connector::StoreConnector;
use super::s3;
use crate::system::proxy::Proxies;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Errors that pass by themselves, although the security token service reports them with status 400. The AWS SDKs repeat the same.
const TEMPORARY: [&str; 6] = [
    "IDPCommunicationError",
    "InvalidIdentityToken",
    "RequestLimitExceeded",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
];

#[derive(Clone)]
pub struct CloudIdentity {
    endpoint: Endpoint,
    ca_pem: Option<String>,
}

#[derive(Clone)]
enum Endpoint {
    /// A security token service that issues credentials for a role.
    Sts {
        endpoint: String,
        role: String,
        session: String,
        token: PathBuf,
    },
    Agent {
        uri: String,
        token: Option<PathBuf>,
    },
}

impl fmt::Debug for CloudIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.endpoint {
            Endpoint::Sts { role, .. } => role,
            Endpoint::Agent { uri, .. } => uri,
        })
    }
}

impl CloudIdentity {
    /// Reads the identity from the environment; `None` if there is none. `region` and `ca_pem` are those of the bucket.
    pub fn from_environment(
        environment: impl Fn(&str) -> Option<String>,
        region: &str,
        ca_pem: Option<String>,
    ) -> Option<CloudIdentity> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let service = || {
            let region = variable("AWS_REGION").unwrap_or_else(|| region.to_owned());
            let domain = match region.starts_with("cn-") {
                true => "amazonaws.com.cn",
                false => "amazonaws.com",
            };
            Some(Endpoint::Sts {
                token: variable("AWS_WEB_IDENTITY_TOKEN_FILE")?.into(),
                role: variable("AWS_ROLE_ARN")?,
                session: variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "quorate-backup".into()),
                endpoint: variable("AWS_ENDPOINT_URL_STS").unwrap_or_else(|| format!("https://sts.{region}.{domain}")),
            })
        };
        let agent = || {
            Some(Endpoint::Agent {
                uri: variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")?,
                token: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(PathBuf::from),
            })
        };
        Some(CloudIdentity {
            endpoint: service().or_else(agent)?,
            ca_pem,
        })
    }

    fn request(&self) -> Result<HttpRequest, CredentialsError> {
        let read = |path: &Path| {
            let token =
                std::fs::read_to_string(path).map_err(|error| refused(format!("{}: {error}", path.display())))?;
            Ok(token.trim().to_owned())
        };
        let unusable =
            |uri: &str, reason: &dyn fmt::Display| refused(format!("{uri:?} is not a valid address: {reason}"));
        match &self.endpoint {
            Endpoint::Sts {
                endpoint,
                role,
                session,
                token,
            } => {
                let form = form_urlencoded::Serializer::new(String::new())
                    .append_pair("Action", "AssumeRoleWithWebIdentity")
                    .append_pair("Version", "2011-06-15")
                    .append_pair("RoleArn", role)
                    .append_pair("RoleSessionName", session)
                    .append_pair("WebIdentityToken", &read(token)?)
                    .finish();
                let mut request = HttpRequest::new(SdkBody::from(form));
                let uri = format!("{}/", endpoint.trim_end_matches('/'));
                request.set_uri(uri).map_err(|error| unusable(endpoint, &error))?;
                request.set_method("POST").map_err(|error| unusable(endpoint, &error))?;
                let headers = request.headers_mut();
                headers.insert("content-type", "application/x-www-form-urlencoded");
                Ok(request)
            }
            Endpoint::Agent { uri, token } => {
                let mut request = HttpRequest::get(uri).map_err(|error| unusable(uri, &error))?;
                if let Some(token) = token {
                    let token = read(token)?;
                    let set = request.headers_mut().try_insert("authorization", token);
                    set.map_err(|_| refused("the token for the agent is not a single line of text".into()))?;
                }
                Ok(request)
            }
        }
    }

    async fn credentials(&self) -> provider::Result {
        let unavailable = |reason: String| CredentialsError::provider_error(format!("{self:?}: {reason}"));
        let request = self.request()?;
        let proxies = match self.endpoint {
            Endpoint::Sts { .. } => Proxies::from_env(),
            // The agent runs on the pod's node.
            Endpoint::Agent { .. } => Proxies::default(),
        };
        let http = StoreConnector::new(s3::CA_FIELD, self.ca_pem.as_deref(), false, proxies)
            .map_err(|error| refused(error.to_string()))?;
        let call = async {
            let response = http
                .call(request)
                .await
                .map_err(|error| unavailable(super::store::root_cause(&error).to_string()))?;
            let status = response.status().as_u16();
            let body = ByteStream::new(response.into_body()).collect().await;
            let body = body.map_err(|error| unavailable(error.to_string()))?.to_vec();
            Ok::<_, CredentialsError>((status, String::from_utf8_lossy(&body).into_owned()))
        };
        let (status, text) = tokio::time::timeout(TIMEOUT, call)
            .await
            .map_err(|_| unavailable(format!("no response within {TIMEOUT:?}")))??;
        let field = |names: &[&str]| names.iter().find_map(|name| value(&text, name));
        match status {
            200 => {}
            400..500 => {
                let reason = field(&["Message", "message"]).unwrap_or_else(|| "no reason given".into());
                let code = field(&["Code", "code"]).unwrap_or_default();
                if status == 429 || TEMPORARY.contains(&code.as_str()) {
                    return Err(unavailable(format!("{code}: {reason}")));
                }
                return Err(refused(format!("{self:?} was refused ({status}): {reason}")));
            }
            _ => return Err(unavailable(format!("unexpected status {status}"))),
        }
        let part =
            |names: &[&str]| field(names).ok_or_else(|| unavailable(format!("the response has no {}", names[0])));
        let until = part(&["Expiration"])?.parse::<jiff::Timestamp>();
        Ok(Credentials::new(
            part(&["AccessKeyId"])?,
            part(&["SecretAccessKey"])?,
            Some(part(&["SessionToken", "Token"])?),
            until.ok().map(SystemTime::from),
            "EtcdBackup",
        ))
    }
}

fn refused(reason: String) -> CredentialsError {
    CredentialsError::invalid_configuration(reason)
}

/// Extracts a JSON field or an XML element.
fn value(text: &str, name: &str) -> Option<String> {
    if let Ok(json) = serde_json::from_str::<serde_json::Value>(text) {
        return json[name].as_str().map(str::to_owned);
    }
    super::xml::element(text, name)
}

impl ProvideCredentials for CloudIdentity {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.credentials())
    }
}
