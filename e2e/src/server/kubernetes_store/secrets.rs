//! Secrets that the API server encrypts: it returns their plain text, but the members store only ciphertext.

use super::NAMESPACE;
use super::requests::ApiServers;
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use std::collections::BTreeMap;
use std::path::Path;

/// Part of every ConfigMap. It must be found in the members' files, to prove that the search works.
pub const PLAIN_TEXT: &str = "unencrypted text ";
const COUNT: usize = 50;
/// Prefix of encrypted values.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:aescbc:v1:key1:";

pub struct Secrets {
    /// The same in all of them.
    value: String,
}

pub fn base64(bytes: &[u8]) -> String {
    let json = serde_json::to_value(ByteString(bytes.to_vec())).unwrap_or_default();
    json.as_str().unwrap_or_default().to_owned()
}

impl Secrets {
    /// Creates Secrets through both API servers.
    pub async fn create(apis: &ApiServers) -> anyhow::Result<Secrets> {
        let value = format!("secret text {:032x}", rand::random::<u128>());
        for n in 0..COUNT {
            let mut secret = Secret::default();
            secret.metadata.name = Some(format!("secret-{n}"));
            let bytes = ByteString(value.clone().into_bytes());
            secret.data = Some(BTreeMap::from([("password".to_owned(), bytes)]));
            apis.secrets(n).create(&PostParams::default(), &secret).await?;
        }
        Ok(Secrets { value })
    }

    /// Reads the Secrets through the API servers, and searches the members' keys and files for their plain text.
    pub async fn check_encrypted(&self, apis: &ApiServers, members: &Servers) -> anyhow::Result<String> {
        for n in 0..COUNT {
            let secret = apis.secrets(n + 1).get(&format!("secret-{n}")).await?;
            let data = secret.data.unwrap_or_default();
            let password = data.get("password").context("a Secret without its data")?;
            ensure!(password.0 == self.value.as_bytes(), "secret-{n} has another value");
        }
        let mut client = members.access().client().await?;
        let prefix = format!("/registry/secrets/{NAMESPACE}/");
        let options = etcd_client::GetOptions::new().with_prefix();
        let stored = client.get(prefix, Some(options)).await?;
        ensure!(
            stored.kvs().len() >= COUNT,
            "only {} Secrets are stored",
            stored.kvs().len()
        );
        for kv in stored.kvs() {
            let key = String::from_utf8_lossy(kv.key());
            ensure!(kv.value().starts_with(ENCRYPTED_PREFIX), "{key} is not encrypted");
            ensure!(
                !contains(kv.value(), self.value.as_bytes()),
                "{key} contains the plain text"
            );
        }
        let (mut files, mut with_config_maps) = (0, 0);
        for member in &members.members {
            for file in files_below(&member.data)? {
                let bytes = std::fs::read(&file).with_context(|| format!("reading {}", file.display()))?;
                files += 1;
                with_config_maps += usize::from(contains(&bytes, PLAIN_TEXT.as_bytes()));
                for secret in [self.value.clone(), base64(self.value.as_bytes())] {
                    ensure!(
                        !contains(&bytes, secret.as_bytes()),
                        "{} contains a Secret",
                        file.display()
                    );
                }
            }
        }
        ensure!(
            with_config_maps > 0,
            "no ConfigMap was found in {files} files: the search does not work"
        );
        Ok(format!(
            "{} Secrets are not in the members' {files} files, {with_config_maps} of which contain ConfigMaps",
            stored.kvs().len()
        ))
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    let mut rest = bytes;
    // Log files are mostly zeros, which a search for the first byte skips quickly.
    while let Some(index) = rest.iter().position(|byte| Some(byte) == part.first()) {
        if rest[index..].starts_with(part) {
            return true;
        }
        rest = &rest[index + 1..];
    }
    false
}

fn files_below(directory: &Path) -> anyhow::Result<Vec<std::path::PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}
