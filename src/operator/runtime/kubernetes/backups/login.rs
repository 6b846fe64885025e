//! How a backup pod gets the login for the members: as a mounted Secret, never as an argument. Pure.

use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::parts::SecretKeyRef;
use crate::backup::jobs::pod::LOGIN;
use crate::etcd_client::login::PASSWORD;
use crate::operator::runtime::kubernetes::names::Names;
use k8s_openapi::api::core::v1::{KeyToPath, SecretVolumeSource, Volume, VolumeMount};

const VOLUME: &str = "login";

#[derive(Debug, Clone, PartialEq)]
pub enum LoginSource {
    /// The Secret with the operator's login. A cluster has none if certificates identify all of its users.
    Operator(String),
    /// A password in a user's Secret.
    Password {
        user: Option<String>,
        password: SecretKeyRef,
    },
}

impl LoginSource {
    pub fn of_user(user: Option<&String>, password: Option<&SecretKeyRef>) -> Option<LoginSource> {
        Some(LoginSource::Password {
            user: user.cloned(),
            password: password?.clone(),
        })
    }

    pub fn of_cluster(spec: &EtcdClusterSpec, names: &Names) -> Option<LoginSource> {
        match &spec.external {
            Some(external) => LoginSource::of_user(external.user.as_ref(), external.password_secret_ref.as_ref()),
            None => spec.auth.as_ref().map(|_| LoginSource::Operator(names.login_secret())),
        }
    }

    pub fn argument(&self) -> Option<String> {
        match self {
            LoginSource::Operator(_) => None,
            LoginSource::Password { user, .. } => user.as_ref().map(|user| format!("--user={user}")),
        }
    }

    /// The volume and the mount for the operator's login Secret, or for only the password in a user's Secret.
    pub fn volume(&self) -> (Volume, VolumeMount) {
        let source = match self {
            LoginSource::Operator(name) => SecretVolumeSource {
                secret_name: Some(name.clone()),
                // A cluster has no such Secret if certificates identify all of its users.
                optional: Some(true),
                ..SecretVolumeSource::default()
            },
            LoginSource::Password { password, .. } => SecretVolumeSource {
                secret_name: Some(password.name.clone()),
                items: Some(vec![KeyToPath {
                    key: password.key.clone(),
                    path: PASSWORD.into(),
                    mode: None,
                }]),
                ..SecretVolumeSource::default()
            },
        };

        let volume = Volume {
            name: VOLUME.into(),
            secret: Some(SecretVolumeSource {
                default_mode: Some(0o440),
                ..source
            }),
            ..Volume::default()
        };
        let mount = VolumeMount {
            name: VOLUME.into(),
            mount_path: LOGIN.into(),
            read_only: Some(true),
            ..VolumeMount::default()
        };
        (volume, mount)
    }
}
