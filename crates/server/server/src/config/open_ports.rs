//! Refuses a configuration file that leaves a port open although a setting demands certificates for it. etcd ignores
//! such a setting if it is in the wrong place.

use std::net::IpAddr;

use super::error::invalid;
use super::{Config, Error, TlsFiles, Url};

/// A setting that demands certificates, and has no effect.
#[derive(Debug)]
pub(super) struct IgnoredDemand {
    /// Names it in the error.
    place: String,
    is_for_peers: bool,
    /// Its key in a TLS section.
    key: &'static str,
}

impl IgnoredDemand {
    /// `name` is that of a flag or a key, and `value` is as on the command line.
    pub fn find(place: String, name: &str, value: &str, in_peer_section: bool) -> Option<IgnoredDemand> {
        let without_side = name.strip_prefix("peer-");
        let is_off = ["", "false", "f", "0"].contains(&value.to_ascii_lowercase().as_str());
        let key = match without_side.unwrap_or(name) {
            _ if is_off => return None,
            "client-cert-auth" => "client-cert-auth",
            // The second is its name before etcd 3.4.
            "trusted-ca-file" | "ca-file" => "trusted-ca-file",
            "cert-allowed-cn" => "allowed-cn",
            "cert-allowed-hostname" | "client-cert-allowed-hostname" => "allowed-hostname",
            _ => return None,
        };
        Some(IgnoredDemand {
            place,
            is_for_peers: in_peer_section || without_side.is_some(),
            key,
        })
    }
}

pub(super) fn check(config: &Config, ignored: &[IgnoredDemand]) -> Result<(), Error> {
    let client_urls = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
    for (is_for_peers, side, files, urls) in [
        (false, "client", &config.client_tls, &client_urls),
        (true, "peer", &config.peer_tls, &config.listen_peer_urls),
    ] {
        let section = format!("{side}-transport-security");
        let demand = ignored.iter().find(|demand| demand.is_for_peers == is_for_peers);
        if let Some(IgnoredDemand { place, key, .. }) = demand.filter(|_| !demands_certificates(files)) {
            return Err(invalid!(
                "{place} has no effect, so the {side} port would accept connections without a certificate: set {key} \
                 in the section {section} of the configuration file"
            ));
        }

        let restricts_names = !files.allowed_cns.is_empty() || !files.allowed_hostnames.is_empty();
        if restricts_names && !demands_certificates(files) {
            return Err(invalid!(
                "allowed-cn and allowed-hostname in {section} have no effect, so the {side} port would accept \
                 connections without a certificate: set trusted-ca-file in that section"
            ));
        }

        // A plain URL beside a secure one is intended, and so is one that only this machine can reach.
        let is_plain = urls.iter().all(|url| !url.scheme.is_secure());
        if demands_certificates(files) && is_plain && !urls.iter().all(is_local) {
            return Err(invalid!(
                "{section} demands certificates, which has no effect without TLS: use https in listen-{side}-urls, or \
                 remove client-cert-auth and trusted-ca-file from that section"
            ));
        }
    }
    Ok(())
}

fn demands_certificates(files: &TlsFiles) -> bool {
    files.client_cert_auth || !files.trusted_ca_file.is_empty()
}

fn is_local(url: &Url) -> bool {
    let is_loopback = url.host().parse().is_ok_and(|address: IpAddr| address.is_loopback());
    url.scheme.is_unix() || url.host() == "localhost" || is_loopback
}
