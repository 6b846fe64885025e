//! Parses the location of backups on the command line.

use api::parts::Store;
use serde_json::json;

#[derive(Debug, thiserror::Error)]
pub enum InvalidLocation {
    #[error(
        "use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX, a path, \
         or the JSON of spec.destination"
    )]
    UnknownForm,
    #[error("it starts or ends with a space: remove that. {LITERAL}")]
    Space,
    #[error(
        "a URL takes no parameters: set AWS_REGION or AWS_ENDPOINT_URL, or use the JSON of spec.destination. {LITERAL}"
    )]
    Query,
    #[error("a URL takes no pattern: name the directory that the backups are in. {LITERAL}")]
    Pattern,
    #[error(
        "{0:?} is not the name of a bucket or an account: set the endpoint in the environment, \
         or use the JSON of spec.destination"
    )]
    Name(String),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

const LITERAL: &str = "If that is part of the prefix, end the URL with /";

/// A URL with one of these suffixes names a snapshot, unless the store has a directory with that name instead.
const FILE_ENDS: [&str; 5] = [".db", ".zst", ".sealed", ".gz", ".zip"];

/// Parses a URL, a path, or the JSON of a destination. A URL has no Secrets, so the credentials come from the
/// environment, as do the endpoints of S3 and Azure.
pub fn parse(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Store, InvalidLocation> {
    if text.trim_start().starts_with('{') {
        return Ok(serde_json::from_str(text)?);
    }

    let (scheme, rest) = text.split_once("://").unwrap_or(("file", text));
    let (first, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (field, mut store, path) = match (scheme, path.split_once('/').unwrap_or((path, ""))) {
        ("file", _) if !rest.is_empty() => ("directory", json!({ "path": rest }), None),
        ("s3", _) if !first.is_empty() => ("s3", json!({ "bucket": first }), Some(path)),
        ("gs", _) if !first.is_empty() => ("gcs", json!({ "bucket": first }), Some(path)),
        ("az", (container, path)) if !first.is_empty() && !container.is_empty() => {
            ("azure", json!({ "account": first, "container": container }), Some(path))
        }
        _ => return Err(InvalidLocation::UnknownForm),
    };
    let is_object_store = path.is_some();
    if is_object_store {
        check_url(text, first)?;
    }

    let endpoint = match field {
        "s3" => ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]
            .into_iter()
            .find_map(|name| variable(name).filter(|endpoint| !endpoint.is_empty())),
        "azure" => azure_endpoint(&variable, first),
        _ => None,
    };
    if let Some(endpoint) = endpoint.filter(|endpoint| !endpoint.is_empty()) {
        store["allowHTTP"] = endpoint.starts_with("http://").into();
        store["endpoint"] = endpoint.into();
        if field == "s3" {
            // Most services other than AWS require path-style URLs.
            store["forcePathStyle"] = true.into();
        }
    }

    if let Some(path) = path {
        let is_file = FILE_ENDS.iter().any(|end| path.ends_with(end));
        store[if is_file { "key" } else { "prefix" }] = path.into();
    }
    Ok(serde_json::from_value(json!({ field: store }))?)
}

/// The endpoint in the connection string, unless it is that of the public cloud.
fn azure_endpoint(variable: &dyn Fn(&str) -> Option<String>, account: &str) -> Option<String> {
    let setting = |name| super::cloud::user::connection_setting(variable, account, name);
    setting("BlobEndpoint").or_else(|| {
        let suffix = setting("EndpointSuffix").filter(|suffix| !["", "core.windows.net"].contains(&suffix.as_str()))?;
        let protocol = setting("DefaultEndpointsProtocol").unwrap_or_else(|| "https".to_owned());
        Some(format!("{protocol}://{account}.blob.{suffix}"))
    })
}

/// These mistakes would name a prefix without backups. A URL that ends with a slash names its prefix literally.
fn check_url(url: &str, name: &str) -> Result<(), InvalidLocation> {
    let is_literal = url.ends_with('/');
    let has_parameters = url.split_once('?').is_some_and(|(_, query)| query.contains('='));
    if !is_literal && url.trim() != url {
        Err(InvalidLocation::Space)
    } else if (!is_literal && has_parameters) || name.contains(['?', '#']) {
        Err(InvalidLocation::Query)
    } else if (!is_literal && url.contains('*')) || name.contains('*') {
        Err(InvalidLocation::Pattern)
    } else if name.contains([':', '@', ' ']) {
        // Credentials may precede the @.
        Err(InvalidLocation::Name(
            name.rsplit('@').next().unwrap_or_default().to_owned(),
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_variable_hides_no_endpoint() {
        let variable = |name: &str| {
            Some(
                if name == "AWS_ENDPOINT_URL" {
                    "https://s3.example"
                } else {
                    ""
                }
                .to_owned(),
            )
        };
        let store = parse("s3://bucket/prefix", variable).unwrap();
        assert_eq!(store.s3.unwrap().endpoint.as_deref(), Some("https://s3.example"));
    }

    #[test]
    fn endpoint_suffix_selects_another_azure_cloud() {
        let endpoint = |suffix: &str| {
            let variable = |_: &str| Some(format!("AccountName=a;EndpointSuffix={suffix}"));
            parse("az://a/c", variable).unwrap().azure.unwrap().endpoint
        };
        assert_eq!(
            endpoint("core.chinacloudapi.cn").as_deref(),
            Some("https://a.blob.core.chinacloudapi.cn")
        );
        assert_eq!(endpoint("core.windows.net"), None);
    }

    #[test]
    fn a_url_is_the_same_as_its_json() {
        for (url, written) in [
            ("s3://b/x/y", r#"{"s3": {"bucket": "b", "prefix": "x/y"}}"#),
            ("s3://b/x/y.db.zst", r#"{"s3": {"bucket": "b", "key": "x/y.db.zst"}}"#),
            ("gs://b", r#"{"gcs": {"bucket": "b", "prefix": ""}}"#),
            (
                "az://a/c/x",
                r#"{"azure": {"account": "a", "container": "c", "prefix": "x"}}"#,
            ),
            ("file:///var/b", r#"{"directory": {"path": "/var/b"}}"#),
            ("backups", r#"{"directory": {"path": "backups"}}"#),
        ] {
            assert_eq!(parse(url, |_| None).unwrap(), parse(written, |_| None).unwrap());
        }
    }

    #[test]
    fn the_endpoint_variable_applies_only_to_s3_urls() {
        let with = |text: &str, endpoint: &str| parse(text, |_| Some(endpoint.to_owned())).unwrap();
        for (endpoint, allow_http) in [("http://s3:9000", true), ("https://s3", false)] {
            let s3 = with("s3://b", endpoint).s3.unwrap();
            assert_eq!(s3.endpoint.as_deref(), Some(endpoint));
            assert_eq!((s3.allow_http, s3.force_path_style), (allow_http, true));
        }
        for text in ["gs://b", r#"{"s3": {"bucket": "b"}}"#] {
            assert_eq!(with(text, "http://s3:9000"), parse(text, |_| None).unwrap());
        }
    }

    #[test]
    fn a_url_that_would_name_an_empty_prefix_is_refused() {
        for (url, expected) in [
            ("s3://b/p?region=x", "no parameters"),
            ("gs://b/p/*", "no pattern"),
            ("az://a/c/p ", "a space"),
            ("s3://minio:9000/b", "not the name of a bucket"),
        ] {
            let error = parse(url, |_| None).unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }

    #[test]
    fn an_invalid_location_is_refused_with_the_valid_forms() {
        for text in ["", "s3://", "az://a", "https://example.org/b"] {
            assert!(
                matches!(parse(text, |_| None), Err(InvalidLocation::UnknownForm)),
                "{text}"
            );
        }
    }

    #[test]
    fn every_prefix_can_be_named() {
        for prefix in ["x.db/", "a?b", "a#b", "a?b=c/", "*/", "a /"] {
            let s3 = parse(&format!("s3://b/{prefix}"), |_| None).unwrap().s3.unwrap();
            assert_eq!((s3.prefix.as_deref(), s3.key), (Some(prefix), None));
        }
    }
}
