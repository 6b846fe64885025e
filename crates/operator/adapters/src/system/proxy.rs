//! Chooses the proxy for a URL from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, as Go's package `httpproxy` does.
//!
//! Invariants:
//! 1. Only the clients of Kubernetes and of stores use a proxy. Connections to members never do.
//! 2. Job pods do not inherit the credentials in a proxy URL, because the users of every namespace could read them.

use http::Uri;
use std::collections::BTreeMap;
use user_text::no_proxy;

const HTTP: &str = "HTTP_PROXY";
const HTTPS: &str = "HTTPS_PROXY";
const EXCEPTIONS: &str = "NO_PROXY";

/// The default uses no proxy.
#[derive(Clone, Default)]
pub struct Proxies {
    http: Option<Uri>,
    https: Option<Uri>,
    exceptions: Option<String>,
}

impl Proxies {
    pub fn from_env() -> Proxies {
        Proxies::new(|name| std::env::var(name).ok())
    }

    /// `variable` reads an environment variable. As in Go, a value that is not a URL is ignored.
    pub fn new(variable: impl Fn(&str) -> Option<String>) -> Proxies {
        let non_empty = |name: &str| variable(name).filter(|value| !value.is_empty());
        let value = |name: &str| non_empty(name).or_else(|| non_empty(&name.to_lowercase()));
        Proxies {
            http: value(HTTP).and_then(|text| parse(&text)),
            https: value(HTTPS).and_then(|text| parse(&text)),
            exceptions: value(EXCEPTIONS),
        }
    }

    /// The proxy for `target`, with its credentials.
    pub fn select(&self, target: &Uri) -> Option<&Uri> {
        let (proxy, default_port) = match target.scheme_str()? {
            "http" => (self.http.as_ref()?, 80),
            "https" => (self.https.as_ref()?, 443),
            _ => return None,
        };
        let port = target.port_u16().unwrap_or(default_port);
        let is_direct = no_proxy::is_direct(self.exceptions.as_deref().unwrap_or_default(), host(target), port);
        (!is_direct).then_some(proxy)
    }

    pub fn has_credentials(&self) -> bool {
        let mut authorities = self.http.iter().chain(&self.https).filter_map(Uri::authority);
        authorities.any(|authority| authority.as_str().contains('@'))
    }

    /// The variables of job pods.
    pub fn inherited(&self) -> BTreeMap<String, String> {
        let variables = [
            (HTTP, self.http.as_ref().map(without_credentials)),
            (HTTPS, self.https.as_ref().map(without_credentials)),
            (EXCEPTIONS, self.exceptions.clone()),
        ];
        variables
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect()
    }
}

/// Whether an environment variable configures proxies.
pub fn is_variable(name: &str) -> bool {
    [HTTP, HTTPS, EXCEPTIONS]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}

pub fn without_credentials(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!(
        "{}://{}{port}",
        url.scheme_str().unwrap_or("http"),
        url.host().unwrap_or_default()
    )
}

/// The host of a URL, without brackets.
pub fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn parse(text: &str) -> Option<Uri> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    // Go ends the credentials at the last @, and hyper-util at the first.
    let rest = rest.replacen('@', "%40", rest.matches('@').count().saturating_sub(1));
    let url: Uri = format!("{scheme}://{rest}").parse().ok()?;
    // An unescaped / in a password would turn the start of the credentials into the host.
    (url.authority()?.as_str().contains('@') == rest.contains('@')).then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| Some(variables.iter().find(|known| known.0 == name)?.1.to_owned()))
    }

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        for (exceptions, direct, proxied) in [
            (
                "",
                "localhost 127.0.0.9:1 [::1] [::ffff:127.0.0.1]",
                "a.localhost a.test.",
            ),
            ("a.test", "a.test b.a.test A.TEST:8", "ba.test test"),
            (" .A.test ,,*.b.test,", "x.a.test x.b.test", "a.test b.test"),
            (
                "a.test:443,b.test:8,:9",
                "a.test x.b.test:8",
                "a.test:8 b.test c.test:9",
            ),
            ("10.1.2.3/16,fd00::/8", "10.1.9.9:1 [fd00::1]", "10.2.0.1 [fe00::1]"),
            ("10.0.0.1,10.0.0.2:8,0.3", "10.0.0.1:5 10.0.0.2:8", "10.0.0.2 10.0.0.3"),
            ("fd00::1,[fd00::2]:8", "[fd00:0::1] [fd00::2]:8", "[fd00::2]"),
            ("<local>,*a.test,https://b.test", "", "a.test xa.test b.test"),
            ("a.test,*", "b.test 10.0.0.1", ""),
        ] {
            let proxies = proxies(&[(HTTPS, "proxy"), ("no_proxy", exceptions)]);
            for (hosts, expected) in [(direct, false), (proxied, true)] {
                for host in hosts.split_whitespace() {
                    let proxy = proxies.select(&format!("https://{host}").parse().unwrap());
                    assert_eq!(proxy.is_some(), expected, "{host} with {exceptions:?}");
                }
            }
        }
    }

    #[test]
    fn the_scheme_selects_the_variable_and_upper_case_takes_precedence() {
        let all = proxies(&[
            (HTTP, ""),
            ("http_proxy", "a:1"),
            (HTTPS, "https://b"),
            ("https_proxy", "c"),
        ]);
        let (http, https) = (Uri::from_static("http://x"), Uri::from_static("https://x"));
        assert_eq!(all.select(&http).unwrap(), "http://a:1/");
        assert_eq!(all.select(&https).unwrap(), "https://b/");
        assert_eq!(proxies(&[(HTTP, "a"), ("ALL_PROXY", "b")]).select(&https), None);
    }

    #[test]
    fn pods_do_not_inherit_credentials() {
        for url in ["http://user:secret@proxy:3128/", "user:se@cret@proxy:3128"] {
            let proxies = proxies(&[("https_proxy", url)]);
            assert!(proxies.has_credentials());
            assert_eq!(proxies.inherited(), [(HTTPS.into(), "http://proxy:3128".into())].into());
        }
        assert!(proxies(&[(HTTPS, "http://user:12/34@proxy")]).inherited().is_empty());
    }
}
