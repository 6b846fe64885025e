//! The JSON list of members that `/members` and `/members/promote/` return.

use std::io;

use proto::etcdserverpb::Member;
use serde_json::{Value, json};

/// Encodes members as etcd does: decimal IDs, empty fields omitted.
pub fn to_json(members: &[Member]) -> String {
    let members: Vec<Value> = members
        .iter()
        .map(|member| {
            let mut json = json!({ "id": member.id, "peerURLs": member.peer_ur_ls });
            if member.is_learner {
                json["isLearner"] = true.into();
            }
            if !member.name.is_empty() {
                json["name"] = member.name.clone().into();
            }
            if !member.client_ur_ls.is_empty() {
                json["clientURLs"] = member.client_ur_ls.clone().into();
            }
            json
        })
        .collect();
    format!("{}\n", Value::Array(members))
}

pub fn from_json(json: &[u8]) -> io::Result<Vec<Member>> {
    let value: Value = serde_json::from_slice(json).map_err(io::Error::other)?;
    let members = value
        .as_array()
        .ok_or_else(|| io::Error::other("the peer's /members response is not a list"))?;
    members.iter().map(member).collect()
}

fn member(json: &Value) -> io::Result<Member> {
    let strings = |name: &str| -> Vec<String> {
        let list = json[name].as_array().into_iter().flatten();
        list.filter_map(|url| url.as_str().map(str::to_owned)).collect()
    };
    Ok(Member {
        id: json["id"]
            .as_u64()
            .ok_or_else(|| io::Error::other("a member in the peer's /members response has no ID"))?,
        name: json["name"].as_str().unwrap_or_default().to_owned(),
        peer_ur_ls: strings("peerURLs"),
        client_ur_ls: strings("clientURLs"),
        is_learner: json["isLearner"].as_bool().unwrap_or(false),
    })
}
