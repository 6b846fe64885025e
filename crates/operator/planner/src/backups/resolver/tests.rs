//! Cases that a random life rarely meets. `tests/life_model` has the rest.

use super::history;
use super::*;
use crate::ClusterId;
use crate::backups::backup::Parent;

const M: i64 = REVISION_MARGIN;

/// A branch with a snapshot of its last revision. `span` is in seconds.
fn branch(id: u64, uid: &str, parent: Option<(u64, i64, i64)>, last: i64, span: (u64, u64)) -> Branch {
    let snapshot = Snapshot {
        key: format!("db/{id:x}"),
        backup: "once".into(),
        fingerprint: crate::backups::backup::Fingerprint::decode(&format!("{id:x}/{last}/c")),
        revision: last,
        taken: Timestamp::from_seconds(span.1),
        ..Snapshot::default()
    };
    Branch {
        id: ClusterId(id),
        cluster: "db".into(),
        uid: Some(uid.to_owned()).filter(|uid| !uid.is_empty()),
        parent: parent.map(|(cluster_id, revision, start)| Parent {
            lineage: LineageLabel::of_object("x"),
            cluster_id: Some(ClusterId(cluster_id)).filter(|id| id.0 != 0),
            revision,
            start,
        }),
        from: Timestamp::from_seconds(span.0),
        to: Timestamp::from_seconds(span.1),
        last_revision: last,
        verified_revision: last,
        has_snapshots: true,
        routes: vec![Route::to_snapshot(snapshot)],
        ..Branch::default()
    }
}

/// Calls `ask` with one source for each list of branches, or one that is down.
fn with_sources<T>(stores: &[Option<&[Branch]>], ask: impl FnOnce(&[Source<'_>]) -> T) -> T {
    let known = |index: usize| KnownStore {
        id: index.to_string(),
        name: format!("store {index}"),
        is_origin: true,
        is_own: true,
        ..KnownStore::default()
    };
    let inventory = |branches: &[Branch]| Inventory {
        has_objects: !branches.is_empty(),
        branches: branches.to_vec(),
        ..Inventory::default()
    };
    let facts: Vec<_> = stores
        .iter()
        .enumerate()
        .map(|(index, branches)| (known(index), branches.map(inventory)))
        .collect();
    let sources = facts.iter().map(|(store, inventory)| Source {
        store,
        reading: inventory.as_ref().map_or(Reading::Failed("down"), Reading::Read),
    });
    ask(&sources.collect::<Vec<_>>())
}

/// The chosen state with the plan's warning, or the refusal.
fn check(subject: &Subject, stores: &[Option<&[Branch]>], request: &Request, expected: &str) {
    let result = with_sources(stores, |sources| match resolve(subject, sources, None, request) {
        Ok(Resolution {
            choice: Choice::Backup(plan),
            ..
        }) => format!(
            "{} in {}; {}",
            plan.state(),
            plan.store,
            plan.warning.unwrap_or_default()
        ),
        Ok(other) => format!("{other:?}"),
        Err(refusal) => refusal.to_string(),
    });
    assert!(result.contains(expected), "{result}");
}

fn new(anchor: Option<u64>) -> Subject {
    Subject::chosen(anchor.map(ClusterId))
}

fn known(id: u64, uid: &str) -> Subject {
    Subject::Known(Identity {
        cluster_id: ClusterId(id),
        uid: Some(uid.into()),
        links: Vec::new(),
    })
}

#[test]
fn unrelated_clusters_with_one_name_are_listed() {
    let store = [branch(0xa, "x", None, 700, (1, 2)), branch(0xb, "y", None, 1, (3, 4))];
    check(&new(None), &[Some(&store)], &Request::LATEST, "several clusters (2)");
    check(&new(Some(0xa)), &[Some(&store)], &Request::LATEST, "a@700");
    check(
        &new(Some(0xc)),
        &[Some(&store)],
        &Request::LATEST,
        "there is clusterID b",
    );
    check(
        &known(0xc, "z"),
        &[Some(&store)],
        &Request::LATEST,
        "restored only if you name one",
    );
}

fn in_namespace(namespace: &str, branch: Branch) -> Branch {
    Branch {
        namespace: Some(namespace.to_owned()),
        ..branch
    }
}

#[test]
fn returning_cluster_gets_only_the_data_of_its_namespace() {
    const REFUSED: &str = "in another namespace";
    let unnamed = branch(0xa, "x", None, 700, (1, 2));
    let shop = in_namespace("shop", unnamed.clone());
    let staging = in_namespace("staging", branch(0xb, "y", None, 5, (3, 4)));
    let moved = in_namespace("staging", branch(0xc, "z", Some((0xa, 700, M + 700)), M + 701, (5, 6)));

    for (store, in_shop, in_staging) in [
        (vec![unnamed.clone()], "a@700", "a@700"),
        (vec![shop.clone()], "a@700", REFUSED),
        (vec![shop.clone(), staging.clone()], "a@700", "b@5"),
        (vec![shop.clone(), moved], REFUSED, "c@1000000701"),
        (vec![unnamed, staging], REFUSED, "several clusters (2)"),
    ] {
        check(
            &Subject::returning_to("shop"),
            &[Some(&store)],
            &Request::LATEST,
            in_shop,
        );
        check(
            &Subject::returning_to("staging"),
            &[Some(&store)],
            &Request::LATEST,
            in_staging,
        );
    }

    check(
        &new(None),
        &[Some(core::slice::from_ref(&shop))],
        &Request::LATEST,
        "a@700",
    );
    let is_found = |namespace| {
        with_sources(&[Some(core::slice::from_ref(&shop))], |sources| {
            earlier_data(sources[0], namespace).is_some()
        })
    };
    assert_eq!([is_found("shop"), is_found("staging")], [true, false]);
}

#[test]
fn store_with_a_key_needs_kubernetes_to_vouch_for_unencrypted_data() {
    let plain = branch(0xa, "x", None, 700, (1, 2));
    let object = |revision, is_encrypted| StoredBackup {
        snapshot: Snapshot {
            is_encrypted,
            ..branch(0xa, "x", None, revision, (1, 2)).routes[0].snapshot.clone()
        },
        ..StoredBackup::default()
    };
    let is_doubted = |subject: &Subject, backups: Vec<StoredBackup>, unencrypted_until| {
        let store = KnownStore {
            has_key: true,
            is_origin: true,
            backups,
            ..KnownStore::default()
        };
        let mut branches = vec![plain.clone()];
        branches[0].routes[0].unencrypted_until = unencrypted_until;
        let inventory = Inventory {
            branches,
            ..Inventory::default()
        };
        let reading = Reading::Read(&inventory);
        let resolution = resolve(subject, &[Source { store: &store, reading }], None, &Request::LATEST);
        resolution.unwrap().caveats.contains(&Caveat::Unencrypted)
    };

    let (new, own) = (new(None), known(0xa, "x"));
    assert!(is_doubted(&new, vec![], None));
    assert!(!is_doubted(&new, vec![object(700, false)], None));
    // The cluster has just added its key.
    assert!(!is_doubted(&own, vec![], Some(750)));
    // Its key is in use, so only objects vouch, and only for the segments before the key.
    assert!(is_doubted(&own, vec![object(800, true)], None));
    assert!(!is_doubted(
        &own,
        vec![object(700, false), object(800, true)],
        Some(750)
    ));
    assert!(is_doubted(&own, vec![object(700, false), object(800, true)], Some(850)));
}

#[test]
fn revisions_order_the_branches_of_a_cluster_whatever_the_clocks_say() {
    let store = [
        branch(0xa, "x", None, 9, (50, 60)),
        branch(0xb, "x", Some((0xa, 5, M + 9)), M + 12, (1, 2)),
    ];
    for subject in [new(None), new(Some(0xa)), known(0xb, "x")] {
        check(&subject, &[Some(&store)], &Request::LATEST, "b@1000000012");
    }
}

#[test]
fn only_revisions_exclude_a_target_in_the_origin() {
    // Another cluster had reached M + 9 when this one was restored.
    let own = Branch {
        routes: Vec::new(),
        ..branch(0xc, "z", Some((0xa, 5, 2 * M + 9)), 2 * M + 9, (30, 40))
    };
    for (last, end, expected) in [
        (9, 20, "a@9"),
        (9, 90, "may have been written after that restore"),
        (M + 10, 20, "cannot be restored"),
    ] {
        let store = [branch(0xa, "x", None, last, (1, end)), own.clone()];
        let request = Request::State(Target::Revision(last));
        check(&known(0xc, "z"), &[Some(&store)], &request, expected);
    }
    // The history has the same warning as a restore.
    let store = [branch(0xa, "x", None, 9, (1, 90)), own];
    let state = with_sources(&[Some(&store)], |sources| {
        history::state(&known(0xc, "z"), sources, None, Target::Revision(9))
    });
    assert_eq!(state.unwrap().caveats, [Caveat::OriginContinued]);
}

#[test]
fn clone_is_a_successor_only_if_its_parent_has_ended() {
    let clone = branch(0xd, "y", Some((0xa, 5, M + 5)), M + 8, (10, 20));
    for (parent, expected) in [
        (branch(0xa, "x", None, 5, (1, 9)), "d@1000000008"),
        (branch(0xa, "x", None, 6, (1, 9)), "the lineage has forked"),
        (branch(0xa, "x", None, 5, (1, 11)), "the lineage has forked"),
    ] {
        // Each store sees only one of them.
        let stores = [
            Some(core::slice::from_ref(&parent)),
            Some(core::slice::from_ref(&clone)),
        ];
        check(&new(None), &stores, &Request::LATEST, expected);
        check(&known(0xa, "x"), &stores, &Request::LATEST, "in 0");
    }
}

#[test]
fn backups_without_links_or_uid_stay_restorable() {
    let store = [branch(0xa, "", None, 5, (1, 2))];
    check(&new(None), &[Some(&store)], &Request::LATEST, "a@5");
    check(&known(0xa, "x"), &[Some(&store)], &Request::LATEST, "a@5");
}

#[test]
fn repeated_link_of_an_earlier_release_does_not_skip_a_branch() {
    let link = Some((0xa, 5, M + 5));
    let recovered = Branch {
        routes: Vec::new(),
        has_snapshots: false,
        ..branch(0xc, "x", link, 2 * M + 9, (5, 6))
    };
    let store = [
        branch(0xa, "x", None, 5, (1, 2)),
        branch(0xb, "x", link, M + 9, (3, 4)),
        recovered,
    ];
    check(
        &known(0xc, "x"),
        &[Some(&store)],
        &Request::LATEST,
        "b@1000000009 in 0; revision 2000000009 was backed up",
    );
    check(
        &new(None),
        &[Some(&store)],
        &Request::LATEST,
        "set the target to revision 1000000009",
    );
}

#[test]
fn unreadable_store_is_not_empty() {
    let cause = |stores: &[Option<&[Branch]>]| {
        with_sources(stores, |sources| {
            resolve(&new(None), sources, None, &Request::LATEST).unwrap_err().cause
        })
    };
    assert_eq!(cause(&[Some(&[]), Some(&[])]), RefusalCause::Empty);
    assert_eq!(cause(&[Some(&[]), None]), RefusalCause::NoUsableBackup);
    let store = [branch(0xa, "x", None, 5, (1, 2))];
    check(
        &new(None),
        &[None, Some(&store)],
        &Request::LATEST,
        "a@5 in 1; store 0 cannot be read (down)",
    );
}

#[test]
fn name_that_two_clusters_have_used_needs_a_cluster_id() {
    let store = [branch(0xa, "x", None, 5, (1, 2)), branch(0xb, "y", None, 7, (3, 4))];
    let request = Request::Backup {
        backup: BackupRef::Name("once".into()),
        replay: None,
    };
    check(
        &new(None),
        &[Some(&store)],
        &request,
        "several backups have the name once",
    );
    check(&new(Some(0xa)), &[Some(&store)], &request, "a@5");
    check(&known(0xb, "y"), &[Some(&store)], &request, "b@7");
    check(
        &known(0xc, "z"),
        &[Some(&store)],
        &request,
        "no usable backup once of this cluster",
    );
}

#[test]
fn disproved_snapshot_is_not_the_latest_state_until_a_second_member_confirms_one() {
    let mut store = [Branch {
        doubt: Some(Doubt::Disproved { from: 3, to: 5 }),
        ..branch(0xa, "x", None, 5, (1, 2))
    }];
    check(
        &new(None),
        &[Some(&store)],
        &Request::LATEST,
        "Set the target to revision 3, or to revision 5",
    );
    check(
        &known(0xa, "x"),
        &[Some(&store)],
        &Request::LATEST,
        "a@5 in 0; the archive contradicts",
    );
    store[0].routes[0].snapshot.is_confirmed = true;
    check(&new(None), &[Some(&store)], &Request::LATEST, "a@5");
}

#[test]
fn links_in_a_cycle_end_the_search() {
    let store = [
        branch(0xa, "x", Some((0xb, 1, 2)), 5, (1, 2)),
        branch(0xb, "y", Some((0xa, 1, 2)), 5, (1, 2)),
    ];
    check(&new(None), &[Some(&store)], &Request::LATEST, "forked");
    check(&known(0xa, "x"), &[Some(&store)], &Request::LATEST, "a@5");
}

/// A branch with a part for each range of revisions. Their times in seconds are their revisions.
fn with_parts(mut branch: Branch, ranges: &[(i64, i64)]) -> Branch {
    let part = |(first, last): &(i64, i64)| {
        let snapshot = Snapshot {
            revision: *first,
            taken: Timestamp::from_seconds(first.unsigned_abs()),
            ..Snapshot::default()
        };
        Part {
            route: Route {
                timeline: Some(String::new()),
                revision: *last,
                ..Route::to_snapshot(snapshot)
            },
            first_revision: *first,
            to: Timestamp::from_seconds(last.unsigned_abs()),
        }
    };
    (branch.parts, branch.routes) = (ranges.iter().map(part).collect(), Vec::new());
    branch
}

#[test]
fn history_joins_the_stores_and_leaves_out_a_clone() {
    let own = |ranges| with_parts(branch(0xa, "x", None, 90, (1, 90)), ranges);
    let clone = with_parts(
        branch(0xd, "y", Some((0xa, 5, M + 5)), M + 8, (10, 20)),
        &[(M + 5, M + 8)],
    );
    let (first, second) = (
        [own(&[(1, 40), (20, 40)]), clone],
        [own(&[(35, 60), (50, 60), (70, 90)])],
    );
    let reads = |subject: &Subject, since| {
        let found = with_sources(&[Some(&first), Some(&second)], |sources| {
            history::changes(
                subject,
                sources,
                Timestamp::from_seconds(since),
                history::Discarded::Include,
            )
        });
        Vec::from_iter(
            found
                .unwrap()
                .reads
                .iter()
                .map(|read| (read.route.snapshot.revision, read.route.revision)),
        )
    };
    assert_eq!(reads(&known(0xa, "x"), 0), [(1, 40), (35, 60), (70, 90)]);
    assert_eq!(reads(&known(0xa, "x"), 55), [(50, 60), (70, 90)]);
    assert_eq!(reads(&known(0xd, "y"), 0), [(1, 5), (M + 5, M + 8)]);
}

#[test]
fn revision_that_never_existed_has_no_nearest_state() {
    let store = [
        with_parts(branch(0xa, "x", None, 90, (1, 90)), &[(1, 40), (70, 90)]),
        with_parts(
            branch(0xb, "x", Some((0xa, 90, 2 * M)), 2 * M + 1, (91, 92)),
            &[(2 * M, 2 * M + 1)],
        ),
    ];
    let state = |revision| {
        let found = with_sources(&[Some(&store)], |sources| {
            history::state(&known(0xb, "x"), sources, None, Target::Revision(revision))
        });
        found.ok().map(|found| found.reads[0].route.revision)
    };
    assert_eq!(state(55), Some(40));
    // Unix times, between two branches and after the last one.
    assert_eq!([state(1_800_000_000), state(3 * M)], [None, None]);
}

#[test]
fn copy_under_another_name_never_replaces_its_origin() {
    let drill = Branch {
        cluster: "db-drill".into(),
        ..branch(0xd, "y", Some((0xa, 5, M + 5)), M + 8, (10, 20))
    };
    let store = [branch(0xa, "x", None, 5, (1, 9)), drill];
    check(&new(None), &[Some(&store)], &Request::LATEST, "the lineage has forked");
    check(&new(Some(0xa)), &[Some(&store)], &Request::LATEST, "a@5");
    check(&new(Some(0xd)), &[Some(&store)], &Request::LATEST, "d@1000000008");
}

#[test]
fn cluster_id_does_not_go_back_behind_a_copy_that_outlived_it() {
    let copy = branch(0xd, "y", Some((0xa, 5, M + 5)), M + 8, (10, 20));
    for (end, needs_approval) in [(11, true), (30, false)] {
        let store = [branch(0xa, "x", None, 6, (1, end)), copy.clone()];
        let resolution = with_sources(&[Some(&store)], |sources| {
            resolve(&new(Some(0xa)), sources, None, &Request::LATEST)
        });
        let caveats = resolution.expect("a is restorable").caveats;
        assert_eq!(
            matches!(caveats[..], [Caveat::Descendant { .. }]),
            needs_approval,
            "{caveats:?}"
        );
    }
}

#[test]
fn raft_index_decides_between_a_survivor_and_a_snapshot_of_one_revision() {
    for (stored, index, keeps_survivor) in [
        (Some(21), Some(20), false),
        (Some(20), Some(20), true),
        (None, Some(20), true),
        (Some(21), None, true),
    ] {
        let mut store = [branch(0xa, "x", None, 5, (1, 9))];
        store[0].routes[0].snapshot.raft_index = stored;
        let survivor = Some(Survivor::Intact { revision: 5, index });
        let resolution = with_sources(&[Some(&store)], |sources| {
            resolve(&known(0xa, "x"), sources, survivor, &Request::LATEST)
        });
        assert_eq!(
            resolution.expect("there is a survivor").choice == Choice::Survivor,
            keeps_survivor
        );
    }
}

#[test]
fn writes_that_a_recorder_has_queued_are_not_left_behind_silently() {
    let store = KnownStore {
        is_own: true,
        queued_revision: Some(35),
        ..KnownStore::default()
    };
    let inventory = Inventory {
        branches: vec![branch(0xa, "x", None, 5, (1, 9))],
        ..Inventory::default()
    };
    let source = Source {
        store: &store,
        reading: Reading::Read(&inventory),
    };
    let survivor = Survivor::Intact {
        revision: 5,
        index: None,
    };
    let resolution = resolve(&known(0xa, "x"), &[source], Some(survivor), &Request::LATEST);
    let caveats = resolution.expect("there is a survivor").caveats;
    assert!(
        matches!(caveats[..], [Caveat::Unreachable { revision: 35, .. }]),
        "{caveats:?}"
    );
}

#[test]
fn writes_of_the_cluster_refute_that_it_has_stayed_idle() {
    let mut store = [branch(0xa, "x", None, 5, (1, 9))];
    store[0].routes[0]
        .notes
        .push(Note::IdleSince(Timestamp::from_seconds(9)));
    let request = Request::State(Target::Time(Timestamp::from_seconds(60)));
    for (revision, is_resolved) in [(5, true), (15, false)] {
        let observed = Some(Survivor::Observed { revision });
        let resolved = with_sources(&[Some(&store)], |sources| {
            resolve(&known(0xa, "x"), sources, observed, &request)
        });
        assert_eq!(resolved.is_ok(), is_resolved, "{resolved:?}");
    }
}

#[test]
fn time_in_a_gap_gets_the_last_archived_state_before_it() {
    let mut store = [with_parts(branch(0xa, "x", None, 90, (1, 90)), &[(1, 90)])];
    store[0].nearest = vec![Window::instant(ClusterId(0xa), 40, Timestamp::from_seconds(40))];
    let target = Target::Time(Timestamp::from_seconds(42));
    let found = with_sources(&[Some(&store)], |sources| {
        history::state(&known(0xa, "x"), sources, None, target)
    });
    assert_eq!(found.unwrap().reads[0].route.revision, 40);
}

#[test]
fn expired_cluster_id_does_not_select_a_drill() {
    let drill = Branch {
        cluster: "db-drill".into(),
        ..branch(0xd, "y", Some((0xa, 5, M + 5)), M + 8, (10, 20))
    };
    let continued = |uid| {
        [
            branch(0xb, uid, Some((0xa, 9, 2 * M)), 2 * M + 1, (30, 40)),
            drill.clone(),
        ]
    };
    check(
        &new(Some(0xa)),
        &[Some(&continued("x"))],
        &Request::LATEST,
        "b@2000000001",
    );
    check(
        &new(Some(0xa)),
        &[Some(&continued("z"))],
        &Request::LATEST,
        "the lineage has forked",
    );
}

#[test]
fn time_after_a_rollback_does_not_get_what_it_discarded() {
    let store = [
        with_parts(branch(0xa, "x", None, 20, (1, 20)), &[(5, 5), (20, 20)]),
        with_parts(branch(0xb, "x", Some((0xa, 5, M)), 0, (30, 30)), &[]),
    ];
    let state = |seconds| {
        let target = Target::Time(Timestamp::from_seconds(seconds));
        let found = with_sources(&[Some(&store)], |sources| {
            history::state(&known(0xb, "x"), sources, None, target)
        });
        found.unwrap().reads[0].route.revision
    };
    assert_eq!([state(25), state(40)], [20, 5]);
    let changes = with_sources(&[Some(&store)], |sources| {
        history::changes(&known(0xb, "x"), sources, Timestamp(0), history::Discarded::Omit)
    });
    assert_eq!(changes.unwrap().reads.last().unwrap().route.revision, 5);
}

#[test]
fn a_file_at_another_address_does_not_silently_go_back() {
    let mut restored = branch(0xa, "x", Some((0, 2, M + 2)), M + 12, (1, 9));
    restored.routes.clear();
    restored.parent.as_mut().unwrap().lineage = LineageLabel::stored("file-elsewhere");
    let store = KnownStore {
        is_origin: true,
        is_own: true,
        ..KnownStore::default()
    };
    let inventory = Inventory {
        branches: vec![restored],
        file: Some(Box::default()),
        ..Inventory::default()
    };
    let sources = [Source {
        store: &store,
        reading: Reading::Read(&inventory),
    }];
    let request = Request::Backup {
        backup: BackupRef::Key("seed.db".into()),
        replay: None,
    };
    let resolution = resolve(&new(None), &sources, None, &request).unwrap();
    assert!(
        matches!(resolution.caveats[..], [Caveat::Descendant { .. }]),
        "{resolution:?}"
    );
}
