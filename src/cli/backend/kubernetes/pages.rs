//! Lists objects page by page, so that a long list is never in memory in its full form.

use crate::api::decode::Decoded;
use crate::operator::runtime::kubernetes::api_client::watched::trim;
use kube::api::ListParams;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

const PAGE_SIZE: u32 = 100;

/// Returns what `keep` makes of each object.
pub async fn list<K, T>(api: &Api<Decoded<K>>, params: ListParams, keep: impl Fn(K) -> T) -> kube::Result<Vec<T>>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let (mut params, mut kept) = (params.limit(PAGE_SIZE), Vec::new());
    loop {
        let page = api.list(&params).await?;
        kept.extend(page.items.into_iter().map(|Decoded(object)| keep(trim(object))));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(kept);
        }
    }
}
