//! The URLs in etcd's flags: a scheme with `host:port` or with the path of a unix socket.
//!
//! Invariants:
//! - An http or https [`Url`] has a host and a port, and no path.
//! - Lists are sorted and have no duplicates, as in etcd (client/pkg/types.NewURLs): member IDs are derived from them.

use std::collections::BTreeMap;
use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    /// A unix socket with TLS.
    Unixs,
}

impl Scheme {
    /// Whether the scheme uses TLS.
    pub fn is_secure(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }

    pub fn is_unix(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Url {
    pub scheme: Scheme,
    /// `host:port`, or the path of a unix socket.
    pub address: String,
    text: String,
}

/// Has the wording of etcd, or of Go's packages `url` and `net`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    #[error("parse {url:?}: invalid port {port:?} after host")]
    Port { url: String, port: String },
    #[error("URL address does not have the form \"host:port\": {0}")]
    NotHostAndPort(String),
    #[error("URL must not contain a path: {0}")]
    Path(String),
    #[error("address {0}: {1}")]
    Address(String, &'static str),
    #[error("unexpected empty host ({0})")]
    EmptyHost(String),
}

impl Url {
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let unknown = || UrlError::Scheme(text.to_owned());
        let Some((scheme, rest)) = text.split_once(':') else {
            return Err(unknown());
        };
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(unknown()),
        };

        let rest = rest.strip_prefix("//").unwrap_or(rest);
        if scheme.is_unix() {
            return Ok(Url {
                scheme,
                address: rest.to_owned(),
                text: text.to_owned(),
            });
        }

        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let address = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
        // In an IPv6 address without a port, such as `[::1]`, the last colon does not start a port.
        if let Some((_, port)) = address.rsplit_once(':')
            && !port.ends_with(']')
            && !port.bytes().all(|b| b.is_ascii_digit())
        {
            return Err(UrlError::Port {
                url: text.to_owned(),
                port: format!(":{port}"),
            });
        }
        if split_host_port(address).is_err() {
            return Err(UrlError::NotHostAndPort(text.to_owned()));
        }
        if !path.is_empty() {
            return Err(UrlError::Path(text.to_owned()));
        }

        Ok(Url {
            scheme,
            address: address.to_owned(),
            text: text.to_owned(),
        })
    }

    /// The host without brackets; empty for a unix socket.
    pub fn host(&self) -> &str {
        if self.scheme.is_unix() {
            return "";
        }
        split_host_port(&self.address).map_or("", |(host, _)| host)
    }

    /// Empty for a unix socket.
    pub fn port(&self) -> &str {
        if self.scheme.is_unix() {
            return "";
        }
        split_host_port(&self.address).map_or("", |(_, port)| port)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits `host:port` or `[host]:port`.
pub fn split_host_port(address: &str) -> Result<(&str, &str), UrlError> {
    let fail = |reason| Err(UrlError::Address(address.to_owned(), reason));
    if let Some(rest) = address.strip_prefix('[') {
        let Some((host, rest)) = rest.split_once(']') else {
            return fail("missing ']' in address");
        };
        return match rest.strip_prefix(':') {
            Some(port) if !port.contains(':') => Ok((host, port)),
            Some(_) => fail("too many colons in address"),
            None => fail("missing port in address"),
        };
    }
    match address.rsplit_once(':') {
        None => fail("missing port in address"),
        Some((host, _)) if host.contains(':') => fail("too many colons in address"),
        Some((host, port)) => Ok((host, port)),
    }
}

/// Parses URLs separated by commas.
pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
    urls.sort_by(|a, b| a.text.cmp(&b.text));
    urls.dedup();
    Ok(urls)
}

/// Parses the value of `--initial-cluster`, such as "a=http://h:1,b=http://h:2,b=http://h:3". The URLs of each member
/// are sorted.
pub fn parse_members(text: &str) -> Result<BTreeMap<String, Vec<Url>>, UrlError> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort_by(|a, b| a.text.cmp(&b.text));
    }
    Ok(members)
}

pub fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

pub fn join_urls(urls: &[Url]) -> String {
    url_strings(urls).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_hosts_like_go() {
        assert_eq!(split_host_port("localhost:1"), Ok(("localhost", "1")));
        assert_eq!(split_host_port("[::1]:2379"), Ok(("::1", "2379")));
        assert_eq!(split_host_port(":1"), Ok(("", "1")));
        assert_eq!(
            split_host_port("localhost").unwrap_err().to_string(),
            "address localhost: missing port in address"
        );
        assert_eq!(
            split_host_port("::1:2").unwrap_err().to_string(),
            "address ::1:2: too many colons in address"
        );
        assert_eq!(
            split_host_port("[::1]").unwrap_err().to_string(),
            "address [::1]: missing port in address"
        );
    }

    #[test]
    fn sorts_and_deduplicates_lists() {
        let urls = parse_list("https://b:2,http://a:1, http://a:1,unix://localhost:20000").unwrap();
        assert_eq!(
            url_strings(&urls),
            ["http://a:1", "https://b:2", "unix://localhost:20000"]
        );
        assert_eq!(urls[2].address, "localhost:20000");
        assert_eq!(urls[2].host(), "");
        assert_eq!(parse_list("unix:///run/a.sock").unwrap()[0].address, "/run/a.sock");
    }

    #[test]
    fn returns_errors_of_etcd() {
        for (text, error) in [
            ("tcp://a:1", "URL scheme must be http, https, unix, or unixs: tcp://a:1"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
            ("http://a:x", "parse \"http://a:x\": invalid port \":x\" after host"),
        ] {
            assert_eq!(parse_list(text).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn groups_members_by_name() {
        let members = parse_members("b=http://h:2,a=http://h:1,b=http://g:3").unwrap();
        assert_eq!(members.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(join_urls(&members["b"]), "http://g:3,http://h:2");
        assert!(parse_members("a").is_err());
    }
}
