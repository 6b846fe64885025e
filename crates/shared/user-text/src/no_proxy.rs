//! Matches hosts against `NO_PROXY`, as Go's package `httpproxy` does. The matchers of kube and hyper-util differ from it
//! in ports, leading dots and loopback addresses.

use ipnet::IpNet;
use std::net::IpAddr;

/// Whether a host, without brackets, is reached without a proxy. This machine always is.
pub fn is_direct(no_proxy: &str, host: &str, port: u16) -> bool {
    let (no_proxy, host) = (no_proxy.to_lowercase(), host.to_lowercase());
    is_loopback(&host) || no_proxy.split(',').any(|entry| matches(entry.trim(), &host, port))
}

pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || address(host).is_some_and(|address| address.is_loopback())
}

fn address(host: &str) -> Option<IpAddr> {
    Some(host.parse::<IpAddr>().ok()?.to_canonical())
}

/// Whether an entry of `NO_PROXY` covers a host. Both are in lower case.
fn matches(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNet>() {
        return address(host).is_some_and(|address| network.contains(&address));
    }
    let (name, entry_port) = match entry.rsplit_once(':') {
        Some((name, port)) if name.ends_with(']') || !name.contains(':') => (name.trim_matches(['[', ']']), port),
        _ => (entry, ""),
    };
    if name.is_empty() || !(entry_port.is_empty() || entry_port == port.to_string()) {
        return false;
    }
    if address(host).is_some() || address(name).is_some() {
        return address(host) == address(name);
    }
    let is_below = |domain: &str| host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    match name.strip_prefix("*.").or(name.strip_prefix('.')) {
        Some(domain) => is_below(domain),
        None => host == name || is_below(name),
    }
}
