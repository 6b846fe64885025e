//! etcdutl's commands and flags, with etcd's help texts.

use crate::command_line::{Arguments, Command, Flag, Kind, Program};

pub(super) static PROGRAM: Program = Program {
    root: Command {
        persistent: &[
            Flag::new(
                "timeout",
                Kind::Duration,
                "10s",
                "time to wait to obtain a file lock on db file, 0 to block indefinitely",
            ),
            Flag::text(
                "write-out",
                "simple",
                "set the output format (fields, json, protobuf, simple, table)",
            )
            .short('w'),
        ],
        commands: &[
            Command {
                flags: &[Flag::text(
                    "data-dir",
                    "",
                    "Required. Defragments a data directory not in use by etcd.",
                )
                .required()],
                ..Command::new("defrag", "Defragments the storage of the etcd")
            },
            Command {
                commands: &[
                    Command {
                        flags: RESTORE_FLAGS,
                        ..Command::new(
                            "restore <filename> --data-dir {output dir} [options]",
                            "Restores an etcd member snapshot to an etcd directory",
                        )
                    },
                    Command {
                        long: "When --write-out is set to simple, this command prints out comma-separated status \
                               lists for each endpoint.
The items in the lists are hash, revision, total keys, total size.
",
                        ..Command::new("status <filename>", "Gets backend snapshot status of a given file")
                    },
                ],
                ..Command::new("snapshot <subcommand>", "Manages etcd node snapshots")
            },
            Command {
                flags: &[Flag::int("rev", "maximum revision to hash (default: latest revision)")],
                arguments: Arguments::Exactly(1),
                ..Command::new("hashkv <filename>", "Prints the KV history hash of a given file")
            },
            Command::new("version", "Prints the version of etcdutl"),
            Command {
                long: crate::completion::LONG_ETCDUTL,
                arguments: Arguments::OneOf(crate::completion::SHELLS),
                bare_usage: true,
                ..Command::new("completion [bash|zsh|fish|powershell]", "Generate completion script")
            },
            Command {
                flags: &[
                    Flag::text("data-dir", "", "Path to the etcd data dir").required(),
                    Flag::text(
                        "target-version",
                        "",
                        "Target etcd version to migrate contents of data dir. Minimal value 3.5. Format \"X.Y\" for \
                         example 3.6.",
                    )
                    .required(),
                    Flag::bool(
                        "force",
                        "Ignore migration failure and forcefully override storage version. Not recommended.",
                    ),
                    // etcd does not have this flag.
                    Flag::text("wal-dir", "", "Path to the WAL directory, if it is not in the data dir").hidden(),
                ],
                ..Command::new(
                    "migrate",
                    "Migrates schema of etcd data dir files to make them compatible with different etcd version",
                )
            },
            // etcd does not have this command.
            Command {
                flags: &[
                    Flag::text("data-dir", "", "Path to the damaged data dir, which is only read").required(),
                    Flag::text("wal-dir", "", "Path to the WAL directory, if it is not in the data dir"),
                    Flag::bool(
                        "allow-partial",
                        "Exit with 0 instead of 3 if the snapshot is not complete",
                    ),
                ],
                arguments: Arguments::Exactly(1),
                hidden: true,
                ..Command::new(
                    "salvage <output file> --data-dir {damaged dir} [options]",
                    "Writes a snapshot of what can be recovered from a damaged data directory",
                )
            },
            // etcd does not have this command.
            Command {
                flags: &[Flag::text("original", "", "the database in its data directory")],
                arguments: Arguments::Exactly(1),
                hidden: true,
                ..Command::new(
                    "replay <copy>",
                    "Adds the committed entries of a member's log to a copy of its database",
                )
            },
            // etcd does not have this command.
            Command {
                flags: &[Flag::bool(
                    "uncommitted",
                    "include the entries that are not known to be committed",
                )],
                arguments: Arguments::Exactly(1),
                hidden: true,
                ..Command::new(
                    "revision <database>",
                    "Prints the revision that the log of a stopped member leads to",
                )
            },
            // etcd does not have this command.
            Command {
                flags: &[Flag::bool("identity", "print the member and cluster ids instead")],
                arguments: Arguments::Exactly(1),
                hidden: true,
                ..Command::new(
                    "inspect <data-dir>",
                    "Prints the end of the log of a stopped member as JSON",
                )
            },
        ],
        ..Command::new("etcdutl", "An administrative command line tool for etcd3.")
    },
    groups: &[],
    help_footer: "",
    help_is_usage: true,
};

pub(crate) const RESTORE_FLAGS: &[Flag] = &[
    Flag::text("data-dir", "", "Path to the output data directory"),
    Flag::text(
        "wal-dir",
        "",
        "Path to the WAL directory (use --data-dir if none given)",
    ),
    Flag::text(
        "initial-cluster",
        "default=http://localhost:2380",
        "Initial cluster configuration for restore bootstrap",
    ),
    Flag::text(
        "initial-cluster-token",
        "etcd-cluster",
        "Initial cluster token for the etcd cluster during restore bootstrap",
    ),
    Flag::text(
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        "List of this member's peer URLs to advertise to the rest of the cluster",
    ),
    Flag::text("name", "default", "Human-readable name for this member"),
    Flag::bool(
        "skip-hash-check",
        "Ignore snapshot integrity hash value (required if copied from data directory)",
    ),
    // The size is accepted and ignored, because the database is not memory-mapped.
    Flag::new(
        "initial-memory-map-size",
        Kind::Uint,
        "10737418240",
        "Initial memory map size of the database in bytes. It uses the default value if not defined or defined to 0",
    ),
    Flag::new(
        "bump-revision",
        Kind::Uint,
        "0",
        "How much to increase the latest revision after restore",
    ),
    Flag::bool(
        "mark-compacted",
        "Mark the latest revision after restore as the point of scheduled compaction (required if --bump-revision > \
         0, disallowed otherwise)",
    ),
    // etcd does not have this flag. The operator passes it for a download that it has just checked.
    Flag::bool(
        "move-verified",
        "Move the snapshot into the data directory without checking it again",
    )
    .hidden(),
];
