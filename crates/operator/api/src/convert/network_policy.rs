//! Validation of `spec.networkPolicy`.

use super::Checker;
use crate::etcd_cluster::NetworkPolicy;
use ipnet::IpNet;

pub(super) fn egress(check: &mut Checker, policy: &NetworkPolicy) {
    let stores = policy.egress.iter().flat_map(|egress| &egress.stores).flatten();
    for (index, store) in stores.enumerate() {
        let path = |field| format!("spec.networkPolicy.egress.stores[{index}].{field}");
        check.require(
            (1..=65535).contains(&store.port),
            &path("port"),
            "must be between 1 and 65535",
        );
        let Some(cidr) = &store.cidr else { continue };
        let problem = match cidr.parse::<IpNet>() {
            Ok(range) if range == range.trunc() => continue,
            Ok(range) => format!(
                "{cidr} has bits beyond its prefix: use {}, or a longer prefix",
                range.trunc()
            ),
            Err(_) => format!("{cidr:?} is not an address range: use a value such as 192.0.2.0/24 or 192.0.2.7/32"),
        };
        check.reject(&path("cidr"), problem);
    }
}
