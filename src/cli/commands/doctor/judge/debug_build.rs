//! Finds members that run a debug build, such as the tutorial's images.

use super::super::facts::{Facts, MemberFacts};
use super::super::{Finding, Section, Verdict};
use super::{finding, joined};

/// There is no passing finding, because upstream etcd does not report how it was built.
pub(super) fn warning(facts: &Facts) -> Option<Finding> {
    let members = facts.members.iter().filter(|member| is_debug_build(member));
    let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }

    Some(finding(
        Section::Health,
        "members run an optimized build",
        Verdict::Warn,
        format!("a debug build runs on {}", joined(names)),
        "debug builds are too slow for production and benchmarks: use a release, or `make images` with a new TAG",
    ))
}

fn is_debug_build(member: &MemberFacts) -> bool {
    let samples = member.samples.as_ref();
    samples.and_then(|samples| samples.sum("quorate_server_debug_build")) == Some(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::exposition::Samples;

    #[test]
    fn names_only_members_that_report_a_debug_build() {
        let member = |name: &str, metrics| MemberFacts {
            name: name.to_owned(),
            samples: Some(Samples::parse(metrics)),
            ..MemberFacts::default()
        };
        let mut facts = Facts {
            members: vec![member("etcd", ""), member("fast", "quorate_server_debug_build 0\n")],
            ..Facts::default()
        };
        assert_eq!(warning(&facts), None);

        facts.members.push(member("slow", "quorate_server_debug_build 1\n"));
        assert_eq!(warning(&facts).unwrap().seen, "a debug build runs on slow");
    }
}
