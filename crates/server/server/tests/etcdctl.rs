//! Compares stdout, stderr and exit codes of etcdctl and etcdutl with upstream's.
//!
//! Both programs run the same commands in the same order, each with a new one-member cluster of real etcd, so that
//! commands can write. Random and time-dependent parts of the output (IDs, times, ports, durations) are replaced before
//! the comparison. Requires real etcd.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::fixture::process::{quorate, start_alone};
use test_support::{Identity, Process, ReservedPort, tool, wait_for};

/// One command per line. `<<` is followed by stdin, in which `\n` is a newline. `$LEASE` is the last granted lease,
/// `$MEMBER` the member, `$DIR` the program's directory and `$DEAD` an address that refuses connections.
const ETCDCTL_COMMANDS: &str = r#"
version
options

--help
help
help get
help lease grant
help frob
get --help
put -h
del --help
txn --help
compaction --help
alarm --help
alarm list --help
defrag --help
endpoint --help
endpoint status --help
endpoint health --help
endpoint hashkv --help
move-leader --help
watch --help
lease --help
lease grant --help
lease keep-alive --help
lease timetolive --help
member --help
member add --help
member list --help
member update --help
member promote --help
snapshot --help
snapshot save --help
make-mirror --help
lock --help
elect --help
auth --help
user --help
user add --help
user passwd --help
user get --help
role --help
role grant-permission --help
role revoke-permission --help
check --help
check perf --help
check datascale --help
completion --help
downgrade --help
downgrade enable --help
frob
gett
endpoint frob
lease frob
completion tcsh
completion
get
get a b --prefix
get a --prefix --from-key
get a --keys-only --count-only
get a --consistency x
get a --order up
get a --sort-by size
get a --limit
get a --limit x
get a --limit=9223372036854775808
get a --prefix=maybe
get a --min-mod-rev 5 --max-mod-rev 3
get a -w yaml
get -x
get --=
get a --command-timeout 3
get a --command-timeout soon
put
put a << 
put a --lease zz b
put a b --lease 77
put a --ignore-value
put a b --ignore-value
put a b --ignore-lease
put key1 value1
put key1 value1b --prev-kv
put key2 -- -value2
put key3 << value3\nwith two lines\n
put key1 --ignore-value --prev-kv
put binary <<  \x\n
put key4 value4 -w json
put key4 value4 --prev-kv -w json
put key4 value4 --prev-kv -w fields
put key4 value4 -w table
put key5 <&> -w json
put key5 <&> -w protobuf
get key1
get key1 -w json
get key1 -w fields
get key1 -w table
get key1 -w protobuf
get key1 --hex
get key1 --hex -w fields
get key1 --hex -w json
get key --prefix
get key --prefix --keys-only
get key --prefix --limit 2
get key --prefix --limit 2 -w json
get key --prefix --limit 2 -w fields
get key --prefix --order DESCEND
get key --prefix --sort-by modify --order descend
get key --prefix --sort-by value --order ASCEND
get key1 key3
get key2 --from-key
get "" --prefix
get "" --from-key --keys-only
get key --prefix --count-only
get key --prefix --count-only -w fields
get key --prefix --print-value-only
get key --prefix --print-value-only -w json
get key --prefix --stream
get key --prefix --stream -w json
get key1 --rev 2
get key1 --rev 1000
get key --prefix --min-create-rev 4 --keys-only
get key --prefix --max-mod-rev 4 --keys-only
get nothing
get nothing -w json
get nothing -w fields
del
del a b c
del a b --prefix
del key5 --prev-kv
del nothing
del nothing -w json
del key4 --prev-kv -w fields
del key2 key3 --range --prev-kv -w json
txn x
txn << mod("key1") > "0"\n\nput key1 "overwrote"\nget key1\n\nput key1 "created"\n\n
txn << value("key1") = "x"\n\nput key1 a\n\nget key --prefix\ndel nothing --prev-kv\n\n
txn -w json << create("key1") < "1"\n\n\nput key9 "a \\"b\\" c"\nget key9\ndel key9 --prev-kv\n\n
txn -w fields << ver("key1") != "1"\n\nget key1\nput key1 'single quoted'\n\n\n
txn -w protobuf << \n\n\n
txn -i << \nget key1\n\n\n
txn << mod\n\n
txn << foo("key1") > "0"\n\n
txn << mod("key1") > 0\n\n
txn << mod("key1") > "x"\n\n
txn << \nfrob key1\n\n\n
txn << \nget\n\n\n
txn << \nput key1 a\nput key1 b\n\n\n
txn << mod("key1") > "0"
compaction
compaction x
compaction 3
compaction 3
compact 1000
compaction 5 --physical
get key1 --rev 2
watch
watch key --rev 2
watch key --
watch key a --prefix
watch key -i << frob\n
watch -i << watch\n
watch -i << watch --frob x\n
lease grant
lease grant x
lease grant 1000
lease grant 9000000001
lease list
lease list -w json
lease list -w fields
lease timetolive
lease timetolive x
lease timetolive $LEASE
lease timetolive $LEASE --keys
put leased yes --lease $LEASE
get leased -w fields --hex
lease timetolive $LEASE --keys
lease timetolive $LEASE --keys -w json
lease timetolive $LEASE --keys -w fields
lease timetolive $LEASE -w table
lease timetolive 1
lease timetolive 1 -w json
lease keep-alive
lease keep-alive --once x
lease keep-alive --once $LEASE
lease keep-alive --once $LEASE -w json
lease keep-alive --once 1
lease keep-alive 1
lease revoke
lease revoke x
lease revoke $LEASE
lease revoke $LEASE
get leased
lease revoke 1 -w json
member list
member list -w json
member list -w json --hex
member list -w fields
member list -w fields --hex
member list -w table
member list -w protobuf
member list --consistency s
member list --consistency x
member add
member add a b http://x:1
member add a
member add a --peer-urls ftp://x:1
member add new --peer-urls http://$DEAD --learner -w table
member add new --peer-urls http://$DEAD --learner
member add new --peer-urls http://$DEAD
member promote
member promote zz
member promote 1
member remove
member remove x
member remove 1
member update 1
member update 1 --peer-urls http://$DEAD
endpoint status
endpoint status -w table
endpoint status -w json
endpoint status -w fields
endpoint status -w protobuf
endpoint status --cluster
endpoint health
endpoint health -w json
endpoint health -w fields
endpoint health -w table
endpoint hashkv
endpoint hashkv -w json
endpoint hashkv -w table
endpoint hashkv -w fields
endpoint hashkv --rev 1000
endpoint hashkv --rev 2
alarm list
alarm list x
alarm list -w json
alarm list -w fields
alarm disarm
alarm disarm -w json
defrag
defrag --cluster
move-leader
move-leader x
move-leader $MEMBER
downgrade validate
downgrade validate a b
downgrade validate x
downgrade validate 3.6
downgrade validate 3.6.0 -w json
downgrade validate 3.0.0
downgrade enable
downgrade cancel
snapshot save
snapshot save $DIR/missing/file.db
snapshot save $DIR/file.db
--endpoints $DEAD,$DEAD snapshot save x
lock
lock mutex true
lock mutex false
lock mutex sh -c "exit 7"
lock mutex sh -c "echo $ETCD_LOCK_KEY | cut -c1-6"
lock mutex frobnicate
elect
elect a
elect a b -l
elect a b c
user
user add
user add root:secret
user add root:secret
user add alice --no-password
user add bob --new-user-password pw
user add carol --interactive=false << pw2\n
user add :x
user list
user list x
user list -w json
user list -w fields
user get root
user get nobody
user get
user passwd bob --interactive=false << pw3\n
user passwd nobody --interactive=false << pw3\n
role add
role add reader
role add reader
role add root
role list
role list -w json
role list -w fields
role get reader
role get nobody
role grant-permission reader
role grant-permission reader frob key
role grant-permission reader read key1
role grant-permission reader readwrite key --prefix
role grant-permission reader write a b -w json
role grant-permission reader write z --from-key
role grant-permission reader write "" --prefix
role grant-permission reader write a b --prefix
role grant-permission nobody write a
role get reader
role get reader -w json
role get reader -w fields
role get root
role revoke-permission reader
role revoke-permission reader key1
role revoke-permission reader key1
role revoke-permission reader z --from-key
role revoke-permission reader key --prefix
user grant-role alice
user grant-role alice reader
user grant-role bob reader
user grant-role alice nobody
user get alice
user get alice --detail
user get alice -w json
user get alice -w fields
user revoke-role alice reader
user revoke-role alice reader
auth status
auth status -w json
auth status -w fields
auth enable x
auth enable
auth status
get key1
put key1 a
--user root:secret auth status
--user root:wrong get key1
--user root --password secret get key1
--user bob:pw3 get key1
--user bob:pw3 put secret x
--user bob:pw3 get "" --from-key
--user bob:pw3 endpoint health
--user nobody:x get key1
--user root:secret role delete reader
--user root:secret user delete alice
--user root:secret user delete alice
--user root:secret auth disable
auth disable
--cert "" get a
--cert x.pem get a
--cert x.pem --key y.pem get a
--cacert missing.pem get a
--endpoints $DEAD --command-timeout 300ms get a
--endpoints $DEAD --command-timeout 300ms put a b
--endpoints $DEAD --command-timeout 300ms endpoint health
--endpoints $DEAD --command-timeout 300ms endpoint status
--endpoints $DEAD --command-timeout 300ms endpoint hashkv
--endpoints $DEAD --command-timeout 300ms defrag
--endpoints $DEAD --command-timeout 300ms member list
--endpoints https://$DEAD --insecure-skip-tls-verify --command-timeout 300ms get a
"#;

/// Commands of etcdutl, which use the snapshot that was saved by etcdctl.
const ETCDUTL_COMMANDS: &str = r#"

help
help snapshot
frob
version
version --help
defrag
defrag --help
defrag --data-dir $DIR/missing
hashkv
hashkv --help
hashkv $DIR/missing
snapshot
snapshot --help
snapshot status
snapshot status --help
snapshot status $DIR/missing
snapshot status $DIR/file.db
snapshot status $DIR/file.db -w json
snapshot status $DIR/file.db -w table
snapshot status $DIR/file.db -w fields
snapshot status $DIR/file.db -w protobuf
snapshot status $DIR/file.db -w yaml
snapshot restore
snapshot restore --help
snapshot restore $DIR/file.db --bump-revision 5
snapshot restore $DIR/file.db --mark-compacted
snapshot restore --timeout x
migrate
migrate --help
migrate --data-dir $DIR/missing
migrate --data-dir $DIR/missing --target-version 3
migrate --data-dir $DIR/missing --target-version 3.4
migrate --data-dir $DIR/missing --target-version 3.x
migrate --data-dir $DIR/missing --target-version 3.6
completion --help
completion
"#;

/// Prefixes of commands whose output differs on purpose. Their exit codes are equal.
const DIFFERENT: &[&str] = &[
    // Upstream's error contains the default value of another command.
    "member list --consistency x",
    // The TLS libraries have different errors.
    "--endpoints https://",
];

/// An etcdctl or etcdutl, and the member that it uses.
struct Program {
    path: PathBuf,
    identity: Identity,
    _process: Process,
    dir: tempfile::TempDir,
    dead: String,
    lease: String,
    member: String,
}

#[derive(Debug, PartialEq, Eq)]
struct Output {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Program {
    fn start(path: PathBuf, etcd: &Path, dead: String) -> Program {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity::new("m0");
        let process = start_alone(etcd, &identity, &dir.path().join("data"), &[]);
        let mut program = Program {
            path,
            identity,
            _process: process,
            dir,
            dead,
            lease: String::new(),
            member: String::new(),
        };
        program.member = wait_for("etcd starts", || {
            let list = program.run("member list", "");
            (list.code == Some(0)).then(|| list.stdout.split(',').next().unwrap().to_owned())
        });
        program
    }

    /// Runs a command and returns its original output.
    fn run(&mut self, line: &str, stdin: &str) -> Output {
        let line = line
            .replace("$LEASE", &self.lease)
            .replace("$MEMBER", &self.member)
            .replace("$DIR", self.dir.path().to_str().unwrap())
            .replace("$DEAD", &self.dead);
        let words = split_words(&line);
        let mut command = Command::new(&self.path);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD")) {
            command.env_remove(name);
        }
        if !words.iter().any(|word| word == "--endpoints") && self.path.ends_with("etcdctl") {
            command.env("ETCDCTL_ENDPOINTS", self.identity.client.address());
        }
        let mut child = command
            .args(&words)
            .current_dir(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // Fails if the program has exited without reading its input.
        let mut input = child.stdin.take().unwrap();
        input.write_all(stdin.replace("\\n", "\n").as_bytes()).ok();
        drop(input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let stdout = if line.ends_with("protobuf") && output.status.success() {
            text(without_header(&output.stdout))
        } else {
            text(output.stdout)
        };
        if let Some(rest) = stdout.strip_prefix("lease ")
            && line == "lease grant 1000"
        {
            self.lease = rest.split(' ').next().unwrap().to_owned();
        }
        Output {
            code: output.status.code(),
            stdout,
            stderr: text(output.stderr),
        }
    }

    /// Runs a command and returns its output without what differs between runs.
    fn run_normalized(&mut self, line: &str, stdin: &str) -> Output {
        let output = self.run(line, stdin);
        let normalize = |text: &str| {
            let text = text
                .replace(self.dir.path().to_str().unwrap(), "DIR")
                // With the colon: a duration may contain the same digits.
                .replace(&format!(":{}", self.identity.client.number()), ":CLIENT")
                .replace(&format!(":{}", self.identity.peer.number()), ":PEER");
            normalize(&text)
        };
        Output {
            code: output.code,
            stdout: normalize(&output.stdout),
            stderr: normalize(&output.stderr),
        }
    }
}

/// Removes the header, which is the first field, and members. Both contain IDs.
fn without_header(message: &[u8]) -> Vec<u8> {
    let mut rest = message;
    while let [0x0a | 0x12, length, after @ ..] = rest
        && (after.len() >= usize::from(*length)
            && (rest.len() == message.len() || after.windows(4).any(|at| at == b"http")))
    {
        rest = &after[usize::from(*length)..];
    }
    rest.to_vec()
}

/// Splits a command line at spaces outside of quotes.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// Replaces what differs between runs.
fn normalize(text: &str) -> String {
    let lines = text.lines().map(|line| {
        if let Ok(serde_json::Value::Object(mut log)) = serde_json::from_str(line)
            && log.contains_key("level")
        {
            for name in ["ts", "caller", "target", "peer", "took", "stacktrace"] {
                log.remove(name);
            }
            return serde_json::to_string(&log).unwrap();
        }
        let mut out = String::new();
        let mut token = String::new();
        for (at, c) in line.char_indices().chain([(line.len(), ' ')]) {
            if c.is_alphanumeric() || c == '.' || c == 'µ' {
                token.push(c);
                continue;
            }
            let stop = token.ends_with('.');
            let token_whole = std::mem::take(&mut token);
            let token = token_whole.trim_end_matches('.');
            let digits = token.chars().filter(char::is_ascii_digit).count();
            // Random IDs and hashes can have leading zeros, which are not printed.
            let hex = token.len() >= 12 && token.chars().all(|c| c.is_ascii_hexdigit());
            let time = token.starts_with(|c: char| c.is_ascii_digit())
                && ["ms", "µs", "s"].iter().any(|unit| {
                    token
                        .strip_suffix(unit)
                        .is_some_and(|number| number.contains('.') && number.parse::<f64>().is_ok())
                });
            let decimal = digits >= 6 && digits == token.len();
            // The remaining time of a lease of 1000 seconds.
            let left = token
                .trim_end_matches('s')
                .parse()
                .is_ok_and(|left: u32| (900..=1000).contains(&left));
            // The size of a database, and its free share, depend on the time of its commits.
            let size = token.parse().is_ok_and(|number: u32| {
                (number > 0 && number.is_multiple_of(4096)) || line[at..].starts_with(" kB") || c == '%'
            });
            if hex || time || decimal || left || size {
                out.push('N');
            } else {
                out.push_str(token);
            }
            out.push_str(if stop { "." } else { "" });
            out.push(c);
        }
        // The width of table columns depends on their content.
        let out = out.replace(['─', '┬', '┴', '┼', '┌', '┐', '└', '┘', '├', '┤'], "");
        out.split(' ')
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    });
    let text = lines.collect::<Vec<_>>().join("\n");
    // A member that is added twice within a second gets the same ID.
    text.replace("member ID already exist", "Peer URLs already exists")
}

#[test]
fn durations_ids_and_sizes_are_normalized() {
    assert_eq!(
        normalize("took = 4.163847ms, id 8e9e20480164694d, 28672 bytes, 29 kB, 43%, revision 43"),
        "took = N, id N, N bytes, N kB, N%, revision 43"
    );
}

/// Changes the storage version of a restored snapshot. Returns the messages, for which scripts wait, without time and
/// caller.
fn migrate(program: &mut Program) -> Vec<String> {
    program.run("snapshot restore $DIR/file.db --data-dir $DIR/restored", "");
    let mut messages = Vec::new();
    for version in ["3.7", "3.6", "3.6", "3.8", "3.8 --force", "3.7"] {
        let line = format!("migrate --data-dir $DIR/restored --target-version {version}");
        let output = program.run(&line, "").stderr;
        let message = |line: &str| line.splitn(4, '\t').last().unwrap_or_default().to_owned();
        let about_versions = output.lines().filter(|line| line.contains("version"));
        messages.extend(about_versions.map(message));
    }
    messages
}

/// Runs commands with both programs. Returns how many there were.
fn compare(ours: &mut Program, upstream: &mut Program, commands: &str, failures: &mut Vec<String>) -> usize {
    let mut count = 0;
    for command in commands.lines().skip(1) {
        let (line, stdin) = command.split_once("<<").unwrap_or((command, ""));
        let (line, stdin) = (line.trim(), stdin.strip_prefix(' ').unwrap_or(stdin));
        let our_output = ours.run_normalized(line, stdin);
        let upstream_output = upstream.run_normalized(line, stdin);
        count += 1;
        let is_different = DIFFERENT.iter().any(|prefix| line.starts_with(prefix));
        if our_output != upstream_output && !(is_different && our_output.code == upstream_output.code) {
            failures.push(format!(
                "--- {command}\nours: {our_output:#?}\nupstream: {upstream_output:#?}"
            ));
        }
    }
    count
}

#[test]
#[ignore = "needs etcd"]
fn output_matches_upstream() {
    let links = tempfile::tempdir().unwrap();
    for tool in ["etcdctl", "etcdutl"] {
        std::os::unix::fs::symlink(quorate(), links.path().join(tool)).unwrap();
    }
    let etcd = tool("etcd");
    let dead = ReservedPort::new();
    let mut ours = Program::start(links.path().join("etcdctl"), &etcd, dead.address());
    let mut upstream = Program::start(tool("etcdctl"), &etcd, dead.address());
    let mut failures = Vec::new();
    let mut count = compare(&mut ours, &mut upstream, ETCDCTL_COMMANDS, &mut failures);
    ours.path = links.path().join("etcdutl");
    upstream.path = tool("etcdutl");
    // The snapshots contain different member IDs, so both programs use the same one.
    let snapshot = |program: &Program| program.dir.path().join("file.db");
    std::fs::copy(snapshot(&upstream), snapshot(&ours)).unwrap();
    count += compare(&mut ours, &mut upstream, ETCDUTL_COMMANDS, &mut failures);
    assert_eq!(migrate(&mut ours), migrate(&mut upstream));
    println!("{count} command lines compared");
    assert!(
        failures.is_empty(),
        "{} of {count} differ:\n{}",
        failures.len(),
        failures.join("\n")
    );
}
