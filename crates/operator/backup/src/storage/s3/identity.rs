//! The cloud identity of a pod's service account, found like the AWS SDKs do: a token file that is exchanged for
//! credentials at a security token service (IRSA, MinIO), or an agent that provides credentials (EKS Pod Identity,
//! ECS, CloudShell).
//!
//! Invariants:
//! - The receiver of the token comes from the pod's environment, which the cloud sets, never from an `EtcdBackup`.
//! - Tokens are read on every use, because the kubelet renews them.
//! - Neither tokens nor credentials appear in errors or `Debug` output.
//!
//! The request to an agent does not use aws-config, which accepts plain HTTP only for loopback and the addresses of ECS
//! and EKS, and rejects a token file that ends with a line break. A pod's environment may name any agent.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, future};
use aws_sdk_s3::primitives::ByteStream;
use aws_sdk_sts::config::retry::RetryConfig;
use aws_sdk_sts::config::{BehaviorVersion, Region};
use aws_sdk_sts::error::ProvideErrorMetadata;
use aws_smithy_runtime_api::client::http::HttpConnector;
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;

use super::CA_FIELD;
use crate::storage::error::root_cause;
use crate::storage::transport::Transport;
use quorate_adapters::system::pod_network;
use quorate_adapters::system::proxy::Proxies;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The agent of ECS, to which `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI` refers.
const ECS_AGENT: &str = "http://169.254.170.2";

/// Errors that are temporary, although the security token service reports them with status 400.
/// The AWS SDKs retry the same.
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
    Sts(WebIdentity),
    Agent {
        uri: String,
        token: Option<AgentToken>,
    },
}

#[derive(Clone)]
enum AgentToken {
    File(PathBuf),
    Text(String),
}

#[derive(Clone)]
struct WebIdentity {
    region: String,
    /// Replaces the endpoint of the region.
    endpoint: Option<String>,
    role: String,
    session: String,
    token: PathBuf,
}

impl fmt::Debug for CloudIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.endpoint {
            Endpoint::Sts(identity) => &identity.role,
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
            Some(Endpoint::Sts(WebIdentity {
                region: variable("AWS_REGION").unwrap_or_else(|| region.to_owned()),
                token: variable("AWS_WEB_IDENTITY_TOKEN_FILE")?.into(),
                role: variable("AWS_ROLE_ARN")?,
                session: variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "quorate-backup".into()),
                endpoint: variable("AWS_ENDPOINT_URL_STS"),
            }))
        };
        let agent = || {
            // As in the SDKs, the relative URI precedes the full one, and the file precedes the token.
            let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
            let relative = relative.map(|path| format!("{ECS_AGENT}/{}", path.trim_start_matches('/')));
            let file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(|path| AgentToken::File(path.into()));
            Some(Endpoint::Agent {
                uri: relative.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI"))?,
                token: file.or_else(|| variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(AgentToken::Text)),
            })
        };
        Some(CloudIdentity {
            endpoint: service().or_else(agent)?,
            ca_pem,
        })
    }

    async fn credentials(&self) -> provider::Result {
        let call = async {
            match &self.endpoint {
                Endpoint::Sts(identity) => self.assume_role(identity).await,
                Endpoint::Agent { uri, token } => self.query_agent(uri, token.as_ref()).await,
            }
        };
        let timeout = TIMEOUT + pod_network::remaining();
        tokio::time::timeout(timeout, call)
            .await
            .map_err(|_| self.unavailable(format!("no response within {timeout:.0?}")))?
    }

    async fn assume_role(&self, identity: &WebIdentity) -> provider::Result {
        let mut config = aws_sdk_sts::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .http_client(self.transport(Proxies::from_env())?.into_sdk_client())
            .region(Region::new(identity.region.clone()))
            // The backup is retried as a whole.
            .retry_config(RetryConfig::disabled());
        config.set_endpoint_url(identity.endpoint.clone());
        let request = aws_sdk_sts::Client::from_conf(config.build())
            .assume_role_with_web_identity()
            .role_arn(&identity.role)
            .role_session_name(&identity.session)
            .web_identity_token(read_token(&identity.token)?);
        let response = request.send().await.map_err(|error| match error.raw_response() {
            Some(response) => self.rejection(response.status().as_u16(), error.code(), error.message()),
            None => self.unavailable(root_cause(&error)),
        })?;
        let issued = response
            .credentials
            .ok_or_else(|| self.unavailable("the response has no credentials"))?;
        Ok(Credentials::new(
            issued.access_key_id,
            issued.secret_access_key,
            Some(issued.session_token),
            issued.expiration.try_into().ok(),
            "EtcdBackup",
        ))
    }

    async fn query_agent(&self, uri: &str, token: Option<&AgentToken>) -> provider::Result {
        let mut request =
            HttpRequest::get(uri).map_err(|error| refused(format!("{uri:?} is not a valid address: {error}")))?;
        if let Some(token) = token {
            let token = match token {
                AgentToken::File(path) => read_token(path)?,
                AgentToken::Text(text) => text.clone(),
            };
            let set = request.headers_mut().try_insert("authorization", token);
            set.map_err(|_| refused("the token for the agent is not a single line of text".into()))?;
        }
        // The agent runs on the pod's node.
        let response = self.transport(Proxies::default())?.call(request).await;
        let response = response.map_err(|error| self.unavailable(root_cause(&error)))?;
        let status = response.status().as_u16();
        let body = ByteStream::new(response.into_body()).collect().await;
        let body = body.map_err(|error| self.unavailable(error))?.to_vec();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let field = |names: &[&str]| names.iter().find_map(|name| json[name].as_str());
        if status != 200 {
            return Err(self.rejection(status, field(&["Code", "code"]), field(&["Message", "message"])));
        }
        let required =
            |names: &[&str]| field(names).ok_or_else(|| self.unavailable(format!("the response has no {}", names[0])));
        let until = required(&["Expiration"])?.parse::<jiff::Timestamp>();
        Ok(Credentials::new(
            required(&["AccessKeyId"])?,
            required(&["SecretAccessKey"])?,
            Some(required(&["SessionToken", "Token"])?.to_owned()),
            until.ok().map(SystemTime::from),
            "EtcdBackup",
        ))
    }

    fn transport(&self, proxies: Proxies) -> Result<Transport, CredentialsError> {
        Transport::new(CA_FIELD, self.ca_pem.as_deref(), false, proxies).map_err(|error| refused(error.to_string()))
    }

    fn rejection(&self, status: u16, code: Option<&str>, message: Option<&str>) -> CredentialsError {
        let code = code.unwrap_or_default();
        let reason = message.unwrap_or("no reason given");
        match status {
            _ if status == 429 || TEMPORARY.contains(&code) => self.unavailable(format!("{code}: {reason}")),
            400..500 => refused(format!("{self:?} was refused ({status}): {reason}")),
            _ => self.unavailable(format!("unexpected response with status {status}")),
        }
    }

    fn unavailable(&self, reason: impl fmt::Display) -> CredentialsError {
        CredentialsError::provider_error(format!("{self:?}: {reason}"))
    }
}

fn read_token(path: &Path) -> Result<String, CredentialsError> {
    let token = std::fs::read_to_string(path).map_err(|error| refused(format!("{}: {error}", path.display())))?;
    Ok(token.trim().to_owned())
}

fn refused(reason: String) -> CredentialsError {
    CredentialsError::invalid_configuration(reason)
}

impl ProvideCredentials for CloudIdentity {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.credentials())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the address is examined. No request is sent.
    #[test]
    fn relative_uri_names_a_path_of_the_ecs_agent() {
        for path in ["/v2/credentials/a", "v2/credentials/a"] {
            let environment = |name: &str| match name {
                "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI" => Some(path.to_owned()),
                "AWS_CONTAINER_CREDENTIALS_FULL_URI" => Some("http://127.0.0.1/other".to_owned()),
                "AWS_CONTAINER_AUTHORIZATION_TOKEN" => Some("secret".to_owned()),
                _ => None,
            };
            let identity = CloudIdentity::from_environment(environment, "us-east-1", None).unwrap();
            assert_eq!(format!("{identity:?}"), "http://169.254.170.2/v2/credentials/a");
        }
    }
}
