//! Keeps an upload in parts from replacing a blob on Azure. The library has no conditional multipart upload, so the
//! transport adds the condition to the request that commits the blocks.
//!
//! Google has no conditions for such uploads. There, replacing an object needs the permission to delete it, and
//! credentials that may read have checked the key before.

use http::header::{AUTHORIZATION, HeaderValue, IF_NONE_MATCH};
use object_store::azure::{AzureAuthorizer, AzureCredential, AzureCredentialProvider};
use object_store::client::HttpRequest;

/// An extension of the requests of an upload, with what is needed to sign them again.
#[derive(Clone, Debug)]
pub(super) struct Exclusive {
    pub account: String,
    pub credentials: AzureCredentialProvider,
}

/// Adds the condition if this is the Put Block List request of an [`Exclusive`] upload.
pub(super) async fn add_condition(request: &mut HttpRequest) -> object_store::Result<()> {
    let query = request.uri().query().unwrap_or_default();
    let commits = query.split('&').any(|parameter| parameter == "comp=blocklist");
    let Some(upload) = request.extensions().get::<Exclusive>().filter(|_| commits).cloned() else {
        return Ok(());
    };
    request
        .headers_mut()
        .insert(IF_NONE_MATCH, HeaderValue::from_static("*"));

    // Only the signature of an account key covers this header.
    let credential = upload.credentials.get_credential().await?;
    if matches!(*credential, AzureCredential::AccessKey(_)) {
        request.headers_mut().remove(AUTHORIZATION);
        AzureAuthorizer::new(&credential, &upload.account).try_authorize(request)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::StaticCredentialProvider;
    use object_store::azure::AzureAccessKey;
    use std::sync::Arc;

    #[tokio::test]
    async fn only_the_commit_gets_the_condition_and_a_new_signature() {
        let key = AzureCredential::AccessKey(AzureAccessKey::try_new("a2V5").unwrap());
        let upload = Exclusive {
            account: "account".to_owned(),
            credentials: Arc::new(StaticCredentialProvider::new(key)),
        };
        for (query, is_commit) in [("comp=blocklist", true), ("comp=block&blockid=1", false)] {
            let request = http::Request::put(format!("https://account.example/box/key?{query}"));
            let request = request.header(AUTHORIZATION, "old").extension(upload.clone());
            let mut request = request.body(Vec::new().into()).unwrap();
            add_condition(&mut request).await.unwrap();
            let signatures = Vec::from_iter(request.headers().get_all(AUTHORIZATION));
            assert_eq!(request.headers().contains_key(IF_NONE_MATCH), is_commit);
            assert_eq!((signatures.len(), signatures[0] != "old"), (1, is_commit));
        }
    }
}
