//! Peer and client URLs, and the `--initial-cluster` flag.

use std::collections::BTreeMap;

/// An invalid list of URLs; the message contains the invalid URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("no valid URLs given")]
    None,
    #[error("not a URL (expected scheme://host:port): {0}")]
    NotAUrl(String),
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    #[error("URL must not contain a path: {0}")]
    Path(String),
}

/// Validates and sorts URLs, as etcd does before it computes ids from them (etcd client/pkg/types/urls.go).
pub fn parse_urls<S: AsRef<str>>(texts: &[S]) -> Result<Vec<String>, UrlError> {
    if texts.is_empty() {
        return Err(UrlError::None);
    }
    let mut urls = texts
        .iter()
        .map(|text| parse_url(text.as_ref().trim()))
        .collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    Ok(urls)
}

fn parse_url(text: &str) -> Result<String, UrlError> {
    let (scheme, rest) = text
        .split_once("://")
        .ok_or_else(|| UrlError::NotAUrl(text.to_owned()))?;
    let scheme = scheme.to_ascii_lowercase();
    match scheme.as_str() {
        "http" | "https" => {
            let (host, path) = rest.find('/').map_or((rest, ""), |at| rest.split_at(at));
            if !has_host_and_port(host) {
                return Err(UrlError::HostPort(text.to_owned()));
            }
            if !path.is_empty() {
                return Err(UrlError::Path(text.to_owned()));
            }
        }
        "unix" | "unixs" => {}
        _ => return Err(UrlError::Scheme(text.to_owned())),
    }
    Ok(format!("{scheme}://{rest}"))
}

fn has_host_and_port(host: &str) -> bool {
    let Some((name, port)) = host.rsplit_once(':') else {
        return false;
    };
    let bracketed = name.starts_with('[') && name.ends_with(']');
    (bracketed || !name.contains([':', '[', ']'])) && port.bytes().all(|b| b.is_ascii_digit())
}

/// Parses `name=url,name=url,…` into the URLs of each member. A name may occur more than once.
pub fn parse_initial_cluster(text: &str) -> Result<BTreeMap<String, Vec<String>>, UrlError> {
    let mut members: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').unwrap_or((part, ""));
        members.entry(name.to_owned()).or_default().push(url);
    }
    members
        .into_iter()
        .map(|(name, urls)| Ok((name, parse_urls(&urls)?)))
        .collect()
}
