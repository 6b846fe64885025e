//! Compares the memory that members cannot give back with their limits.

use super::super::facts::{Facts, MemberFacts};
use super::super::{Finding, Section, Verdict};
use super::{finding, remedy, unseen};
use crate::cli::commands::table::bytes;

/// The threshold of the alert `EtcdMemoryNearLimit`.
const SHARE_MAX: f64 = 0.75;

pub(super) fn memory(facts: &Facts) -> Finding {
    let check = "anonymous memory below 75% of the limit";
    // Another check reports the members without metrics, which must not hide how full the others are.
    let scraped = facts.members.iter().filter(|member| member.samples.is_some());
    // This is `None` if the metrics of any member lack the memory usage, as those of upstream etcd do.
    let usage: Option<Vec<_>> = scraped.map(usage).collect();
    let fullest = usage
        .into_iter()
        .flatten()
        .max_by(|a, b| a.share().total_cmp(&b.share()));
    let Some(fullest) = fullest else {
        let fix = "compare container_memory_rss with the memory limit";
        return unseen(
            Section::Monitoring,
            check,
            "not every member reports it; etcd does not",
            fix,
        );
    };

    let seen = match fullest.limit {
        0 => "no member has a memory limit".to_owned(),
        limit => format!(
            "{} uses {} of {}",
            fullest.member,
            bytes(fullest.anonymous),
            bytes(limit)
        ),
    };
    let verdict = if fullest.share() > SHARE_MAX {
        Verdict::Warn
    } else {
        Verdict::Pass
    };
    let fix = remedy(
        facts,
        "raise spec.resources.limits.memory, or keep fewer keys and revisions",
        "raise the memory limit of the members, or keep fewer keys and revisions",
    );
    finding(Section::Monitoring, check, verdict, seen, fix)
}

struct Usage<'a> {
    member: &'a str,
    anonymous: u64,
    /// 0 without a limit.
    limit: u64,
}

impl Usage<'_> {
    fn share(&self) -> f64 {
        if self.limit == 0 {
            0.0
        } else {
            self.anonymous as f64 / self.limit as f64
        }
    }
}

fn usage(member: &MemberFacts) -> Option<Usage<'_>> {
    let samples = member.samples.as_ref()?;
    Some(Usage {
        member: &member.name,
        anonymous: samples.sum("quorate_server_memory_anonymous_bytes")? as u64,
        limit: samples.sum("quorate_server_memory_limit_bytes")? as u64,
    })
}
