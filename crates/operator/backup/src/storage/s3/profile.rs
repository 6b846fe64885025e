//! The user's AWS profile: `AWS_PROFILE` or the default one, in `~/.aws/credentials` and `~/.aws/config`. It may have
//! keys, or get them from a process, a role or a single sign-on.

use crate::storage::error::Error;
use crate::storage::transport::Transport;
use aws_config::Region;
use aws_config::profile::{self, ProfileFileCredentialsProvider, ProfileSet};
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_runtime::env_config::property::PropertiesKey;
use futures_util::FutureExt;
use quorate_adapters::system::proxy::Proxies;

pub const ORIGIN: &str = "the AWS profile";

/// The properties with which a profile provides credentials.
const SOURCES: [&str; 6] = [
    "aws_access_key_id",
    "credential_process",
    "role_arn",
    "sso_session",
    "sso_start_url",
    "login_session",
];

pub struct Profile(ProfileSet);

impl Profile {
    /// Files that do not exist are empty.
    pub fn load() -> Result<Profile, Error> {
        let invalid = |reason| Error::Invalid { field: ORIGIN, reason };
        // The SDK reads the files synchronously, so the future is ready at once.
        let loaded = profile::load(&Default::default(), &Default::default(), &Default::default(), None).now_or_never();
        let loaded = loaded.ok_or_else(|| invalid("it could not be read at once".into()))?;
        Ok(Profile(loaded.map_err(|error| invalid(tls::describe(&error)))?))
    }

    pub fn get(&self, property: &str) -> Option<String> {
        self.0.get(property).map(str::to_owned)
    }

    /// The endpoint for S3 in the profile's `services` section, or else that for all services.
    pub fn s3_endpoint(&self) -> Option<String> {
        let of_service = self.0.get("services").and_then(|name| {
            let section = PropertiesKey::builder().section_key("services").section_name(name);
            let key = section
                .property_name("s3")
                .sub_property_name("endpoint_url")
                .build()
                .ok()?;
            self.0.other_sections().get(&key).cloned()
        });
        of_service.or_else(|| self.get("endpoint_url"))
    }

    /// `None` if the default profile has no credentials. Another one was chosen on purpose, so it must have them.
    pub fn credentials(&self, region: &str, ca_pem: Option<&str>) -> Result<Option<SharedCredentialsProvider>, Error> {
        if SOURCES.iter().all(|property| self.0.get(property).is_none()) {
            return match self.0.selected_profile() {
                "default" => Ok(None),
                name => Err(Error::Invalid {
                    field: "AWS_PROFILE",
                    reason: format!("profile {name:?} does not exist or has no credentials: run `aws configure`"),
                }),
            };
        }
        let transport = Transport::new(super::CA_FIELD, ca_pem, false, Proxies::from_env())?;
        let config = ProviderConfig::without_region()
            .with_region(Some(Region::new(region.to_owned())))
            .with_http_client(transport.into_sdk_client());
        let provider = ProfileFileCredentialsProvider::builder().configure(&config).build();
        Ok(Some(SharedCredentialsProvider::new(provider)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};

    #[tokio::test]
    async fn endpoint_of_the_service_precedes_the_general_one() {
        let general = "[default]\nendpoint_url = https://all.example\n";
        let services = format!("{general}services = own\n[services own]\ns3 =\n  endpoint_url = https://s3.example\n");
        for (text, expected) in [(general, "https://all.example"), (&services, "https://s3.example")] {
            let files = EnvConfigFiles::builder()
                .with_contents(EnvConfigFileKind::Config, text)
                .build();
            let loaded = profile::load(&Default::default(), &Default::default(), &files, Some("default".into())).await;
            assert_eq!(Profile(loaded.unwrap()).s3_endpoint().as_deref(), Some(expected));
        }
    }
}
