//! Opens `destination.s3`. Its credentials come from a Secret, from where the AWS CLI finds them,
//! or from the identity of the pod.
//!
//! Invariants:
//! - A pod uses neither keys in its environment nor a profile.
//! - The instance metadata service is contacted only if the user's profile names it.

use aws_credential_types::provider::SharedCredentialsProvider;

use super::profile::{self, Profile};
use super::{CA_FIELD, CREDENTIALS_FIELD, Location, static_credentials};
use crate::storage::error::Error;
use crate::storage::s3::identity::CloudIdentity;
use crate::storage::secrets::{Secrets, text_entry};
use api::parts;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Opens a destination. `is_local` is set on a user's machine, and not in a pod.
pub fn open(s3: &parts::S3, secrets: &dyn Secrets, is_local: bool) -> Result<Location, Error> {
    let entry = |field, secret: &str, names: &[&str]| text_entry(secrets, field, secret, names);
    let profile = (is_local && s3.credentials_secret_ref.is_none()).then(Profile::load);
    let profile = profile.transpose()?;
    let user_setting = |name, property| {
        profile
            .as_ref()
            .and_then(|profile| variable(name).or(profile.get(property)))
    };

    let ca_pem = match (&s3.ca_secret_ref, user_setting("AWS_CA_BUNDLE", "ca_bundle")) {
        (Some(ca), _) => Some(entry(CA_FIELD, &ca.name, &["ca.crt"])?),
        (None, Some(file)) => Some(std::fs::read_to_string(&file).map_err(|error| Error::Invalid {
            field: "AWS_CA_BUNDLE",
            reason: format!("cannot read {file}: {error}"),
        })?),
        (None, None) => None,
    };

    // Unlike the user settings, `AWS_REGION` also applies in a pod, and with credentials from a Secret.
    let of_user = variable("AWS_REGION").or_else(|| user_setting("AWS_DEFAULT_REGION", "region"));
    let region = region(s3.region.clone(), of_user);

    let (credentials, credentials_origin) = match (&s3.credentials_secret_ref, &profile) {
        (Some(secret), _) => {
            // Secrets that were made for other tools have the names of their environment variables.
            let entry = |names: [&str; 2]| entry(CREDENTIALS_FIELD, &secret.name, &names);
            let keys = static_credentials(
                &entry(["accessKeyID", "AWS_ACCESS_KEY_ID"])?,
                &entry(["secretAccessKey", "AWS_SECRET_ACCESS_KEY"])?,
                entry(["sessionToken", "AWS_SESSION_TOKEN"]).ok(),
            );
            (keys, CREDENTIALS_FIELD)
        }
        (None, Some(profile)) => user_credentials(profile, &region, ca_pem.as_deref())?,
        (None, None) => {
            let missing = || Error::Invalid {
                field: CREDENTIALS_FIELD,
                reason: "name a Secret with accessKeyID and secretAccessKey, or give the pod's service account \
                    a cloud identity (AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE, or \
                    AWS_CONTAINER_CREDENTIALS_FULL_URI): it has none"
                    .into(),
            };
            (
                identity(&region, ca_pem.as_deref()).ok_or_else(missing)?,
                CREDENTIALS_FIELD,
            )
        }
    };

    Ok(Location {
        endpoint: s3.endpoint.clone(),
        bucket: s3.bucket.clone(),
        region,
        force_path_style: s3.force_path_style,
        allow_http: s3.allow_http,
        ca_pem,
        credentials,
        credentials_origin,
        sse: s3.sse.clone(),
        kms_key_id: s3.kms_key_id.clone(),
        refuse_node_addresses: !is_local,
    })
}

fn identity(region: &str, ca_pem: Option<&str>) -> Option<SharedCredentialsProvider> {
    CloudIdentity::from_environment(variable, region, ca_pem.map(str::to_owned)).map(SharedCredentialsProvider::new)
}

/// Keys in the environment, the profile, or a workload identity, in the order of the AWS SDKs.
fn user_credentials(
    profile: &Profile,
    region: &str,
    ca_pem: Option<&str>,
) -> Result<(SharedCredentialsProvider, &'static str), Error> {
    if let Some((id, key)) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")) {
        let keys = static_credentials(&id, &key, variable("AWS_SESSION_TOKEN"));
        return Ok((keys, "AWS_ACCESS_KEY_ID"));
    }
    if let Some(credentials) = profile.credentials(region, ca_pem)? {
        return Ok((credentials, profile::ORIGIN));
    }
    let missing = || Error::Invalid {
        field: "S3 credentials",
        reason: "none were found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, run `aws configure`, set \
            AWS_PROFILE, or name a Secret in credentialsSecretRef"
            .into(),
    };
    Ok((
        identity(region, ca_pem).ok_or_else(missing)?,
        "the AWS workload identity",
    ))
}

fn region(of_spec: Option<String>, of_user: Option<String>) -> String {
    let region = of_spec.or(of_user).filter(|region| !region.is_empty());
    region.unwrap_or_else(|| "us-east-1".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::secrets::Entries;

    #[test]
    fn region_comes_from_the_spec_or_the_environment() {
        let named = |name: &str| Some(name.to_owned());
        assert_eq!(region(named("eu-west-1"), named("eu-north-1")), "eu-west-1");
        assert_eq!(region(None, named("eu-north-1")), "eu-north-1");
        assert_eq!(region(None, named("")), "us-east-1");
    }

    #[test]
    fn accepts_secrets_of_other_tools() {
        struct Secret(&'static [&'static str]);
        impl Secrets for Secret {
            fn entries(&self, _: &str) -> std::io::Result<Option<Entries>> {
                Ok(Some(self.0.iter().map(|key| ((*key).into(), "a".into())).collect()))
            }
        }
        let s3: parts::S3 = serde_yaml::from_str("{bucket: abc, credentialsSecretRef: {name: s3}}").unwrap();
        assert!(open(&s3, &Secret(&["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]), false).is_ok());
        let incomplete = open(&s3, &Secret(&["AWS_ACCESS_KEY_ID"]), false).unwrap_err();
        assert!(
            incomplete.to_string().contains("has no entry secretAccessKey"),
            "{incomplete}"
        );
    }
}
