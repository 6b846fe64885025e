//! Finds credentials on a user's machine, where the tools of Google Cloud and Azure keep them.

use async_trait::async_trait;
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::CredentialProvider;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::storage::error::Error;

/// Reads an environment variable.
type Variable<'a> = &'a dyn Fn(&str) -> Option<String>;
/// A builder with credentials, and their origin for errors.
pub(super) type Configured<B> = (B, &'static str);

/// gcloud returns a cached token, which may be near its end.
const GCLOUD_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

fn find_program(variable: Variable<'_>, name: &str) -> Option<PathBuf> {
    let directories = variable("PATH")?;
    let mut candidates = std::env::split_paths(&directories).map(|directory| directory.join(name));
    candidates.find(|file| file.is_file())
}

/// Finds the Application Default Credentials, or else the login of gcloud.
pub(super) fn google(
    builder: &GoogleCloudStorageBuilder,
    variable: Variable<'_>,
) -> Result<Option<Configured<GoogleCloudStorageBuilder>>, Error> {
    let builder = builder.clone();
    let gcloud = |arguments| {
        let program = find_program(variable, "gcloud")?;
        let token = Mutex::default();
        Some(builder.clone().with_credentials(Arc::new(Gcloud {
            program,
            arguments,
            token,
        })))
    };

    let in_home = || Some(Path::new(&variable("HOME")?).join(".config/gcloud"));
    let directory = variable("CLOUDSDK_CONFIG").map(PathBuf::from).or_else(in_home);
    let default = directory.map(|directory| directory.join("application_default_credentials.json"));
    let (file, field) = match (variable("GOOGLE_APPLICATION_CREDENTIALS"), default) {
        (Some(file), _) => (PathBuf::from(file), "GOOGLE_APPLICATION_CREDENTIALS"),
        (None, Some(file)) if file.exists() => (file, "gcloud's application default credentials"),
        (None, _) => return Ok(gcloud(&["auth", "print-access-token"]).map(|builder| (builder, "gcloud's login"))),
    };

    let invalid = |why: String| Error::Invalid {
        field,
        reason: format!("{}: {why}", file.display()),
    };
    let text = std::fs::read_to_string(&file).map_err(|error| invalid(error.to_string()))?;
    let json: serde_json::Value =
        serde_json::from_str(&text).map_err(|error| invalid(format!("it is not JSON: {error}")))?;

    let builder = match json["type"].as_str() {
        None | Some("service_account") => builder.with_service_account_key(text),
        Some("authorized_user") => builder.with_application_credentials(file.to_string_lossy()),
        // `object_store` supports only the two types above.
        Some(kind) => gcloud(&["auth", "application-default", "print-access-token"])
            .ok_or_else(|| invalid(format!("credentials of type {kind} need gcloud: install it")))?,
    };
    Ok(Some((builder, field)))
}

/// Gets access tokens from gcloud.
#[derive(Debug)]
struct Gcloud {
    program: PathBuf,
    arguments: &'static [&'static str],
    token: Mutex<Option<(Arc<GcpCredential>, Instant)>>,
}

#[async_trait]
impl CredentialProvider for Gcloud {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut known = self.token.lock().await;
        if let Some((token, _)) = known.as_ref().filter(|(_, at)| at.elapsed() < GCLOUD_TOKEN_LIFETIME) {
            return Ok(Arc::clone(token));
        }
        let failed = |why: String| object_store::Error::Unauthenticated {
            path: "gcloud".into(),
            source: format!("gcloud {}: {why}", self.arguments.join(" ")).into(),
        };
        let output = Command::new(&self.program)
            .args(self.arguments)
            .kill_on_drop(true)
            .output()
            .await;
        let output = output.map_err(|error| failed(error.to_string()))?;
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        let bearer = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if http::HeaderValue::from_str(&bearer).is_err() {
            return Err(failed("its output is not a token".into()));
        }
        let token = Arc::new(GcpCredential { bearer });
        *known = Some((Arc::clone(&token), Instant::now()));
        Ok(token)
    }
}

/// A setting in `AZURE_STORAGE_CONNECTION_STRING`, unless that is for another account.
pub fn connection_setting(variable: Variable<'_>, account: &str, name: &str) -> Option<String> {
    let text = variable("AZURE_STORAGE_CONNECTION_STRING")?;
    let setting = |name: &str| {
        let mut settings = text.split(';').filter_map(|setting| setting.trim().split_once('='));
        settings.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then(|| value.to_owned()))
    };
    if setting("AccountName").is_some_and(|named| named != account) {
        return None;
    }
    setting(name)
}

/// Finds credentials in the environment variables of the Azure CLI and the Azure SDKs.
pub(super) fn azure(
    builder: &MicrosoftAzureBuilder,
    account: &str,
    variable: Variable<'_>,
) -> Option<Configured<MicrosoftAzureBuilder>> {
    let connection = |name| {
        Some((
            connection_setting(variable, account, name)?,
            "AZURE_STORAGE_CONNECTION_STRING",
        ))
    };
    let is_for_account = variable("AZURE_STORAGE_ACCOUNT").is_none_or(|named| named == account);
    let named = |name: &'static str| {
        if is_for_account {
            Some((variable(name)?, name))
        } else {
            None
        }
    };

    let key = connection("AccountKey")
        .or_else(|| named("AZURE_STORAGE_KEY"))
        .or_else(|| named("AZURE_STORAGE_ACCOUNT_KEY"));
    if let Some((key, origin)) = key {
        return Some((with_key(builder.clone(), &key), origin));
    }
    if let Some((token, origin)) = connection("SharedAccessSignature").or_else(|| named("AZURE_STORAGE_SAS_TOKEN")) {
        return Some((with_signature(builder.clone(), &token), origin));
    }

    let (client, tenant) = (variable("AZURE_CLIENT_ID")?, variable("AZURE_TENANT_ID")?);
    let builder = with_principal(builder.clone(), &client, &variable("AZURE_CLIENT_SECRET")?, &tenant);
    Some((builder, "AZURE_CLIENT_SECRET"))
}

/// The login of the Azure CLI, if that is installed.
pub(super) fn azure_cli(
    builder: &MicrosoftAzureBuilder,
    variable: Variable<'_>,
) -> Option<Configured<MicrosoftAzureBuilder>> {
    find_program(variable, "az")?;
    Some((
        builder.clone().with_credential_type("azure_cli"),
        "the login of the Azure CLI",
    ))
}

pub(super) fn with_key(builder: MicrosoftAzureBuilder, key: &str) -> MicrosoftAzureBuilder {
    builder.with_access_key(key).with_credential_type("access_key")
}

pub(super) fn with_signature(builder: MicrosoftAzureBuilder, token: &str) -> MicrosoftAzureBuilder {
    let builder = builder.with_config(AzureConfigKey::SasKey, token.trim_start_matches('?'));
    builder.with_credential_type("sas_token")
}

pub(super) fn with_principal(
    builder: MicrosoftAzureBuilder,
    client: &str,
    secret: &str,
    tenant: &str,
) -> MicrosoftAzureBuilder {
    let builder = builder.with_client_secret_authorization(client, secret, tenant);
    builder.with_credential_type("client_secret")
}
