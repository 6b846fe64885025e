//! Both servers, and the comparison of their responses.
//!
//! Not compared: IDs, terms, log indexes, database sizes, tokens, the order of equal elements in a sort, the remaining
//! time of leases, the leases in keys-only ranges, the storage version, and the errors for malformed messages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage, Value};
use proto::etcdserverpb::range_request::SortTarget;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, WatchCancelRequest, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use test_support::{ReservedPort, TIMEOUT};
use tonic::Code;

use super::exceptions::{self, is_hash_of_compaction_at_zero};
use super::generate::{Generator, Op};
use super::target::{HELPER_WATCH_IDS, Target};
use crate::fixture::process::quorate;
use crate::fixture::raw_client::Response;

const PROGRESS_TIMEOUT: Duration = Duration::from_millis(120);
/// If the servers report no progress for this long, the comparison of events is postponed.
const NO_WATCHER_TIMEOUT: Duration = Duration::from_millis(700);
/// The calls that can take a permission away. A grant replaces the type of an existing permission.
const REVOKING_METHODS: [&str; 6] = [
    "Auth/AuthEnable",
    "Auth/UserDelete",
    "Auth/UserRevokeRole",
    "Auth/RoleDelete",
    "Auth/RoleGrantPermission",
    "Auth/RoleRevokePermission",
];

pub struct Difference {
    /// Equal for similar differences.
    pub kind: String,
    pub text: String,
    /// The servers have diverged, so later operations cannot be compared.
    pub fatal: bool,
}

pub struct Pair {
    servers: [Target; 2],
    pub revision: i64,
    /// The peer URL of a member that never responds.
    learner: ReservedPort,
    /// Calls and errors by operation.
    operations: BTreeMap<String, (u64, u64)>,
    errors: BTreeMap<String, u64>,
    checkpoints: u64,
    events: usize,
    helper_writes: u64,
    skipped_comparisons: u64,
    _dir: tempfile::TempDir,
}

impl Pair {
    pub async fn start(etcd: &Path) -> Pair {
        let dir = tempfile::tempdir().unwrap();
        let quorate = quorate();
        let (ours, theirs) = tokio::join!(
            Target::start(&quorate, "quorate", dir.path()),
            Target::start(etcd, "etcd", dir.path()),
        );
        Pair {
            servers: [ours, theirs],
            revision: 1,
            learner: ReservedPort::new(),
            operations: BTreeMap::new(),
            errors: BTreeMap::new(),
            checkpoints: 0,
            events: 0,
            helper_writes: 0,
            skipped_comparisons: 0,
            _dir: dir,
        }
    }

    async fn both(&mut self, method: &str, request: &[u8], token: Option<&str>) -> [Response; 2] {
        let [ours, theirs] = &mut self.servers;
        let (a, b) = tokio::join!(
            ours.client.call(method, request, token),
            exceptions::call_etcd(&mut theirs.client, method, request, token)
        );
        [a, b]
    }

    pub async fn run(&mut self, generator: &Generator, op: &Op) -> Result<(), Difference> {
        match op {
            Op::Call {
                method,
                request,
                token,
                broken,
            } => {
                let may_revoke = REVOKING_METHODS.contains(&method.as_str());
                if method == "KV/Compact" || may_revoke {
                    // Otherwise the call could cancel a slow watcher on one server only.
                    self.compare_events().await?;
                }
                let responses = match method.as_str() {
                    "Maintenance/HashKV" => self.hashes(request, *token).await,
                    _ => self.both(method, request, *token).await,
                };
                if may_revoke {
                    self.cancel_revoked_watchers().await;
                }
                self.compare(generator, method, request, *broken, &responses)
            }
            Op::Watch(request) => self.watch(request).await,
            Op::Reopen(token) => {
                self.compare_events().await?;
                self.count("(new watch stream)", false);
                for server in &mut self.servers {
                    server.open_watch_stream(*token).await;
                }
                Ok(())
            }
            Op::Checkpoint => {
                self.compare_events().await?;
                self.checkpoints += 1;
                // With a revision, the servers cannot return a cached hash.
                let request = HashKvRequest {
                    revision: self.revision,
                }
                .encode_to_vec();
                let responses = self.hashes(&request, Some("root")).await;
                self.compare(generator, "Maintenance/HashKV", &request, false, &responses)
            }
            Op::Learner => self.add_learner(generator).await,
        }
    }

    /// etcd keeps the watchers that have lost their permission, so the client cancels them there.
    async fn cancel_revoked_watchers(&mut self) {
        let encode = |request| {
            WatchRequest {
                request_union: Some(request),
            }
            .encode_to_vec()
        };
        // Both servers reject it, after they have sent all cancellations.
        let marker = encode(RequestUnion::CreateRequest(WatchCreateRequest {
            start_revision: -1,
            ..WatchCreateRequest::default()
        }));
        let [ours, theirs] = &mut self.servers;
        ours.watch(&marker, |response| response.created, TIMEOUT).await;
        for watch_id in ours.revoked.drain(..) {
            let cancel = encode(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            theirs.watch(&cancel, |_| false, Duration::ZERO).await;
        }
        theirs.watch(&marker, |response| response.created, TIMEOUT).await;
    }

    /// Requests hashes until they are equal, because they depend on whether a compaction has finished.
    async fn hashes(&mut self, request: &[u8], token: Option<&str>) -> [Response; 2] {
        let start = Instant::now();
        loop {
            let responses = self.both("Maintenance/HashKV", request, token).await;
            let hashes = responses.each_ref().map(|response| {
                response.messages.first().map(|message| {
                    let message = HashKvResponse::decode(message.clone()).unwrap();
                    (message.hash, message.compact_revision, message.hash_revision)
                })
            });
            if hashes[0] == hashes[1]
                || is_hash_of_compaction_at_zero(request, &responses[1])
                || start.elapsed() > TIMEOUT
            {
                return responses;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn count(&mut self, operation: &str, failed: bool) {
        let entry = self.operations.entry(operation.to_owned()).or_default();
        entry.0 += 1;
        entry.1 += u64::from(failed);
    }

    fn compare(
        &mut self,
        generator: &Generator,
        method: &str,
        request: &[u8],
        broken: bool,
        responses: &[Response; 2],
    ) -> Result<(), Difference> {
        let [ours, theirs] = responses;
        self.count(method, theirs.error.is_some());
        if let Some((code, text)) = &theirs.error {
            *self.errors.entry(format!("{code:?}: {text}")).or_default() += 1;
        }
        let output = generator.output(method);
        let texts = [ours, theirs].map(|response| match &response.error {
            // The protobuf libraries have different errors.
            Some((code, _)) if broken && *code == Code::Internal => format!("{code:?}"),
            // A member's ID depends on its URLs and on the current second, which can differ between the servers.
            Some((code, text)) if method == "Cluster/MemberAdd" && text.ends_with("already exist") => {
                format!("{code:?}: etcdserver: Peer URLs already exists")
            }
            Some((code, text)) => format!("{code:?}: {text}"),
            None => normalize(&output, method, request, &response.messages),
        });
        let revisions =
            [ours, theirs].map(|response| response.messages.first().and_then(|message| revision(&output, message)));
        let diverged = matches!(revisions, [Some(a), Some(b)] if a != b);
        if let Some(revision) = theirs.messages.first().and_then(|message| revision(&output, message)) {
            self.revision = self.revision.max(revision);
        }
        if texts[0] == texts[1] {
            return Ok(());
        }
        if let Some(name) = exceptions::name_of_difference(method, request, ours, theirs) {
            *self.errors.entry(format!("(expected: {name})")).or_default() += 1;
            return Ok(());
        }
        let summary = |response: &Response, text: &str| match &response.error {
            Some(_) => text.to_owned(),
            None => "a response".to_owned(),
        };
        let kind = format!(
            "{method}: {} | etcd: {}",
            summary(ours, &texts[0]),
            summary(theirs, &texts[1])
        );
        let is_down = |response: &Response| {
            response.error.as_ref().is_some_and(|(code, text)| {
                matches!(code, Code::Unavailable | Code::Unknown) && text.contains("error")
                    || *code == Code::DeadlineExceeded
            })
        };
        let truncate = |text: &str| text.chars().take(1_500).collect::<String>();
        Err(Difference {
            kind,
            text: format!("  ours: {}\n  etcd: {}", truncate(&texts[0]), truncate(&texts[1])),
            fatal: diverged
                || is_down(ours)
                || is_down(theirs)
                || method == "Maintenance/HashKV" && ours.error.is_none() && theirs.error.is_none(),
        })
    }

    async fn watch(&mut self, request: &[u8]) -> Result<(), Difference> {
        let union = WatchRequest::decode(request).unwrap().request_union;
        let name = match &union {
            Some(RequestUnion::CreateRequest(_)) => "Watch create",
            Some(RequestUnion::CancelRequest(_)) => "Watch cancel",
            Some(RequestUnion::ProgressRequest(_)) => "Watch progress",
            None => "Watch without a request",
        };
        self.count(name, false);
        if !matches!(union, Some(RequestUnion::CreateRequest(_))) {
            // A cancelled watcher would not receive its last events.
            self.compare_events().await?;
        }
        for server in &mut self.servers {
            match &union {
                Some(RequestUnion::CreateRequest(_)) => {
                    server.watch(request, |response| response.created, TIMEOUT).await;
                }
                _ => {
                    server.watch(request, |_| false, Duration::ZERO).await;
                }
            }
        }
        if !matches!(union, Some(RequestUnion::CreateRequest(_))) {
            return self.compare_events().await;
        }
        Ok(())
    }

    /// Waits until all watchers have received the events up to the current revision, then compares them.
    async fn compare_events(&mut self) -> Result<(), Difference> {
        if !self.wait_for_events().await {
            self.skipped_comparisons += 1;
            return Ok(());
        }
        // The response to a previous progress request can end the wait too early.
        let start = Instant::now();
        while self.servers[0].events() != self.servers[1].events() && start.elapsed() < TIMEOUT {
            for server in &mut self.servers {
                server.receive(|_| true, Duration::from_millis(20)).await;
            }
        }
        let events = self.servers.each_ref().map(Target::events);
        self.servers.iter_mut().for_each(Target::clear_events);
        self.events += events[1].values().map(Vec::len).sum::<usize>();
        if events[0] == events[1] {
            return Ok(());
        }
        let mut text = String::new();
        let mut kind = String::new();
        let ids: BTreeSet<i64> = events.iter().flat_map(|events| events.keys().copied()).collect();
        for id in ids {
            let [ours, theirs] = [0, 1].map(|n| events[n].get(&id).cloned().unwrap_or_default());
            if ours == theirs {
                continue;
            }
            let equal = ours.iter().zip(&theirs).take_while(|(a, b)| a == b).count();
            let next = |events: &[String]| events.get(equal).map_or("no event".to_owned(), Clone::clone);
            let first_word = |events: &[String]| next(events).split(' ').next().unwrap().to_owned();
            kind = format!("Watch: {} | etcd: {}", first_word(&ours), first_word(&theirs));
            text += &format!(
                "  watcher {id}, after {equal} equal events: {}\n    etcd: {}\n",
                next(&ours),
                next(&theirs)
            );
        }
        text += &format!("  (revision {})", self.revision);
        Err(Difference {
            kind,
            text,
            fatal: false,
        })
    }

    /// Requests progress until both servers report the current revision. Returns false if neither responds because the
    /// stream has no watcher and none can be created.
    async fn wait_for_events(&mut self) -> bool {
        let progress = WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
        }
        .encode_to_vec();
        let start = Instant::now();
        while start.elapsed() < NO_WATCHER_TIMEOUT {
            let mut all_done = true;
            for server in &mut self.servers {
                let revision = self.revision;
                let is_current = |response: &WatchResponse| {
                    let is_progress = !response.created && !response.canceled && response.events.is_empty();
                    let header = response.header.as_ref();
                    is_progress && header.is_some_and(|header| header.revision >= revision)
                };
                let response = server.watch(&progress, is_current, PROGRESS_TIMEOUT).await;
                all_done &= response.is_some() || !server.has_watch_stream();
            }
            if all_done {
                return true;
            }
            // There is no watcher, or it waits for a future revision.
            self.add_helper_watcher().await;
        }
        false
    }

    /// Adds a watcher and a write that it receives.
    async fn add_helper_watcher(&mut self) {
        let key = "~";
        let create = WatchCreateRequest {
            key: key.into(),
            watch_id: HELPER_WATCH_IDS + self.helper_writes as i64,
            ..WatchCreateRequest::default()
        };
        self.helper_writes += 1;
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        }
        .encode_to_vec();
        for server in &mut self.servers {
            server.watch(&create, |response| response.created, TIMEOUT).await;
        }
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        }
        .encode_to_vec();
        for response in self.both("KV/Put", &put, Some("root")).await {
            let put = response
                .messages
                .first()
                .map(|m| PutResponse::decode(m.clone()).unwrap());
            let revision = put.and_then(|put| put.header).map_or(0, |header| header.revision);
            self.revision = self.revision.max(revision);
        }
    }

    async fn add_learner(&mut self, generator: &Generator) -> Result<(), Difference> {
        let add = MemberAddRequest {
            peer_ur_ls: vec![self.learner.url()],
            is_learner: true,
        }
        .encode_to_vec();
        let added = self.both("Cluster/MemberAdd", &add, Some("root")).await;
        self.compare(generator, "Cluster/MemberAdd", &add, false, &added)?;
        let ids = added.map(|response| {
            let first = response.messages.first()?;
            Some(MemberAddResponse::decode(first.clone()).unwrap().member.unwrap().id)
        });
        let [Some(ours), Some(theirs)] = ids else { return Ok(()) };
        for method in [
            "Cluster/MemberAdd",
            "Cluster/MemberList",
            "Cluster/MemberPromote",
            "Cluster/MemberRemove",
            "Cluster/MemberRemove",
        ] {
            let request = |id: u64| match method {
                "Cluster/MemberAdd" => add.clone(),
                "Cluster/MemberPromote" => MemberPromoteRequest { id }.encode_to_vec(),
                "Cluster/MemberRemove" => MemberRemoveRequest { id }.encode_to_vec(),
                _ => Vec::new(),
            };
            let (requests, [a, b]) = ([request(ours), request(theirs)], &mut self.servers);
            let (a, b) = tokio::join!(
                a.client.call(method, &requests[0], Some("root")),
                b.client.call(method, &requests[1], Some("root"))
            );
            self.compare(generator, method, &requests[1], false, &[a, b])?;
        }
        Ok(())
    }

    /// A summary of all operations.
    pub fn summary(&self) -> String {
        let mut table = format!(
            "{} checkpoints with equal hashes, {} watch events, {} helper writes, {} skipped event comparisons\n{:32}{:>9}{:>9}\n",
            self.checkpoints, self.events, self.helper_writes, self.skipped_comparisons, "operation", "calls", "errors"
        );
        for (operation, (calls, errors)) in &self.operations {
            table += &format!("{operation:32}{calls:>9}{errors:>9}\n");
        }
        for (error, count) in &self.errors {
            table += &format!("{count:>9}  {error}\n");
        }
        table
    }
}

pub fn revision(output: &MessageDescriptor, message: &Bytes) -> Option<i64> {
    let message = DynamicMessage::decode(output.clone(), message.clone()).ok()?;
    let header = message.get_field_by_name("header")?;
    header.as_message()?.get_field_by_name("revision")?.as_i64()
}

/// Formats a response without the parts that may differ.
fn normalize(output: &MessageDescriptor, method: &str, request: &[u8], messages: &[Bytes]) -> String {
    if method == "KV/RangeStream" {
        // The servers split the response differently.
        let mut whole = RangeResponse::default();
        for message in messages {
            let part = RangeStreamResponse::decode(message.clone())
                .unwrap()
                .range_response
                .unwrap_or_default();
            whole.kvs.extend(part.kvs);
            whole.more |= part.more;
            whole.count = whole.count.max(part.count);
            whole.header = part.header.map(|header| proto::etcdserverpb::ResponseHeader {
                revision: header.revision,
                ..Default::default()
            });
        }
        clear_leases_of_keys_only(&mut whole);
        let whole = sort_ties(request, whole.encode_to_vec().into());
        return format!("{:?}", RangeResponse::decode(whole).unwrap());
    }
    let mut text = String::new();
    for message in messages {
        let mut message = message.clone();
        if method == "KV/Range" {
            message = sort_ties(request, message);
        }
        let mut message = DynamicMessage::decode(output.clone(), message).unwrap();
        remove_variable_fields(&mut message, method);
        text += &message.to_text_format();
        text += "\n";
    }
    text
}

/// etcd omits the leases if it omits the values. Few stored values are empty, so the other leases are still compared.
fn clear_leases_of_keys_only(response: &mut RangeResponse) {
    for kv in response.kvs.iter_mut().filter(|kv| kv.value.is_empty()) {
        kv.lease = 0;
    }
}

/// Sorts elements that are equal in the requested order by key. Removes those at a limit, because each server may
/// return others.
fn sort_ties(request: &[u8], message: Bytes) -> Bytes {
    let Ok(request) = RangeRequest::decode(request) else {
        return message;
    };
    let mut response = RangeResponse::decode(message.clone()).unwrap();
    let by = |kv: &proto::mvccpb::KeyValue| match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Version) => kv.version.to_be_bytes().to_vec(),
        Ok(SortTarget::Create) => kv.create_revision.to_be_bytes().to_vec(),
        Ok(SortTarget::Mod) => kv.mod_revision.to_be_bytes().to_vec(),
        Ok(SortTarget::Value) => kv.value.to_vec(),
        _ => kv.key.to_vec(),
    };
    if request.sort_order == 0 && request.sort_target == 0 {
        return message;
    }
    if request.keys_only && request.sort_target == SortTarget::Value as i32 {
        // The response does not contain the values it is sorted by.
        if response.more {
            response.kvs.clear()
        } else {
            response.kvs.sort_by(|a, b| a.key.cmp(&b.key))
        }
        return response.encode_to_vec().into();
    }
    if response.more
        && let Some(last) = response.kvs.last().map(by)
    {
        response.kvs.retain(|kv| by(kv) != last);
    }
    for run in response.kvs.chunk_by_mut(|a, b| by(a) == by(b)) {
        run.sort_by(|a, b| a.key.cmp(&b.key));
    }
    response.encode_to_vec().into()
}

fn remove_variable_fields(message: &mut DynamicMessage, method: &str) {
    clear_nested_leases(message);
    let names: Vec<String> = message
        .descriptor()
        .fields()
        .map(|field| field.name().to_owned())
        .collect();
    for name in names {
        let drop = match name.as_str() {
            "cluster_id" | "member_id" | "raft_term" => method != "Maintenance/Alarm" || name != "member_id",
            "token" | "dbSize" | "dbSizeInUse" | "raftIndex" | "raftTerm" | "raftAppliedIndex" | "leader" => true,
            "peerURLs" | "clientURLs" => true,
            // It follows the cluster version immediately here, and some seconds later in etcd.
            "storageVersion" => true,
            "ID" => method.starts_with("Cluster/"),
            _ => false,
        };
        if drop {
            message.clear_field_by_name(&name);
            continue;
        }
        if name == "TTL" && method == "Lease/LeaseTimeToLive" {
            let left = message.get_field_by_name("TTL").unwrap().as_i64().unwrap();
            message.set_field_by_name("TTL", Value::I64(if left > 0 { 1 } else { left }));
        }
        match message.get_field_by_name_mut(&name) {
            Some(Value::Message(inner)) if name == "header" || name == "member" => {
                // Headers always contain variable IDs. The ID of a new member depends on the time.
                remove_variable_fields(inner, if name == "member" { method } else { "" })
            }
            Some(Value::List(list)) => {
                for value in list.iter_mut() {
                    if let Value::Message(inner) = value {
                        remove_variable_fields(inner, method);
                    }
                }
                if name == "members" {
                    // They are sorted by their random IDs.
                    list.sort_by_key(|value| format!("{value}"));
                }
                for value in list.iter_mut() {
                    // Go's text format has one or two spaces, depending on the build.
                    if let Value::String(text) = value {
                        *text = text.replace("  ", " ");
                    }
                }
                if name == "leases" {
                    list.sort_by_key(|value| format!("{value:?}"));
                }
            }
            _ => {}
        }
    }
}

/// Applies [`clear_leases_of_keys_only`] to all range responses in a message.
fn clear_nested_leases(message: &mut DynamicMessage) {
    if message.descriptor().name() == "RangeResponse" {
        let mut response: RangeResponse = message.transcode_to().unwrap();
        clear_leases_of_keys_only(&mut response);
        message.clear();
        return message.transcode_from(&response).unwrap();
    }
    for (_, value) in message.fields_mut() {
        match value {
            Value::Message(inner) => clear_nested_leases(inner),
            Value::List(list) => list
                .iter_mut()
                .filter_map(Value::as_message_mut)
                .for_each(clear_nested_leases),
            _ => {}
        }
    }
}
