//! Looks for the v2 keys of an external member, which no later version than etcd 3.5 can serve.
//!
//! Invariant: only a listing shows that there are none. A member without `--enable-v2` may still have some.

use crate::etcd_client::Connections;
use crate::operator::reconciler::client_http;
use crate::planner::state::Member;
use serde::Deserialize;

const NAMES_MAX: usize = 5;

#[derive(Deserialize)]
struct Listing {
    node: Node,
}

#[derive(Deserialize)]
struct Node {
    #[serde(default)]
    key: String,
    #[serde(default)]
    nodes: Vec<Node>,
}

/// Some top-level keys and directories, since etcd 3.6 refuses empty directories too. `None` without a listing.
pub async fn read(connections: &Connections, member: &Member) -> Option<Vec<String>> {
    let url = member.external_url.as_ref()?;
    let access = connections.access_at(url);
    names(&client_http::get(connections.dialer(), url, access.as_ref(), "/v2/keys/?sorted=true").await?)
}

fn names(body: &[u8]) -> Option<Vec<String>> {
    let nodes = serde_json::from_slice::<Listing>(body).ok()?.node.nodes;
    Some(nodes.into_iter().take(NAMES_MAX).map(|node| node.key).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listing_is_a_result() {
        let listing = br#"{"action":"get","node":{"dir":true,"nodes":[{"key":"/service","dir":true}]}}"#;
        assert_eq!(names(listing), Some(vec!["/service".to_owned()]));
        assert_eq!(names(br#"{"action":"get","node":{"dir":true}}"#), Some(Vec::new()));
        assert_eq!(names(b"404 page not found\n"), None);
        assert_eq!(names(br#"{"errorCode":110,"cause":"Insufficient credentials"}"#), None);
    }
}
