//! Validation of backup locations.

use super::Checker;
use crate::cloud_storage::{
    AZURE_ACCOUNT_MESSAGE, AZURE_CONTAINER_MESSAGE, GCS_BUCKET_MESSAGE, KEY_OR_PREFIX_MESSAGE, PLAIN_HTTP_MESSAGE,
    URL_MESSAGE,
};
use crate::parts::Store;

pub(super) fn store(check: &mut Checker, path: &str, store: &Store) {
    let given = [
        store.s3.is_some(),
        store.gcs.is_some(),
        store.azure.is_some(),
        store.pvc.is_some(),
        store.directory.is_some(),
    ];
    check.require(
        given.iter().filter(|x| **x).count() == 1,
        path,
        "set exactly one of s3, gcs, azure, pvc and directory",
    );

    if let Some(names) = store.object_names() {
        let path = format!("{path}.{}", names.field);
        check.require(
            names.key.is_none() || names.prefix.is_none(),
            &path,
            KEY_OR_PREFIX_MESSAGE,
        );
        for (field, value) in [("key", names.key), ("prefix", names.prefix)] {
            check.require(
                value.as_ref().is_none_or(|v| !v.starts_with('/')),
                &format!("{path}.{field}"),
                &format!("{field} must not start with /: remove it"),
            );
        }
    }

    if let Some(gcs) = &store.gcs {
        endpoint(check, &format!("{path}.gcs"), gcs.endpoint.as_deref(), gcs.allow_http);
        check.require(
            is_name(&gcs.bucket, 222, "-_."),
            &format!("{path}.gcs.bucket"),
            GCS_BUCKET_MESSAGE,
        );
    }

    if let Some(azure) = &store.azure {
        endpoint(
            check,
            &format!("{path}.azure"),
            azure.endpoint.as_deref(),
            azure.allow_http,
        );
        check.require(
            is_name(&azure.account, 24, ""),
            &format!("{path}.azure.account"),
            AZURE_ACCOUNT_MESSAGE,
        );
        check.require(
            is_name(&azure.container, 63, "-"),
            &format!("{path}.azure.container"),
            AZURE_CONTAINER_MESSAGE,
        );
    }

    if let Some(s3) = &store.s3 {
        endpoint(check, &format!("{path}.s3"), s3.endpoint.as_deref(), s3.allow_http);
        check.require(
            is_name(&s3.bucket, 63, "-."),
            &format!("{path}.s3.bucket"),
            "a bucket name must have 3 to 63 characters (a-z, 0-9, - and .) and start and end with a letter or digit: \
             use only the bucket, without s3:// or a path",
        );
        check.require(
            s3.sse.as_deref().is_none_or(|s| ["AES256", "aws:kms"].contains(&s)),
            &format!("{path}.s3.sse"),
            "sse must be AES256 or aws:kms: use one of them, or remove it",
        );
        check.require(
            s3.kms_key_id.is_none() || s3.sse.as_deref() == Some("aws:kms"),
            &format!("{path}.s3.kmsKeyID"),
            "kmsKeyID is valid only with sse: aws:kms: set that too, or remove kmsKeyID",
        );
    }

    if let Some(sub_path) = store.pvc.as_ref().and_then(|pvc| pvc.sub_path.as_ref()) {
        check.require(
            !sub_path.starts_with('/') && sub_path.split('/').all(|part| part != ".."),
            &format!("{path}.pvc.subPath"),
            "subPath must be a path below the volume's root: use a path without a leading / and without ..",
        );
    }
}

fn endpoint(check: &mut Checker, path: &str, endpoint: Option<&str>, allow_http: bool) {
    let Some(endpoint) = endpoint else { return };
    let path = format!("{path}.endpoint");
    let (https, http) = (endpoint.starts_with("https://"), endpoint.starts_with("http://"));
    check.require(https || http, &path, URL_MESSAGE);
    check.require(!http || allow_http, &path, PLAIN_HTTP_MESSAGE);
}

/// Lowercase letters, digits and `others`, with a letter or digit at both ends.
fn is_name(name: &str, length_max: usize, others: &str) -> bool {
    let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (3..=length_max).contains(&name.len())
        && name.starts_with(edge)
        && name.ends_with(edge)
        && name.chars().all(|c| edge(c) || others.contains(c))
}
