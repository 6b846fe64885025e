//! Tests that our server rightly fails, or that must not run, each with its reason: `exceptions.txt`.

const LIST: &str = include_str!("exceptions.txt");

use super::Ctl;

/// Marks a test that is not run.
const EXCLUDED: char = '!';
/// Marks a test that is expected to fail only with our etcdctl.
const WITH_OUR_CTL: char = '~';

fn entries() -> impl Iterator<Item = (&'static str, &'static str)> {
    LIST.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| line.split_once(' ').unwrap_or((line, "")))
}

/// The reason why a test is expected to fail.
pub fn reason(test: &str, ctl: Ctl) -> Option<&'static str> {
    let matches = |name: &str| match name.strip_prefix(WITH_OUR_CTL) {
        Some(name) => name == test && ctl == Ctl::Ours,
        None => name == test,
    };
    entries().find(|(name, _)| matches(name)).map(|(_, reason)| reason)
}

/// Whether a test must not run.
pub fn is_excluded(test: &str) -> bool {
    entries().any(|(name, _)| name.strip_prefix(EXCLUDED) == Some(test))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exception_has_a_reason_and_is_listed_once() {
        let names: Vec<&str> = entries()
            .map(|(name, _)| name.trim_start_matches([EXCLUDED, WITH_OUR_CTL]))
            .collect();
        for (index, (name, (_, reason))) in names.iter().zip(entries()).enumerate() {
            assert!(name.starts_with("Test") && !reason.is_empty(), "{name}");
            assert!(!names[..index].contains(name), "{name} is listed twice");
        }
        assert!(reason("TestGateway", Ctl::Upstream).is_some() && !is_excluded("TestGateway"));
        assert!(reason("TestEtcdPeerLocalAddr", Ctl::Ours).is_none() && is_excluded("TestEtcdPeerLocalAddr"));
        assert!(reason("TestCtlV3GetRevokedCRL", Ctl::Ours).is_some());
        assert!(reason("TestCtlV3GetRevokedCRL", Ctl::Upstream).is_none());
    }
}
