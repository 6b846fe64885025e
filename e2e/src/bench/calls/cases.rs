//! The table of cases. A row has a name, the number of calls, the concurrent callers, and the call with the number `i`.
//! `n` is the size of the group.

use super::run::{BATCH, CONNECTIONS, Case, Group, PREFIX, Run, Setup, key, read, step};
use crate::harness::access::verify_snapshot;
use crate::harness::generator::repeat;
use crate::harness::watcher::Stream;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_client::{
    AlarmAction, AlarmType, Compare, CompareOp, DeleteOptions, GetOptions, LeaseGrantOptions, LeaseTimeToLiveOptions,
    LockOptions, Permission, ResignOptions, SortOrder, SortTarget, Txn, TxnOp, WatchFilterType, WatchOptions,
};
use std::time::Duration;

#[rustfmt::skip]
pub const GROUPS: &[Group] = &[
    Group { name: "keys",            size: 20_000, setup: Setup::Single,  cases: keys },
    Group { name: "history",         size: 10_000, setup: Setup::Single,  cases: history },
    Group { name: "pods",            size: 2000,   setup: Setup::Single,  cases: pods },
    Group { name: "etcdctl",         size: 5000,   setup: Setup::Tools,   cases: etcdctl },
    Group { name: "etcdutl",         size: 20_000, setup: Setup::Tools,   cases: etcdutl },
    Group { name: "gateway",         size: 5000,   setup: Setup::Single,  cases: gateway },
    Group { name: "watches",         size: 500,    setup: Setup::Single,  cases: watches },
    Group { name: "large revisions", size: 200,    setup: Setup::Single,  cases: large_revisions },
    Group { name: "connections",     size: 400,    setup: Setup::Single,  cases: connections },
    Group { name: "TLS",             size: 50,     setup: Setup::Tls,     cases: tls },
    Group { name: "simple tokens",   size: 300,    setup: Setup::Single,  cases: tokens },
    Group { name: "JWT",             size: 300,    setup: Setup::Jwt,     cases: tokens },
    Group { name: "users",           size: 40,     setup: Setup::Single,  cases: users },
    Group { name: "leases",          size: 2000,   setup: Setup::Single,  cases: leases },
    Group { name: "expiry",          size: 200,    setup: Setup::Single,  cases: expiry },
    Group { name: "locks",           size: 20,     setup: Setup::Single,  cases: locks },
    Group { name: "follower",        size: 200,    setup: Setup::Cluster, cases: follower },
    Group { name: "starts",          size: 10_000, setup: Setup::Cluster, cases: starts },
    Group { name: "checks",          size: 1,      setup: Setup::Checks,  cases: checks },
    Group { name: "distant leader",  size: 4,      setup: Setup::Distant { uses_leader: true },  cases: distance },
    Group { name: "distant follower", size: 4,     setup: Setup::Distant { uses_leader: false }, cases: distance },
];

const HOUR: i64 = 3600;
const PASSWORD: &str = "secret";

#[rustfmt::skip]
fn keys(n: usize) -> Vec<Case> {
    let (filled, somewhere) = ((n / BATCH) as i64 + 1, move |i: usize| i * 7919 % (n - 2000));
    let list = |name, count, options: GetOptions| read(name, count, 1, async move |r, _| r.get(PREFIX, options.clone()).await);
    let range = |name, count, width| read(name, count, 4, async move |r, i| r.get(&key(somewhere(i)), GetOptions::new().with_range(key(somewhere(i) + width))).await);
    let compare = |name, compare: Compare| step(name, 2, 1, async move |r, _| r.client(0).txn(Txn::new().when([compare.clone().with_prefix()]).and_then([TxnOp::put("x", "", None)])).await);
    let rewritten = (0..n / 10).filter(|i| i * 7919 % n < n / 10).count();
    let http = |path| read(path, 50, 1, async move |r, _| r.http(path).await);
    let gets = move |i: usize| Txn::new().and_then(Vec::from_iter((0..100).map(|j| TxnOp::get(key(somewhere(i * 100 + j)), None))));
    vec![
        step("fill", n / BATCH, 4, async move |r, i| r.fill(i, n, 0).await),
        step("", n / BATCH / 10, 4, async move |r, i| r.fill(i, n, 0).await),
        list("count", 5, all().with_count_only()),
        list("count at an old revision", 5, all().with_count_only().with_revision(filled / 2)),
        list("first page", 5, all().with_limit(500)),
        list("first page at an old revision", 5, all().with_limit(500).with_revision(filled / 2)),
        list("keys only", 1, all().with_keys_only()),
        list("keys only at an old revision", 1, all().with_keys_only().with_revision(filled)),
        list("list", 1, all()),
        list("list at an old revision", 1, all().with_revision(filled)),
        list("newest 10", 1, all().with_limit(10).with_sort(SortTarget::Mod, SortOrder::Descend)),
        list("first 10 by value", 1, all().with_limit(10).with_sort(SortTarget::Value, SortOrder::Ascend)),
        list("changed since a revision", 1, all().with_min_mod_revision(filled + 1)),
        read("RangeStream", 1, 1, async |r, _| r.get_stream(all()).await),
        range("single keys", 1000, 1),
        range("lists of 10 scattered keys", 1000, 10),
        range("lists of 100 scattered keys", 300, 100),
        range("lists of 2,000 scattered keys", 20, 2000),
        read("transactions of 100 gets", 100, 4, async move |r, i| r.client(i).txn(gets(i)).await),
        compare("compare the values of a range", Compare::value(PREFIX, CompareOp::NotEqual, "x")),
        compare("compare the leases of a range", Compare::lease(PREFIX, CompareOp::Equal, 0)),
        read("HashKV", 2, 1, async |r, _| r.client(0).hash_kv(0).await),
        read("Hash", 2, 1, async |r, _| r.client(0).hash().await),
        read("Snapshot", 1, 1, async |r, _| verify_snapshot(&mut r.client(0)).await),
        read("Status", 300, 1, async |r, _| r.client(0).status().await),
        http("/metrics"),
        http("/health"),
        http("/readyz"),
        read("watch from revision 1", 1, 1, async move |r, _| r.replay(0, PREFIX, past().with_prefix(), n + n / 10).await),
        read("watch one key from revision 1", 1, 1, async |r, _| r.replay(0, &key(0), past(), 2).await),
        read("watch a tenth from revision 1", 5, 1, async move |r, _| r.replay(0, &key(0), past().with_range(key(n / 10)), n / 10 + rewritten).await),
        step("restart", 1, 1, async |r, _| r.restart().await),
        step("compact a tenth", 1, 1, async |r, _| r.compact().await),
        step("delete half", 1, 1, async move |r, _| r.client(0).delete(key(0), Some(DeleteOptions::new().with_range(key(n / 2)))).await),
        step("compact half", 1, 1, async |r, _| r.compact().await),
        step("50 puts a second afterwards", 100, 1, async |r, i| r.put(i, 5000).await.and(pause(18).await)),
        read("a second at rest afterwards", 1, 1, async |_, _| pause(1000).await),
        step("defragment", 1, 1, async |r, _| r.client(0).defragment().await),
    ]
}

/// Values of 15 kB, each on its own pages.
#[rustfmt::skip]
fn pods(n: usize) -> Vec<Case> {
    vec![
        step("puts", n, 32, async move |r, i| r.put(i * 7919 % n, 15_000).await),
        read("RangeStream", 1, 1, async |r, _| r.get_stream(all()).await),
        read("HashKV", 4, 1, async |r, _| r.client(0).hash_kv(0).await),
        read("watch from revision 1", 1, 1, async move |r, _| r.replay(0, PREFIX, past().with_prefix(), n).await),
        step("restart", 1, 1, async |r, _| r.restart().await),
    ]
}

/// A hundred keys with `n` changes.
#[rustfmt::skip]
fn history(n: usize) -> Vec<Case> {
    vec![
        step("write", n / BATCH, 8, async |r, _| r.fill(0, BATCH, 0).await),
        read("gets at old revisions", 1000, 4, async move |r, i| r.get(&key(i % BATCH), GetOptions::new().with_revision((2 + i % (n / BATCH)) as i64)).await),
        read("watch with previous values", 1, 1, async move |r, _| r.replay(0, PREFIX, past().with_prefix().with_prev_key(), n).await),
        step("puts, each with a list", 300, 4, async |r, _| r.put(1, 10).await.and(r.get(PREFIX, all()).await)),
        step("compact", 1, 1, async |r, _| r.compact().await),
    ]
}

#[rustfmt::skip]
fn etcdctl(n: usize) -> Vec<Case> {
    let ctl = |count, line| read(line, count, 1, async move |r, _| r.tool(&format!("etcdctl {line}")).await);
    let watch = |line, mark| read(line, 1, 1, async move |r, _| r.tool_until(&format!("etcdctl {line}"), mark, n).await);
    let lists = [
        "get --prefix key/", "get --prefix key/ -w json", "get --prefix key/ -w protobuf", "get --prefix key/ -w fields",
        "get --prefix key/ --hex", "get --prefix key/ --keys-only", "get --prefix key/ --print-value-only", "get --prefix key/ --stream",
        "lease list", "lease timetolive --keys 1",
    ];
    let small = ["version", "get x", "put x y", "member list -w table", "endpoint status -w table", "endpoint health", "alarm list", "lease grant 900"];
    let mut cases = vec![
        step("", n / 20, 64, async |r, i| grant(r, i, HOUR).await),
        step("", n / BATCH, 4, async move |r, i| r.fill(i, n, 1).await),
        watch("watch --prefix key/ --rev 1", "PUT"),
        watch("watch --prefix key/ --rev 1 -w json", r#""kv":"#),
    ];
    cases.extend(lists.map(|line| ctl(1, line)).into_iter().chain(small.map(|line| ctl(5, line))));
    cases.push(ctl(1, "del --prefix key/ --prev-kv"));
    cases
}

#[rustfmt::skip]
fn etcdutl(n: usize) -> Vec<Case> {
    let tool = |name, line| step(name, 1, 1, async move |r, _| r.tool(line).await);
    vec![
        step("", n / BATCH, 4, async move |r, i| r.fill(i, n, 0).await),
        tool("etcdctl snapshot save", "etcdctl snapshot save saved.db"),
        tool("snapshot status", "etcdutl snapshot status saved.db"),
        tool("snapshot restore", "etcdutl snapshot restore saved.db --data-dir restored"),
        tool("snapshot restore --bump-revision", "etcdutl snapshot restore saved.db --data-dir bumped --bump-revision 1000 --mark-compacted"),
        tool("hashkv", "etcdutl hashkv restored/member/snap/db"),
        tool("defrag", "etcdutl defrag --data-dir restored"),
    ]
}

#[rustfmt::skip]
fn gateway(n: usize) -> Vec<Case> {
    let post = |name, count, path, body: String| step(name, count, 4, async move |r, _| r.json.call(path, body.clone()).await);
    let put = |i, bytes: usize| format!(r#"{{"key":"{}","value":"{}"}}"#, STANDARD.encode(key(i)), "dnZ2".repeat(bytes / 3));
    let get = format!(r#"{{"key":"{}"}}"#, STANDARD.encode(key(0)));
    let range = format!(r#""key":"{}","range_end":"{}""#, STANDARD.encode(key(0)), STANDARD.encode(key(n)));
    let puts = Vec::from_iter((0..100).map(|i| format!(r#"{{"request_put":{}}}"#, put(i, 100)))).join(",");
    vec![
        step("", 1, 1, async |r, i| grant(r, i, HOUR).await),
        step("", n / BATCH, 4, async move |r, i| r.fill(i, n, 0).await),
        post("list", 1, "kv/range", format!("{{{range}}}")),
        post("keys only", 1, "kv/range", format!(r#"{{{range},"keys_only":true}}"#)),
        post("gets", n / 25, "kv/range", get.clone()),
        post("puts", n / 25, "kv/put", put(0, 300)),
        post("puts of 1 MB", n / 2500, "kv/put", put(0, 1_000_000)),
        post("gets of 1 MB", n / 2500, "kv/range", get),
        post("transactions of 100 puts", n / 500, "kv/txn", format!(r#"{{"success":[{puts}]}}"#)),
        post("renewals", n / 50, "lease/keepalive", r#"{"ID":1}"#.into()),
        post("status", n / 50, "maintenance/status", "{}".into()),
        post("delete with previous values", 1, "kv/deleterange", format!(r#"{{{range},"prev_kv":true}}"#)),
    ]
}

#[rustfmt::skip]
fn watches(n: usize) -> Vec<Case> {
    let prefix = || WatchOptions::new().with_prefix();
    // After the 20 puts to the shared key.
    let resumed = || WatchOptions::new().with_prefix().with_start_revision(22);
    let put_to_all = async move |r: &Run, i| if i < 20 { r.put(n, 10).await } else { r.on_stream(i - 20, async |s| s.receive(20).await).await };
    vec![
        step("open streams", n, 20, async move |r, i| r.watch(i, &key(n), WatchOptions::new()).await),
        read("a second with idle streams", 1, 1, async |_, _| pause(1000).await),
        step("20 puts to all streams", 20 + n, 1, put_to_all),
        read("a progress request on each stream", n, 20, async |r, i| r.on_stream(i, async |s| s.request_progress().await).await),
        step("close streams", 1, 1, async |r, _| anyhow::Ok(r.streams.take())),
        step("", 1, 1, async move |r, _| r.watch(0, &key(0), prefix()).await),
        step("add range watchers to one stream", n - 1, 1, async move |r, i| r.on_stream(0, async |s| s.add(&key(i + 1), prefix()).await).await),
        step("a put for each range watcher", n, 32, async |r, i| r.put(i, 10).await),
        step("", 1, 1, async move |r, _| r.on_stream(0, async |s| s.receive(n).await).await),
        read("progress requests on that stream", 200, 1, async |r, _| r.on_stream(0, async |s| s.request_progress().await).await),
        step("cancel its watchers", n, 1, async |r, i| r.on_stream(0, async |s| s.cancel(i).await).await),
        read("resume range watchers on their own streams", n, 500, async move |r, i| r.replay(i, &key(i), resumed(), 1).await),
        read("resume streams of one prefix", n / 5, 500, async move |r, i| r.replay(i, PREFIX, resumed().with_start_revision((21 + n - i % 100) as i64), i % 100 + 1).await),
    ]
}

/// Watchers beside revisions that delete 6,000 keys.
#[rustfmt::skip]
fn large_revisions(n: usize) -> Vec<Case> {
    const KEYS: usize = 6000;
    let fill = || step("", KEYS / BATCH, 4, async |r, i| r.fill(i, KEYS, 0).await);
    let delete = |name| step(name, 1, 1, async |r, _| r.client(0).delete(PREFIX, Some(DeleteOptions::new().with_prefix())).await);
    let receive = |streams, events| step("", streams, 4, async move |r, i| r.on_stream(i, async |s| s.receive(events).await).await);
    vec![
        fill(), delete(""), fill(), delete(""), fill(), delete(""), fill(),
        read("resume key watchers behind three", n, 500, async move |r, i| r.replay(i, &key(i * KEYS / n), past(), 7).await),
        step("", n, 20, async move |r, i| r.watch(i, &key(i * KEYS / n), WatchOptions::new()).await),
        delete("one for key watchers"),
        receive(n, 1),
        step("", 1, 1, async |r, _| anyhow::Ok(r.streams.take())),
        fill(),
        step("", n / 100, 4, async |r, i| r.watch(i, PREFIX, WatchOptions::new().with_prefix().with_prev_key()).await),
        step("one for prefix watchers", 1 + n / 100, 1, async |r, i| match i {
            0 => Ok(r.client(0).delete(PREFIX, Some(DeleteOptions::new().with_prefix())).await.map(drop)?),
            _ => r.on_stream(i - 1, async |s| s.receive(KEYS).await).await,
        }),
    ]
}

#[rustfmt::skip]
fn connections(n: usize) -> Vec<Case> {
    let open = async |r: &Run, i| {
        let stream = Stream::open(&r.connect().await?, &key(i), WatchOptions::new()).await?;
        anyhow::Ok(r.streams.borrow_mut().insert(i, stream))
    };
    vec![
        read("short ones with a get", n, 4, async |r, _| anyhow::Ok(r.connect().await?.get("x", None).await?)),
        step("open with a watch", n, 8, open),
        read("a second with idle ones", 1, 1, async |_, _| pause(1000).await),
        read("/metrics beside them", 20, 1, async |r, _| r.http("/metrics").await),
        read("gets beside them", 2000, 16, async |r, _| r.get("x", GetOptions::new()).await),
        step("an event for each", n, 50, async |r, i| r.put(i, 10).await.and(r.on_stream(i, async |s| s.receive(1).await).await)),
        step("", 1, 1, async |r, _| anyhow::Ok(r.streams.take())),
        step("a burst of puts of 20 kB on one", n, n, async |r, i| r.put(i * CONNECTIONS, 20_000).await),
    ]
}

#[rustfmt::skip]
fn tls(n: usize) -> Vec<Case> {
    vec![
        read("mutual handshakes", n, 2, async |r, _| anyhow::Ok(r.connect().await?.get("x", None).await?)),
        step("puts of 1 MB", n / 10, 2, async |r, _| r.put(0, 1_000_000).await),
        read("gets of 1 MB", n / 2, 2, async |r, _| r.get(&key(0), GetOptions::new()).await),
    ]
}

#[rustfmt::skip]
fn tokens(n: usize) -> Vec<Case> {
    vec![
        step("", 1, 1, enable_auth),
        read("logins", n / 10, 1, async |r, i| login(r, i, "root").await),
        read("gets", n, 8, async |r, _| r.get("x", GetOptions::new()).await),
        step("puts", n, 32, async |r, i| r.put(i, 10).await),
    ]
}

/// Each user has a role with the same name.
#[rustfmt::skip]
fn users(n: usize) -> Vec<Case> {
    vec![
        step("", 1, 1, enable_auth),
        step("add users with a role", n, 1, async |r, i| add_user(r, &key(i)).await),
        step("grant permissions to one role", 2 * n, 1, async |r, i| r.client(0).role_grant_permission(key(0), Permission::read_write(key(2 * i)).with_prefix()).await),
        step("", 1, 1, async |r, _| login(r, 0, &key(0)).await),
        read("gets with that role", 1000, 8, async move |r, i| r.get(&key(i % n * 4), GetOptions::new()).await),
        step("", 1, 1, async |r, _| login(r, 0, "root").await),
        read("list users", 50, 1, async |r, _| r.client(0).user_list().await),
        step("", 15 * n, 20, async |r, i| r.watch(i, &key(i), WatchOptions::new()).await),
        step("add roles beside 15 streams for each user", 30, 1, async |r, i| (r.client(0).role_add(i.to_string()).await, pause(30).await).0),
        step("delete roles beside them", 20, 1, async |r, i| r.client(0).role_delete(key(i)).await),
        step("delete users beside them", 20, 1, async |r, i| r.client(0).user_delete(key(i)).await),
    ]
}

#[rustfmt::skip]
fn leases(n: usize) -> Vec<Case> {
    vec![
        step("grant", n, 128, async |r, i| grant(r, i, HOUR).await),
        step("attach a key to each", n / BATCH, 4, async move |r, i| r.fill(i, n, n).await),
        read("renew on new streams", 1000, 8, async |r, i| r.client(i).lease_keep_alive(lease(i)).await),
        read("renew on one stream", 1, 1, async move |r, _| renew(r, n / 4).await),
        read("TimeToLive", 1000, 8, async |r, i| r.client(i).lease_time_to_live(lease(i), Some(LeaseTimeToLiveOptions::new().with_keys())).await),
        read("list", 5, 1, async |r, _| r.client(0).leases().await),
        read("a second with idle ones", 1, 1, async |_, _| pause(1000).await),
        step("restart", 1, 1, async |r, _| r.restart().await),
        step("revoke", n / 4, 64, async |r, i| r.client(i).lease_revoke(lease(i)).await),
    ]
}

#[rustfmt::skip]
fn expiry(n: usize) -> Vec<Case> {
    vec![
        step("", 1, 1, async |r, _| r.watch(0, PREFIX, WatchOptions::new().with_prefix().with_filters([WatchFilterType::NoPut])).await),
        step("", n, 128, async |r, i| grant(r, i, 6).await),
        step("", n / BATCH, 4, async move |r, i| r.fill(i, n, n).await),
        step("leases with a key", 1, 1, async move |r, _| r.on_stream(0, async |s| s.receive(n).await).await),
    ]
}

#[rustfmt::skip]
fn locks(n: usize) -> Vec<Case> {
    let lock = async move |r: &Run, i| {
        let held = r.client(i).lock("lock", Some(LockOptions::new().with_lease(lease(i % n)))).await?;
        r.client(i).unlock(held.key()).await
    };
    let lead = async move |r: &Run, i| {
        let leader = r.client(i).campaign("election", "a", lease(i % n)).await?.take_leader();
        r.client(i).resign(leader.map(|leader| ResignOptions::new().with_leader(leader))).await
    };
    vec![
        step("", n, 16, async |r, i| grant(r, i, HOUR).await),
        step("turns of a contended lock", 400, n, lock),
        step("turns of a contended election", 400, n, lead),
    ]
}

#[rustfmt::skip]
fn follower(n: usize) -> Vec<Case> {
    vec![
        read("a second of an idle cluster", 1, 1, async |_, _| pause(1000).await),
        read("single gets", n / 2, 1, async |r, _| r.get("x", GetOptions::new()).await),
        read("concurrent gets", n, 32, async |r, _| r.get("x", GetOptions::new()).await),
        step("puts of 10 kB", n / 2, 20, async |r, i| r.put(i, 10_000).await),
        step("grants", n, 64, async |r, i| grant(r, i, HOUR).await),
        read("renewals", 1, 1, async move |r, _| renew(r, n / 2).await),
        read("TimeToLive", n / 2, 4, async |r, i| r.client(i).lease_time_to_live(lease(i), None).await),
        read("member lists", n / 2, 1, async |r, _| r.client(0).member_list().await),
    ]
}

#[rustfmt::skip]
fn starts(n: usize) -> Vec<Case> {
    let stop = || step("", 1, 1, async |r, _| r.stop().await);
    vec![
        step("a new cluster", 1, 1, async |r, _| r.restart_all(false).await),
        stop(),
        step("", n / BATCH, 4, async move |r, i| r.fill(i, n, 0).await),
        step("a member that has missed small keys", 1, 1, async |r, _| r.restart().await),
        stop(),
        step("", n / 10, 64, async |r, i| r.put(i, 10_000).await),
        step("a member that has missed puts of 10 kB", 1, 1, async |r, _| r.restart().await),
        step("all members after a crash", 1, 1, async |r, _| r.restart_all(true).await),
    ]
}

#[rustfmt::skip]
fn checks(n: usize) -> Vec<Case> {
    let load = if n == 1 { "s" } else { "m" };
    let check = |name| read(name, 1, 1, async move |r, _| r.tool(&format!("etcdctl check {name} --load {load}")).await);
    vec![check("datascale"), check("perf")]
}

#[rustfmt::skip]
fn distance(_: usize) -> Vec<Case> {
    const CALLS: usize = 15;
    vec![
        step("", 1, 1, enable_auth),
        read("gets", CALLS, 1, async |r, _| r.get("x", GetOptions::new()).await),
        step("puts", CALLS, 1, async |r, i| r.put(i, 10).await),
        step("grants", CALLS, 1, async |r, i| grant(r, i, HOUR).await),
        read("TimeToLive", CALLS, 1, async |r, i| r.client(i).lease_time_to_live(lease(i), None).await),
        read("renewals", 1, 1, async |r, _| renew(r, CALLS).await),
        read("lease lists", CALLS, 1, async |r, i| r.client(i).leases().await),
        step("revocations", CALLS, 1, async |r, i| r.client(i).lease_revoke(lease(i)).await),
        read("alarm lists", CALLS, 1, async |r, i| r.client(i).alarm(AlarmAction::Get, AlarmType::None, None).await),
        read("user lists", CALLS, 1, async |r, i| r.client(i).user_list().await),
        read("member lists", CALLS, 1, async |r, i| r.client(i).member_list().await),
        read("logins", CALLS, 1, async |r, i| login(r, i, "root").await),
    ]
}

fn all() -> GetOptions {
    GetOptions::new().with_prefix()
}

fn past() -> WatchOptions {
    WatchOptions::new().with_start_revision(1)
}

fn lease(i: usize) -> i64 {
    i as i64 + 1
}

async fn pause(milliseconds: u64) -> anyhow::Result<()> {
    tokio::time::sleep(Duration::from_millis(milliseconds)).await;
    Ok(())
}

async fn grant(r: &Run, i: usize, seconds: i64) -> anyhow::Result<()> {
    let options = LeaseGrantOptions::new().with_id(lease(i));
    Ok(r.client(i).lease_grant(seconds, Some(options)).await.map(drop)?)
}

async fn renew(r: &Run, times: usize) -> anyhow::Result<()> {
    let (mut keeper, mut renewals) = r.client(0).lease_keep_alive(lease(0)).await?;
    for _ in 0..times {
        keeper.keep_alive().await?;
        anyhow::ensure!(renewals.message().await?.is_some_and(|renewal| renewal.ttl() > 0));
    }
    Ok(())
}

async fn add_user(r: &Run, name: &str) -> anyhow::Result<()> {
    r.client(0).user_add(name, PASSWORD, None).await?;
    r.client(0).role_add(name).await?;
    Ok(r.client(0).user_grant_role(name, name).await.map(drop)?)
}

/// All later calls on the connection `i` are made as this user.
async fn login(r: &Run, i: usize, user: &str) -> anyhow::Result<()> {
    Ok(r.client(i).update_user(Some((user.into(), PASSWORD.into()))).await?)
}

async fn enable_auth(r: &Run, _: usize) -> anyhow::Result<()> {
    add_user(r, "root").await?;
    r.client(0).auth_enable().await?;
    repeat(CONNECTIONS, 1, |i| login(r, i, "root")).await
}
