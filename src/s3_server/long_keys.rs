//! Stores objects with long keys, such as the segments of a continuous backup.
//!
//! `s3s-fs` keeps the attributes of an object in a file whose name contains the key in base64, which fails above about
//! 150 bytes. It reads, lists and deletes objects without such a file.

use crate::backup::Store;
use crate::backup::storage::store;
use http::{Extensions, HeaderMap, Method, Uri};
use s3s::route::S3Route;
use s3s::{Body, S3Error, S3Request, S3Response, S3Result, s3_error};
use std::path::PathBuf;
use std::time::Duration;

const PATH_BYTES_MIN: usize = 140;
const OBJECT_BYTES_MAX: usize = 64 << 20;

pub(super) struct LongKeys {
    pub root: PathBuf,
}

/// The default access check of a route rejects unsigned requests.
#[async_trait::async_trait]
impl S3Route for LongKeys {
    fn is_match(&self, method: &Method, uri: &Uri, headers: &HeaderMap, _: &mut Extensions) -> bool {
        let is_plain = !uri.path().contains('%') && uri.query().is_none_or(|query| query == "x-id=PutObject");
        method == Method::PUT && is_plain && uri.path().len() >= PATH_BYTES_MIN && headers.contains_key("if-none-match")
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let (bucket, key) = request.uri.path()[1..].split_once('/').unwrap_or_default();
        if !s3s::path::check_bucket_name(bucket) || !self.root.join(bucket).is_dir() {
            return Err(s3_error!(NoSuchBucket, "the bucket does not exist"));
        }
        let content = request.input.store_all_limited(OBJECT_BYTES_MAX).await;
        let content = content.map_err(|error| s3_error!(IncompleteBody, "{error}"))?;
        let file = tempfile::NamedTempFile::new_in(&self.root).map_err(S3Error::internal_error)?;
        tokio::fs::write(file.path(), content)
            .await
            .map_err(S3Error::internal_error)?;
        match Store::Directory(self.root.join(bucket))
            .put_file(key, file.path(), Duration::from_secs(60))
            .await
        {
            Ok(()) => Ok(S3Response::new(Body::empty())),
            Err(store::Error::Exists { .. }) => Err(s3_error!(PreconditionFailed)),
            Err(error) => Err(S3Error::internal_error(error)),
        }
    }
}
