//! An etcd that is named by its client URLs. It has no EtcdCluster, so only its members can be queried.

use super::{MemberConnections, MemberEndpoint};
use crate::etcd_client::Access;
use crate::etcd_client::login::Login;

pub struct Endpoints {
    pub urls: Vec<String>,
    pub access: Option<Access>,
    pub login: Option<Login>,
}

impl Endpoints {
    /// Connects to the given endpoints, and to the advertised URLs of all other members.
    pub async fn connect(&self) -> MemberConnections {
        let Endpoints { urls, access, login } = self;
        let endpoint = |url: &String| MemberEndpoint {
            name: url.clone(),
            url: url.clone(),
            host: None,
        };
        let mut connections = MemberConnections::new(
            urls.iter().map(endpoint).collect(),
            access.clone(),
            login.clone(),
            Vec::new(),
        );

        // One member list is enough. Endpoints that fail are kept, so that the command can report their errors.
        let mut list = None;
        for endpoint in &connections.endpoints {
            if let Ok(member) = connections.member(endpoint).await
                && let Ok(members) = member.members().await
            {
                list = Some(members);
                break;
            }
        }

        // A given URL may differ from the advertised one, so endpoints are matched to members by ID.
        let mut index_by_id: Vec<(u64, usize)> = Vec::new();
        for (at, endpoint) in connections.endpoints.iter().enumerate() {
            if let Ok(member) = connections.member(endpoint).await
                && let Ok(status) = member.status().await
            {
                index_by_id.push((status.member_id, at));
            }
        }

        for member in list.unwrap_or_default() {
            match index_by_id.iter().find(|(id, _)| *id == member.id) {
                Some((_, at)) => connections.endpoints[*at].name = member.name,
                None => {
                    if let Some(url) = member.client_urls.first() {
                        connections.endpoints.push(MemberEndpoint {
                            name: member.name,
                            url: url.clone(),
                            host: None,
                        });
                    }
                }
            }
        }
        connections
    }
}
