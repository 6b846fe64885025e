//! Requests to etcd's v2 store, found in logs up to 3.6: members publish their attributes and the leader sets the
//! cluster version with them. As in etcd 3.6 (its etcdserver/apply_v2.go), no other v2 requests are supported.

use super::EntryError;
use super::request::Request;
use crate::v2::request::V2Request;
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};

#[derive(serde::Deserialize)]
struct StoredAttributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// Decodes the v2 request in field 2 of an `InternalRaftRequest`; returns `None` if there is none.
pub(super) fn embedded(data: &[u8]) -> Option<Result<Request, EntryError>> {
    V2Request::embedded(data).map(translate)
}

/// Decodes an entry that is a bare v2 request, as proposed up to etcd 3.5, into its id and request.
pub(super) fn bare(data: &[u8]) -> Option<(u64, Result<Request, EntryError>)> {
    V2Request::bare(data).map(|request| (request.id, translate(request)))
}

fn translate(request: V2Request) -> Result<Request, EntryError> {
    let refuse = || EntryError::V2 {
        method: request.method.clone(),
        path: request.path.clone(),
    };
    if request.method != "PUT" {
        return Err(refuse());
    }

    if request.path == "/0/version" {
        return Ok(Request::ClusterVersionSet(ClusterVersionSetRequest {
            ver: String::from_utf8_lossy(&request.value).into_owned(),
        }));
    }

    let id = request
        .path
        .strip_prefix("/0/members/")
        .and_then(|rest| rest.strip_suffix("/attributes"));
    let member_id = id
        .and_then(|hex| u64::from_str_radix(hex, 16).ok())
        .ok_or_else(refuse)?;
    let stored: StoredAttributes = serde_json::from_slice(&request.value).map_err(|_| refuse())?;
    let attributes = Attributes {
        name: stored.name,
        client_urls: stored.client_urls.unwrap_or_default(),
    };
    Ok(Request::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
        member_id,
        member_attributes: Some(attributes),
    }))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v2::request::Envelope;

    fn v2(method: &str, path: &str, value: &str) -> V2Request {
        V2Request {
            id: 5,
            method: method.into(),
            path: path.into(),
            value: value.into(),
            ..V2Request::default()
        }
    }

    #[test]
    fn accepts_only_membership_requests() {
        let attributes = v2(
            "PUT",
            "/0/members/8e9e05c52164694d/attributes",
            r#"{"name":"a","clientURLs":["http://c:1"]}"#,
        );
        let data = Envelope {
            v2: Some(attributes.clone()),
        }
        .encode_to_vec();
        let Some(Ok(Request::ClusterMemberAttrSet(request))) = embedded(&data) else {
            panic!("request was rejected")
        };
        assert_eq!(request.member_id, 0x8e9e_05c5_2164_694d);
        assert_eq!(request.member_attributes.unwrap().client_urls, ["http://c:1"]);
        let Some((5, Ok(_))) = bare(&attributes.encode_to_vec()) else {
            panic!("request was rejected")
        };
        let version = Envelope {
            v2: Some(v2("PUT", "/0/version", "3.5.0")),
        }
        .encode_to_vec();
        assert!(matches!(embedded(&version), Some(Ok(Request::ClusterVersionSet(request))) if request.ver == "3.5.0"));
        for (method, path) in [
            ("PUT", "/1/user"),
            ("DELETE", "/0/version"),
            ("PUT", "/0/members/x/attributes"),
        ] {
            let data = Envelope {
                v2: Some(v2(method, path, "{}")),
            }
            .encode_to_vec();
            assert!(
                matches!(embedded(&data), Some(Err(EntryError::V2 { .. }))),
                "{method} {path}"
            );
        }
        assert!(embedded(&[]).is_none());
        assert!(bare(b"\x12\x03abc").is_none());
    }
}
