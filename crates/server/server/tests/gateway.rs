//! The JSON gateway, and other HTTP endpoints for clients.

use crate::fixture::member::{HttpResponse, TestMember};
use futures_util::future::join_all;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use serde_json::{Value, json};
use test_support::TIMEOUT;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

fn parse(body: &str) -> Value {
    serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {body}"))
}

/// The status and the JSON body of a response.
fn json_response(response: &HttpResponse) -> (u16, Value) {
    (response.status, parse(&response.body))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_calls_match_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let post = async |path: &str, body: &str| json_response(&member.post(path, "", body).await);
    let (status, body) = post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert_eq!((status, &body["header"]["revision"]), (200, &json!("2")));
    let response = member
        .post("/v3beta/kv/range", "", r#"{"key":"Zm9v","unknown":[1]}"#)
        .await;
    let (status, body) = json_response(&response);
    assert_eq!((status, &body["kvs"][0]["value"]), (200, &json!("YmFy")));
    assert_eq!((&body["count"], &body["more"]), (&json!("1"), &Value::Null));
    assert!(
        response.body.contains(", \"") && !response.body.contains("\": "),
        "etcd has spaces only after commas: {}",
        response.body
    );
    // An empty body is an empty message.
    let (status, body) = post("/v3/cluster/member/list", "").await;
    assert_eq!((status, &body["members"][0]["name"]), (200, &json!("m")));
    for alias in ["/v3/lease/leases", "/v3/kv/lease/leases"] {
        assert_eq!(post(alias, "{}").await.0, 200, "{alias}");
    }
    let error = |code: i32, message: &str| json!({ "code": code, "message": message });
    assert_eq!(
        post("/v3/kv/range", "{}").await,
        (400, error(3, "etcdserver: key is not provided"))
    );
    assert_eq!(
        post("/v3/lease/revoke", r#"{"ID":"7"}"#).await,
        (404, error(5, "etcdserver: requested lease not found"))
    );
    let (status, body) = post("/v3/kv/put", "{nonsense").await;
    assert_eq!((status, &body["code"]), (400, &json!(3)));
    assert_eq!(post("/v3/nothing", "{}").await, (404, error(5, "Not Found")));
    assert_eq!(
        json_response(&member.get("/v3/kv/range").await),
        (501, error(12, "Method Not Allowed"))
    );
    assert_eq!(member.post("/v3alpha/kv/range", "", "{}").await.status, 404);
    let preflight = member.http("OPTIONS", "/v3/kv/range", "Origin: http://x\r\n", "").await;
    assert_eq!(preflight.status, 200);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_return_one_json_object_per_line() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut socket = TcpStream::connect(("127.0.0.1", member.port)).await.unwrap();
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{create}",
        create.len()
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(socket).lines();
    let mut next = async || loop {
        let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap();
        let line = line.unwrap().unwrap();
        if line.starts_with('{') {
            return parse(&line);
        }
    };
    assert_eq!(next().await["result"]["created"], true);
    member.post("/v3/kv/put", "", r#"{"key":"YQ==","value":"YQ=="}"#).await;
    assert_eq!(next().await["result"]["events"][0]["kv"]["value"], "YQ==");

    // An error before the first message determines the status.
    let headers = "Grpc-Metadata-Client-Api-Version: 3.7\r\n";
    let response = member.post("/v3/watch", headers, "x").await;
    let error = parse(response.body.lines().next().unwrap());
    assert!(
        response.status >= 400 && error.get("error").is_some(),
        "{} {error}",
        response.status
    );
    let response = member.post("/v3/maintenance/snapshot", "", "{}").await;
    assert_eq!(response.status, 200);
    let base64_length: usize = response
        .body
        .lines()
        .map(|line| parse(line)["result"]["blob"].as_str().map_or(0, str::len))
        .sum();
    assert!(base64_length > 20_000, "{base64_length}");
    let lease = member.post("/v3/lease/grant", "", r#"{"TTL":60}"#).await;
    let keepalive = json!({ "ID": parse(&lease.body)["ID"] }).to_string();
    let response = member.post("/v3/lease/keepalive", "", &keepalive).await;
    let line = parse(response.body.lines().next().unwrap());
    assert_eq!((response.status, &line["result"]["TTL"]), (200, &json!("60")));
    member.stop().await;
}

/// The response to a streaming call, which a client reads chunk by chunk.
struct Chunks(BufReader<TcpStream>);

impl Chunks {
    async fn open(member: &TestMember, path: &str, body: &str) -> Chunks {
        let mut socket = TcpStream::connect(("127.0.0.1", member.port)).await.unwrap();
        let length = body.len();
        let request = format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}");
        socket.write_all(request.as_bytes()).await.unwrap();

        let mut chunks = Chunks(BufReader::new(socket));
        while !chunks.line().await.is_empty() {}
        chunks
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        let read = tokio::time::timeout(TIMEOUT, self.0.read_line(&mut line)).await;
        read.unwrap().unwrap();
        line.trim_end().to_owned()
    }

    /// Fails unless the next chunk is exactly one response. Returns `None` at the end of the body.
    async fn next(&mut self) -> Option<Value> {
        let len = usize::from_str_radix(&self.line().await, 16).unwrap();
        let mut chunk = vec![0; len + "\r\n".len()];
        self.0.read_exact(&mut chunk).await.unwrap();
        (len > 0).then(|| serde_json::from_slice::<Value>(&chunk).unwrap()["result"].take())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_chunk_of_a_stream_is_one_response() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let put = async |value_bytes: usize| {
        let request = PutRequest {
            key: "a".into(),
            value: vec![b'\n'; value_bytes].into(),
            ..PutRequest::default()
        };
        member.kv().put(request).await.unwrap();
    };

    // The watch first catches up, and then follows concurrent writes.
    let sizes = [3, 3, 30_000, 3, 60_000, 900_000, 3, 3];
    join_all(sizes.map(&put)).await;
    let create = r#"{"create_request":{"key":"YQ==","start_revision":1}}"#;
    let mut watch = Chunks::open(&member, "/v3/watch", create).await;
    join_all(sizes.map(&put)).await;
    let mut received = Vec::new();
    while received.len() < 2 * sizes.len() {
        let response = watch.next().await.unwrap();
        let events = response["events"].as_array().into_iter().flatten();
        received.extend(events.map(|event| event["kv"]["value"].as_str().unwrap().len() / 4 * 3));
    }
    let mut written = sizes.repeat(2);
    written.sort_unstable();
    received.sort_unstable();
    assert_eq!(received, written);

    member.post("/v3/lease/grant", "", r#"{"ID":7,"TTL":60}"#).await;
    let mut renewals = Chunks::open(&member, "/v3/lease/keepalive", &r#"{"ID":7}"#.repeat(20)).await;
    for _ in 0..20 {
        assert_eq!(renewals.next().await.unwrap()["TTL"], "60");
    }

    let mut snapshot = Chunks::open(&member, "/v3/maintenance/snapshot", "{}").await;
    let mut base64_length = 0;
    while let Some(response) = snapshot.next().await {
        base64_length += response["blob"].as_str().unwrap().len();
    }
    assert!(base64_length > written.iter().sum(), "{base64_length}");
    member.stop().await;
}

const AUTHENTICATED_ROUTES: &[&str] = &[
    "kv/range",
    "kv/put",
    "kv/deleterange",
    "kv/compaction",
    "lease/grant",
    "lease/revoke",
    "lease/timetolive",
    "lease/leases",
    "cluster/member/add",
    "cluster/member/remove",
    "cluster/member/update",
    "cluster/member/list",
    "cluster/member/promote",
    "maintenance/alarm",
    "maintenance/status",
    "maintenance/defragment",
    "maintenance/hash",
    "maintenance/hashkv",
    "maintenance/snapshot",
    "maintenance/transfer-leadership",
    "maintenance/downgrade",
    "auth/enable",
    "auth/disable",
    "auth/user/add",
    "auth/user/get",
    "auth/user/list",
    "auth/user/delete",
    "auth/user/changepw",
    "auth/user/grant",
    "auth/user/revoke",
    "auth/role/add",
    "auth/role/get",
    "auth/role/list",
    "auth/role/delete",
    "auth/role/grant",
    "auth/role/revoke",
    "lock/lock",
    "lock/unlock",
    "election/campaign",
    "election/proclaim",
    "election/leader",
    "election/resign",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_enforces_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"pass"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        let response = member.post(path, "", body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.body);
    }
    let put = r#"{"key":"YQ=="}"#;
    assert_eq!(
        json_response(&member.post("/v3/kv/put", "", put).await),
        (400, json!({"code": 3, "message": "etcdserver: user name is empty"}))
    );
    let (status, body) = json_response(&member.post("/v3/kv/put", "Authorization: x.1\r\n", put).await);
    assert_eq!(
        (status, &body["message"]),
        (401, &json!("etcdserver: invalid auth token"))
    );
    let login = r#"{"name":"root","password":"pass"}"#;
    let response = member.post("/v3/auth/authenticate", "", login).await;
    let header = format!(
        "Authorization: {}\r\n",
        parse(&response.body)["token"].as_str().unwrap()
    );
    assert_eq!(member.post("/v3/kv/put", &header, put).await.status, 200);

    for path in AUTHENTICATED_ROUTES {
        let body = if path.starts_with("auth/") {
            r#"{"name":"a","user":"a","role":"a"}"#
        } else {
            r#"{"key":"YQ==","name":"YQ==","value":"YQ==","leader":{"key":"YQ==","name":"YQ=="}}"#
        };
        let (status, body) = json_response(&member.post(&format!("/v3/{path}"), "", body).await);
        let message = body["message"].as_str().or(body["error"]["message"].as_str());
        assert_eq!(
            message,
            Some("etcdserver: user name is empty"),
            "{path}: {status} {body}"
        );
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_can_be_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |config| config.enable_grpc_gateway = false).await;
    let response = member.post("/v3/kv/range", "", r#"{"key":"YQ=="}"#).await;
    assert_eq!(response.status, 404);
    member.stop().await;
}

/// Connections without a complete request are closed after 5 s, idle HTTP/2 connections are not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closes_connections_without_a_request() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let mut sockets = Vec::new();
    for sent in ["", "PRI", "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\n"] {
        let mut socket = TcpStream::connect(("127.0.0.1", member.port)).await.unwrap();
        socket.write_all(sent.as_bytes()).await.unwrap();
        sockets.push(socket);
    }
    for mut socket in sockets {
        let mut rest = Vec::new();
        // The connection ends with an EOF or a reset.
        let ended = tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection is still open");
    }
    // The fixture's channel has not been used so far.
    let range = RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    };
    KvClient::new(member.channel.clone()).range(range).await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_profiles_if_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(&dir.path().join("disabled"), |_| {}).await;
    assert_eq!(member.get("/debug/pprof/profile").await.status, 404);
    member.stop().await;
    let member = TestMember::start(&dir.path().join("enabled"), |config| config.enable_pprof = true).await;
    let index = member.get("/debug/pprof/").await;
    assert!(index.body.contains("profile?seconds=30"), "{}", index.body);
    let response = member.get("/debug/pprof/profile?seconds=0").await;
    assert!(
        response.status == 400 && response.body.contains("from 1 to 300"),
        "{} {}",
        response.status,
        response.body
    );
    let response = member.get("/debug/pprof/heap").await;
    assert!(
        response.status == 501 && response.body.contains("/debug/pprof/profile"),
        "{} {}",
        response.status,
        response.body
    );
    assert_eq!(member.post("/debug/pprof/profile", "", "").await.status, 405);
    let profile = member.get("/debug/pprof/profile?seconds=1").await;
    assert_eq!(profile.status, 200);
    for word in ["nanoseconds", "replica: user", "log: kernel"] {
        assert!(profile.body.contains(word), "{word}");
    }
    member.stop().await;
}
