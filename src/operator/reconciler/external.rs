//! Observes external members: those that the operator does not run.
//!
//! `known` has the members that the last discovery found. A URL that a member has advertised is called only if the
//! runtime `permits` it.
//!
//! Invariants:
//! 1. A member is called only at a URL where it has identified itself. Behind an address that several members share,
//!    such as that of a load balancer, each call may reach another one.
//! 2. Names are unique. etcd's are not: the default name of every member is `default`.

use crate::etcd_client::{self, Access, Connections, Listed, ServerError, Status, handshake};
use crate::operator::reconciler::etcd;
use crate::operator::reconciler::reported_quota::ReportedQuotas;
use crate::operator::reconciler::runtime::MemberVolume;
use crate::operator::reconciler::v2_keys;
use crate::operator::reconciler::volume::VolumeState;
use crate::planner::state::{Data, Health, HealthStatus, Member, Origin, PeerProblem, Process, Tokens};
use crate::planner::{ClusterId, MemberId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Where to find the members.
#[derive(Debug)]
pub struct ExternalCluster<'a> {
    /// Client URLs that the user wrote.
    pub endpoints: &'a [String],
    /// Those where members were found before this operator started. They are used if nobody responds at the others.
    pub known_endpoints: Vec<String>,
    pub credentials: Credentials,
    /// When the cluster object was created.
    pub created: Timestamp,
    /// Whether members may be called at a URL that they advertise.
    pub permits: fn(&str) -> bool,
    /// Members of the operator in the same cluster.
    pub own: &'a [Member],
    /// Their client URLs.
    pub own_endpoints: Vec<String>,
    /// Checks whether the external members accept the operator's as peers, or why that is not possible.
    pub peer: Option<Result<PeerProbe, PeerProblem>>,
    /// Whether to find out which type of token they issue, and whether they have v2 keys.
    pub checks_adoption: bool,
}

/// The certificate that the operator's members present to their peers.
#[derive(Debug)]
pub struct PeerProbe {
    pub access: Access,
    /// etcd compares the names in a peer's certificate with its address. The certificate has names, and the operator
    /// does not connect from the address of a member.
    pub is_bound_to_members: bool,
}

/// How the external members know the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credentials {
    /// By the certificate that the operator's members accept.
    Own,
    /// By another one; `None` is plaintext.
    Other(Option<Access>),
}

impl ExternalCluster<'_> {
    fn is_own(&self, listed: MemberId, peer_urls: &[String]) -> bool {
        self.own.iter().any(|m| match m.id() {
            Some(id) => id == listed,
            None => peer_urls.contains(&m.peer_url),
        })
    }

    fn trust(&self, connections: &Connections, url: &str) {
        if let Credentials::Other(access) = &self.credentials {
            connections.trust_at(url, access.clone());
        }
    }
}

/// The members as they were last observed.
#[derive(Debug, Default)]
pub struct ExternalMembers {
    known: Vec<Known>,
    health: BTreeMap<String, Health>,
    quotas: ReportedQuotas,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Known {
    /// Unique.
    name: String,
    cluster: ClusterId,
    listed: Listed,
    /// Where it identified itself.
    url: Option<String>,
}

/// What the member at a URL returned, or its error.
type Responses = BTreeMap<String, Result<(Status, Vec<Listed>), etcd_client::Error>>;

impl ExternalMembers {
    /// Continues from the health that the previous operator published.
    pub fn continue_from(&mut self, published: Vec<(String, Health)>) {
        if self.health.is_empty() {
            self.health.extend(published);
        }
    }

    /// Queries all members. If none was ever found, the result has an entry with the error for each endpoint.
    pub async fn observe(
        &mut self,
        connections: &Arc<Connections>,
        source: &ExternalCluster<'_>,
        at: Timestamp,
    ) -> Vec<Member> {
        // If the external members need other TLS credentials than the operator's, `trust` registers them for each URL.
        for url in source
            .endpoints
            .iter()
            .chain(&source.known_endpoints)
            .chain(self.urls())
        {
            source.trust(connections, url);
        }

        let mut members = self.query(connections, source, at).await;
        // Members are discovered again if one is unhealthy or the member list has changed.
        if !self.is_current(&members, source) {
            let before = self.known.clone();
            let responses = self.discover(connections, source).await;
            let was_never_found = self.known.is_empty() && newest_list(&responses).is_none();
            if was_never_found {
                let unidentified =
                    |(url, response): (String, Result<_, _>)| unidentified(&url, response.err(), source, at);
                members = responses.into_iter().map(unidentified).collect();
            } else if self.known != before {
                members = self.query(connections, source, at).await;
            }
        }

        for member in &mut members {
            if let Some(before) = self.health.get(&member.name) {
                member.health.continue_from(before);
            }
        }

        // A login at one healthy member shows which type of token the cluster issues.
        if let Some(member) = members.iter_mut().find(|m| source.checks_adoption && m.healthy()) {
            member.tokens = tokens(connections, member).await;
        }
        // All members have the same v2 keys, but some may not serve them.
        for member in members
            .iter_mut()
            .filter(|m| source.checks_adoption && m.may_have_v2_keys())
        {
            member.v2_keys = v2_keys::read(connections, member).await;
        }
        self.quotas.complete(connections, &mut members, at).await;

        self.health = members.iter().map(|m| (m.name.clone(), m.health.clone())).collect();
        members
    }

    /// Client URLs by member.
    pub fn endpoints(&self) -> impl Iterator<Item = (String, String)> {
        let known = self.known.iter();
        known.filter_map(|known| Some((known.name.clone(), known.url.clone()?)))
    }

    /// Stands for the volume of a member, so that steps can check its identity.
    pub fn volume(&self, member: &str) -> Option<MemberVolume> {
        let known = self.known.iter().find(|known| known.name == member)?;
        let mut state = VolumeState::new(Origin::Joiner);
        state.identify(MemberId(known.listed.id), known.cluster);
        Some(MemberVolume {
            uid: String::new(),
            state,
        })
    }

    fn urls(&self) -> impl Iterator<Item = &String> {
        self.known.iter().filter_map(|known| known.url.as_ref())
    }

    /// Observes each known member at its URL. A member's process and data cannot be seen, so a response is taken as
    /// proof of both.
    async fn query(&self, connections: &Arc<Connections>, source: &ExternalCluster<'_>, at: Timestamp) -> Vec<Member> {
        let queries = self.known.iter().map(|known| {
            let member = template(&known.name, known.url.as_deref().unwrap_or_default(), source, at);
            let member = Member {
                peer_url: known.listed.peer_urls.first().cloned().unwrap_or_default(),
                volume: crate::planner::state::Volume {
                    member_id: Some(MemberId(known.listed.id)),
                    cluster_id: Some(known.cluster),
                    ..member.volume
                },
                ..member
            };
            (member, known.url.clone())
        });
        let mut members = etcd::observe_all(connections, queries.collect(), at).await;

        for member in &mut members {
            // `source.peer` requests a check that this member accepts the operator's members as peers. It has their
            // certificate, or the reason why the check is not possible.
            member.peer_problem = match &source.peer {
                None => None,
                Some(Ok(peer)) => peer_problem(connections, &member.peer_url, peer, at).await,
                Some(Err(problem)) => Some(problem.clone()),
            };
        }

        for member in &mut members {
            // Behind a shared address, such as a load balancer, the response may come from another member.
            let responded = member.report.as_ref().map(|report| report.member_id);
            if responded.is_some() && responded != member.volume.member_id {
                member.report = None;
                member.health = Health {
                    status: HealthStatus::Unknown,
                    ..Health::unhealthy("another member responds at its client URL".to_owned(), at)
                };
            }
            if member.report.is_some() {
                member.data = Data::Present;
                member.process = Process::Running { since: source.created };
                member.in_service = member.healthy();
            }
        }

        members
    }

    /// Whether every member is healthy, and the list of members is still the same.
    fn is_current(&self, members: &[Member], source: &ExternalCluster<'_>) -> bool {
        let known: Vec<(MemberId, &str)> = sorted(self.known.iter().map(|m| (MemberId(m.listed.id), &*m.listed.name)));
        let newest = members
            .iter()
            .chain(source.own)
            .filter_map(|member| member.report.as_ref())
            .filter(|report| !report.members.is_empty())
            .max_by_key(|report| (report.term, report.applied));
        let listed = newest.map(|report| {
            let external = report.members.iter();
            let external = external.filter(|listed| !source.is_own(listed.id, &listed.peer_urls));
            sorted(external.map(|m| (m.id, &*m.name)))
        });
        members.iter().all(Member::healthy) && listed == Some(known)
    }

    /// Finds all members, and a URL for each. Keeps those that were known if none responds.
    async fn discover(&mut self, connections: &Arc<Connections>, source: &ExternalCluster<'_>) -> Responses {
        let urls = source.endpoints.iter().chain(self.urls()).chain(&source.own_endpoints);
        let mut responses = query_all(connections, urls.cloned().collect()).await;
        // The members at the spec's endpoints may all have left. Without the recorded URLs, a restarted operator would
        // report a lost quorum forever.
        if newest_list(&responses).is_none() {
            let urls = source.known_endpoints.iter().filter(|url| (source.permits)(url));
            responses.extend(query_all(connections, urls.cloned().collect()).await);
        }

        let Some((cluster, mut list)) = newest_list(&responses) else {
            // The caller may report these errors in place of members, one for each endpoint in the spec.
            responses.retain(|url, _| source.endpoints.contains(url));
            return responses;
        };
        // During a migration, the list also contains the members that the operator runs. They are not external.
        list.retain(|listed| !source.is_own(MemberId(listed.id), &listed.peer_urls));

        let advertised = list.iter().flat_map(|listed| &listed.client_urls);
        let more = advertised.filter(|url| !responses.contains_key(*url) && (source.permits)(url));
        let more: BTreeSet<String> = more.cloned().collect();
        for url in &more {
            source.trust(connections, url);
        }
        responses.extend(query_all(connections, more).await);

        let responds_as =
            |url: &String, id: u64| matches!(responses.get(url), Some(Ok((status, _))) if status.member_id == id);
        let names: Vec<String> = unique_names(&list, source.own);
        self.known = names
            .into_iter()
            .zip(list)
            .map(|(name, listed)| {
                // Its own URL is better than one that may be shared.
                let own = listed.client_urls.iter().find(|url| responds_as(url, listed.id));
                let url = own.or_else(|| responses.keys().find(|url| responds_as(url, listed.id)));
                // A member that responds nowhere keeps its previous URL, or else gets one that it advertises.
                let before = self.known.iter().find(|known| known.listed.id == listed.id);
                let url = url.cloned().or_else(|| before?.url.clone());
                Known {
                    name,
                    cluster,
                    url: url.or_else(|| listed.client_urls.iter().find(|url| (source.permits)(url)).cloned()),
                    listed,
                }
            })
            .collect();

        responses
    }
}

/// Why the member at a peer URL refuses a peer certificate, or presents an unknown one.
async fn peer_problem(connections: &Connections, url: &str, peer: &PeerProbe, at: Timestamp) -> Option<PeerProblem> {
    let uri: http::Uri = url.parse().ok()?;
    let (host, port) = (uri.host()?.trim_matches(['[', ']']), uri.port_u16()?);
    let now = UNIX_EPOCH + Duration::from_millis(at.0);
    let dialer = connections.dialer();
    let shaken = handshake::handshake(
        dialer,
        now,
        host,
        i32::from(port),
        host,
        &peer.access.ca_bundle,
        &peer.access.identity,
    );
    let error = shaken.await.err()?;
    // etcd checks the address after the handshake, and closes the connection without an alert.
    Some(if error.is_closed() && peer.is_bound_to_members {
        PeerProblem::Unchecked(
            "the old members accept the certificate only from addresses that match its names, so this is checked when \
             the first learner joins"
                .into(),
        )
    } else {
        PeerProblem::Rejected(error.to_string())
    })
}

/// The type of the token that a login at a member returns.
async fn tokens(connections: &Connections, member: &Member) -> Option<Tokens> {
    let login = connections.login()?;
    let password = login.passwords.first()?.expose().to_owned();
    let member = connections.member(member.external_url.as_ref()?).await.ok()?;
    let response = member.auth("login", |mut auth| async move {
        auth.authenticate(login.user, password).await
    });
    match response.await {
        // A JSON Web Token has three parts, and a simple token two.
        Ok(response) if response.token().split('.').count() == 3 => Some(Tokens::Signed),
        Ok(_) => Some(Tokens::Simple),
        Err(error) => error.is(ServerError::AuthDisabled).then_some(Tokens::Unused),
    }
}

fn sorted<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    items.sort();
    items
}

async fn query_all(connections: &Arc<Connections>, urls: BTreeSet<String>) -> Responses {
    let mut queries = tokio::task::JoinSet::new();
    for url in urls {
        let connections = Arc::clone(connections);
        queries.spawn(async move {
            let response = async {
                let member = connections.member(&url).await?;
                Ok::<_, etcd_client::Error>((member.status().await?, member.members().await?))
            };
            let response = response.await.inspect_err(|_| {
                // Dial again next time instead of waiting out the back-off of a failed connection.
                connections.forget(&url);
            });
            (url, response)
        });
    }
    queries.join_all().await.into_iter().collect()
}

/// The member list of the member that has applied most, and the id of its cluster.
fn newest_list(responses: &Responses) -> Option<(ClusterId, Vec<Listed>)> {
    let (status, list) = responses
        .values()
        .flatten()
        .filter(|(status, list)| list.iter().any(|listed| listed.id == status.member_id))
        .max_by_key(|(status, _)| (status.leader != 0, status.term, status.applied_index))?;
    Some((status.cluster_id, list.clone()))
}

/// etcd's names where they are unique; otherwise with the member's id.
fn unique_names(list: &[Listed], own: &[Member]) -> Vec<String> {
    let is_unique = |name: &str| {
        let count = list.iter().filter(|other| other.name == name).count();
        !name.is_empty() && count == 1 && own.iter().all(|m| m.name != name)
    };
    let name = |listed: &Listed| match (listed.name.as_str(), MemberId(listed.id)) {
        (name, _) if is_unique(name) => name.to_owned(),
        ("", id) => id.to_string(),
        (name, id) => format!("{name}-{id}"),
    };
    list.iter().map(name).collect()
}

fn template(name: &str, url: &str, source: &ExternalCluster<'_>, at: Timestamp) -> Member {
    let mut member = Member::new(name, "", "", Origin::Joiner, source.created);
    member.external_url = Some(url.to_owned());
    member.data = Data::Unknown;
    member.process = Process::Unknown { since: at };
    member.health = Health {
        status: HealthStatus::Unknown,
        ..Health::unhealthy("the member does not respond at any of its client URLs".to_owned(), at)
    };
    // Only the client certificate is known, and without it nothing can be done.
    if let Credentials::Other(Some(access)) = &source.credentials {
        let description = "the certificate in clientTLSSecretRef";
        member.certificate =
            super::certificates::first_expiry(description, &access.identity.certificate, &access.ca_bundle);
    }
    member
}

/// An endpoint that has not told which member it is.
fn unidentified(url: &str, error: Option<etcd_client::Error>, source: &ExternalCluster<'_>, at: Timestamp) -> Member {
    let mut member = template(url, url, source, at);
    if let Some(error) = error {
        (member.health.message, member.access_denied) = (error.to_string(), error.rejected());
    }
    member
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(id: u64, name: &str) -> Listed {
        Listed {
            id,
            name: name.into(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner: false,
        }
    }

    #[test]
    fn names_are_unique() {
        let list = [
            listed(1, "default"),
            listed(2, "default"),
            listed(0xab, ""),
            listed(4, "m4"),
        ];
        assert_eq!(unique_names(&list, &[]), ["default-1", "default-2", "ab", "m4"]);
    }
}
