//! Tests of member and cluster ids and of membership changes.

use super::*;

fn member(id: u64, url: &str) -> Member {
    Member {
        id,
        peer_urls: vec![url.to_owned()],
        name: format!("m{id}"),
        ..Member::default()
    }
}

fn cluster(members: &[Member]) -> Membership {
    let mut cluster = Membership::new(1);
    for member in members {
        cluster.apply_change(Change::Add(member.clone()));
    }
    cluster
}

fn change(kind: ConfChangeType, node_id: u64, context: String) -> ConfChange {
    ConfChange {
        r#type: kind as i32,
        node_id,
        context: context.into(),
        id: 0,
    }
}

fn add(member: &Member, is_promote: bool) -> ConfChange {
    let context = ChangeContext {
        member: member.clone(),
        is_promote,
    }
    .to_json();
    let kind = if member.is_learner && !is_promote {
        ConfChangeType::ConfChangeAddLearnerNode
    } else {
        ConfChangeType::ConfChangeAddNode
    };
    change(kind, member.id, context)
}

/// etcd 3.7.3 printed these ids.
#[test]
fn ids_match_etcd() {
    let url = vec!["http://localhost:2380".to_owned()];
    // `etcd` without flags: name default, token etcd-cluster.
    let id = member_id(&url, "etcd-cluster", None);
    assert_eq!(format!("{id:x}"), "8e9e05c52164694d");
    assert_eq!(format!("{:x}", cluster_id([id])), "cdf818194e3a8c32");
    // URLs are sorted before they are hashed. The time distinguishes members that use the same address one after the
    // other.
    let two = ["http://a:1".to_owned(), "http://b:1".to_owned()];
    let reversed = [two[1].clone(), two[0].clone()];
    assert_eq!(member_id(&two, "", Some(1)), member_id(&reversed, "", Some(1)));
    assert_ne!(member_id(&two, "", Some(1)), member_id(&two, "", Some(2)));
    assert_eq!(cluster_id([1, 2, 3]), cluster_id([3, 1, 2]));
}

#[test]
fn json_matches_go() {
    let learner = Member {
        is_learner: true,
        name: String::new(),
        ..member(9, "http://a:1")
    };
    assert_eq!(
        learner.to_json(),
        r#"{"id":9,"peerURLs":["http://a:1"],"isLearner":true}"#
    );
    let started = Member {
        name: "a<b>&c".into(),
        client_urls: vec!["http://a:2".into()],
        ..member(9, "http://a:1")
    };
    let text = r#"{"id":9,"peerURLs":["http://a:1"],"name":"a\u003cb\u003e\u0026c","clientURLs":["http://a:2"]}"#;
    assert_eq!(started.to_json(), text);
    assert_eq!(serde_json::from_str::<Member>(text).unwrap(), started);
    let context = ChangeContext {
        member: started,
        is_promote: true,
    }
    .to_json();
    assert!(
        context.ends_with(r#""clientURLs":["http://a:2"],"isPromote":true}"#),
        "{context}"
    );
    // Unknown fields and null lists are accepted.
    let odd = r#"{"id":18446744073709551615,"peerURLs":null,"clientURLs":null,"isPromote":false,"new":1}"#;
    assert_eq!(serde_json::from_str::<ChangeContext>(odd).unwrap().member.id, u64::MAX);
}

#[test]
fn rejects_invalid_changes_with_etcds_errors() {
    let (a, b) = (member(1, "http://a:1"), member(2, "http://b:1"));
    let learner = Member {
        is_learner: true,
        ..member(3, "http://c:1")
    };
    let mut cluster = cluster(&[a.clone(), b.clone(), learner.clone()]);
    cluster.apply_change(Change::Add(member(9, "http://i:1")));
    cluster.apply_change(Change::Remove(9));
    let refusal = |change: ConfChange| cluster.validate(&change).unwrap().unwrap_err();
    assert_eq!(refusal(add(&a, false)), Error::MemberExists);
    assert_eq!(refusal(add(&member(4, "http://b:1"), false)), Error::PeerUrlExists);
    assert_eq!(
        refusal(add(
            &Member {
                is_learner: true,
                ..member(4, "http://d:1")
            },
            false
        )),
        Error::TooManyLearners
    );
    assert_eq!(refusal(add(&a, true)), Error::MemberNotLearner);
    assert_eq!(refusal(add(&member(4, "http://d:1"), true)), Error::MemberNotFound);
    assert_eq!(refusal(add(&member(9, "http://j:1"), false)), Error::MemberNotFound);
    // A removed id is rejected before the context is parsed.
    let remove = ConfChangeType::ConfChangeRemoveNode;
    assert_eq!(refusal(change(remove, 9, "not json".into())), Error::MemberNotFound);
    assert_eq!(refusal(change(remove, 8, String::new())), Error::MemberNotFound);
    let update = ConfChangeType::ConfChangeUpdateNode;
    assert_eq!(
        refusal(change(update, 1, member(1, "http://b:1").to_json())),
        Error::PeerUrlExists
    );
    assert_eq!(
        refusal(change(update, 8, member(8, "http://x:1").to_json())),
        Error::MemberNotFound
    );
    // A voter can be added although the number of learners is at its limit, and a member can keep its own URL.
    assert!(cluster.validate(&add(&member(4, "http://d:1"), false)).unwrap().is_ok());
    assert!(cluster.validate(&change(update, 1, a.to_json())).unwrap().is_ok());
}

#[test]
fn malformed_changes_are_fatal() {
    let cluster = cluster(&[member(1, "http://a:1")]);
    let broken = change(ConfChangeType::ConfChangeAddNode, 5, "{".into());
    assert!(matches!(
        cluster.validate(&broken),
        Err(ConfChangeError::Context { node_id: 5, .. })
    ));
    let other = change(ConfChangeType::ConfChangeAddNode, 5, member(6, "http://f:1").to_json());
    assert_eq!(
        cluster.validate(&other),
        Err(ConfChangeError::OtherMember {
            node_id: 5,
            context_id: 6
        })
    );
    let unknown = ConfChange {
        r#type: 7,
        node_id: 5,
        ..ConfChange::default()
    };
    assert_eq!(
        cluster.validate(&unknown),
        Err(ConfChangeError::Kind { node_id: 5, kind: 7 })
    );
}

#[test]
fn update_changes_only_urls() {
    let learner = Member {
        is_learner: true,
        client_urls: vec!["http://c:2".into()],
        ..member(3, "http://c:1")
    };
    let mut cluster = cluster(&[member(1, "http://a:1"), learner]);
    let update = change(
        ConfChangeType::ConfChangeUpdateNode,
        3,
        r#"{"id":3,"peerURLs":["http://c:9"]}"#.into(),
    );
    let change = cluster.validate(&update).unwrap().unwrap();
    let stored = cluster.apply_change(change).unwrap();
    assert!(stored.is_learner);
    assert_eq!(
        (stored.name.as_str(), stored.peer_urls),
        ("m3", vec!["http://c:9".to_owned()])
    );
    assert_eq!(stored.client_urls, vec!["http://c:2".to_owned()]);
}

#[test]
fn recovers_after_each_change() {
    let learner = Member {
        is_learner: true,
        ..member(2, "http://b:1")
    };
    let second = Member {
        is_learner: true,
        ..member(3, "http://c:1")
    };
    let history = [
        Change::Add(member(1, "http://a:1")),
        Change::Add(learner),
        Change::Promote(2),
        Change::Remove(2),
        Change::Add(second),
        Change::Promote(3),
        Change::Remove(3),
    ];
    let (mut stored, mut removed) = (BTreeMap::new(), Vec::new());
    let mut cluster = Membership::new(1);
    for change in history {
        let gone = match &change {
            Change::Remove(id) => Some(*id),
            _ => None,
        };
        match cluster.apply_change(change) {
            Some(member) => {
                stored.insert(member_key(member.id), Bytes::from(member.to_json()));
            }
            None => {
                let key = member_key(gone.unwrap());
                stored.remove(&key);
                removed.push((key, Bytes::from_static(REMOVED)));
            }
        }
        let members: Vec<_> = stored.clone().into_iter().collect();
        let again = Membership::recover(1, &members, &removed, None, None).unwrap();
        assert_eq!(again, cluster);
    }
}

#[test]
fn rejects_malformed_records() {
    let bad = |key: &'static str, value: &'static str| [(Bytes::from(key), Bytes::from(value))];
    let error = Membership::recover(1, &bad("xyz", "{}"), &[], None, None).unwrap_err();
    assert!(
        error.to_string().contains("members") && error.to_string().contains("xyz"),
        "{error}"
    );
    assert!(Membership::recover(1, &bad("1", "{"), &[], None, None).is_err());
    assert!(Membership::recover(1, &bad("1", r#"{"id":2}"#), &[], None, None).is_err());
    assert!(Membership::recover(1, &[], &bad("-", ""), None, None).is_err());
    assert!(Membership::recover(1, &[], &[], Some(b"3"), None).is_err());
    assert!(Membership::recover(1, &[], &[], None, Some(br#"{"target-version":"x","enabled":true}"#)).is_err());
    assert!(Membership::recover(1, &[], &[], None, Some(br#"{"target-version":"","enabled":false}"#)).is_ok());
}

#[test]
fn parses_and_sorts_urls() {
    assert_eq!(
        parse_urls(&["http://b:1", " HTTPS://a:1 "]).unwrap(),
        ["http://b:1", "https://a:1"]
    );
    assert_eq!(parse_urls(&["http://[::1]:2380"]).unwrap(), ["http://[::1]:2380"]);
    assert_eq!(parse_urls::<&str>(&[]), Err(UrlError::None));
    assert!(matches!(parse_urls(&["a:1"]), Err(UrlError::NotAUrl(_))));
    assert!(matches!(parse_urls(&["ftp://a:1"]), Err(UrlError::Scheme(_))));
    assert!(matches!(parse_urls(&["http://a"]), Err(UrlError::HostPort(_))));
    assert!(matches!(parse_urls(&["http://::1:1"]), Err(UrlError::HostPort(_))));
    assert!(matches!(parse_urls(&["http://a:1/x"]), Err(UrlError::Path(_))));
    let map = parse_initial_cluster("a=http://a:1,b=http://b:1,a=http://a:0").unwrap();
    assert_eq!(map["a"], ["http://a:0", "http://a:1"]);
    assert_eq!(map.len(), 2);
}
