//! Reads the settings of a running member, if the record is lost or was written by a release that stored only a hash.
//! Pure.

use crate::planner::access::{SignMethod, SignedTokens};
use crate::planner::migration::restrained;
use crate::planner::resources::template;
use crate::planner::settings::MemberSettings;
use crate::planner::state::Member;
use crate::planner::{ClusterSpec, ClusterState};
use std::time::Duration;

/// The flags that a runtime adds for each member.
const OWN_FLAGS: [&str; 24] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "listen-metrics-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "client-crl-file",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "peer-client-cert-auth",
    "peer-skip-client-san-verification",
    "experimental-peer-skip-client-san-verification",
    "peer-client-cert-file",
    "peer-client-key-file",
    "auth-token",
];

/// The member to read: one that serves with other settings than those of the spec, while none are stored.
pub fn source<'a>(spec: &ClusterSpec, state: &'a ClusterState) -> Option<&'a Member> {
    if state
        .journal
        .updates
        .as_ref()
        .is_some_and(|updates| updates.has_settings())
    {
        return None;
    }
    let requested = template(&restrained(spec, &state.journal));
    let others = state.members.iter().filter(|member| {
        (member.healthy() || member.in_service) && member.template.as_ref().is_some_and(|own| *own != requested)
    });
    others.min_by_key(|member| member.health.since)
}

/// The settings that the arguments of a member show. The others are those of `spec`.
pub fn from_arguments(spec: &ClusterSpec, member: &Member, arguments: &[String]) -> MemberSettings {
    let flags = || {
        arguments
            .iter()
            .filter_map(|argument| argument.strip_prefix("--")?.split_once('='))
    };
    let value = |name: &str| flags().find(|(flag, _)| *flag == name).map(|(_, value)| value);
    let is_common = |flag: &str| !OWN_FLAGS.contains(&flag) || spec.extra_args.contains_key(flag);
    let common = flags().filter(|(flag, _)| is_common(flag));
    MemberSettings {
        template: member.template.clone().unwrap_or_default(),
        flags: common
            .map(|(flag, value)| (flag.to_owned(), value.to_owned()))
            .collect(),
        client_cert_auth: value("client-cert-auth").is_some(),
        checks_revocations: value("client-crl-file").is_some(),
        tokens: value("auth-token")
            .filter(|_| !is_common("auth-token"))
            .and_then(|options| tokens(spec, options)),
        ..MemberSettings::of(spec)
    }
}

/// The reverse of [`SignedTokens::flag`].
fn tokens(spec: &ClusterSpec, options: &str) -> Option<SignedTokens> {
    let option = |name: &str| options.split(',').find_map(|option| option.strip_prefix(name));
    let method = option("sign-method=")?;
    Some(SignedTokens {
        method: SignMethod::ALL.into_iter().find(|known| known.to_string() == method)?,
        key: spec.signed_tokens().and_then(|tokens| tokens.key.clone()),
        ttl: Duration::from_secs(option("ttl=")?.strip_suffix('s')?.parse().ok()?),
    })
}
