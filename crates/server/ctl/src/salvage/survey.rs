//! Finds the newest record of each key in a damaged tree and in leaves outside of it.
//!
//! A record never changes after it was written, so one in a free page is a true part of the history. It may be
//! outdated, though: a compaction removes old records together with the deletions that ended them. A record is provably
//! outdated if
//! - a later record of its key exists anywhere, even a damaged one, or
//! - an intact part of the tree, or any intact leaf, spans its revision without containing it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::ControlFlow;

use bolt::salvage::Record;
use state_machine::mvcc::Revision;

use super::Context;
use super::records::Change;
use super::roots::{Root, Source, Step};

const END: Revision = Revision { main: i64::MAX, sub: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Live {
        lease: i64,
    },
    Deleted,
    /// The record is unreadable.
    Damaged,
    /// The record was compacted, so the key was deleted or its newer record is lost.
    Outdated,
}

/// The newest record of a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Newest {
    pub revision: Revision,
    pub state: State,
    pub is_in_tree: bool,
    /// The number of intact leaves that contain it.
    copies: u32,
}

pub(super) struct Survey<'a> {
    pub root: Option<&'a Root<'a>>,
    sources: &'a [&'a Source],
    pub keys: HashMap<Box<[u8]>, Newest>,
    /// The revisions between which the tree has lost records, exclusive and in order.
    pub gaps: Vec<(Revision, Revision)>,
    /// The highest revision of an intact record; 0 if there is none.
    pub revision: i64,
}

impl<'a> Survey<'a> {
    pub fn take(context: &Context, root: Option<&'a Root<'a>>, sources: &'a [&'a Source]) -> Survey<'a> {
        let mut survey = Survey {
            root,
            sources,
            keys: HashMap::new(),
            gaps: Vec::new(),
            revision: 0,
        };
        survey.add_tree(context);
        if !survey.gaps.is_empty() {
            survey.add_leaves(context);
        }
        if survey.revision > 0 {
            survey.revision = survey.revision.max(root.map_or(0, |root| root.compacted));
        }
        survey
    }

    /// Visits the intact records again, mostly in order and with duplicates.
    pub fn for_each_record<E>(
        &self,
        context: &Context,
        mut visit: impl FnMut(Revision, Record) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut visit = |revision, change, record| match change {
            Change::Put(_) | Change::Delete(_) => visit(revision, record),
            Change::Bump | Change::Damaged(_) => Ok(()),
        };
        if let Some(root) = self.root {
            let walked = root.walk_keys(context, |step| match step {
                Step::Record(revision, change, record) => visit(revision, change, record)
                    .err()
                    .map_or(ControlFlow::Continue(()), ControlFlow::Break),
                Step::Gap => ControlFlow::Continue(()),
            });
            walked.break_value().map_or(Ok(()), Err)?;
        }
        if self.gaps.is_empty() {
            return Ok(());
        }
        let mut records = leaves(context, self.sources).flatten().flatten();
        records.try_for_each(|(revision, change, record)| visit(revision, change, record))
    }

    fn add_tree(&mut self, context: &Context) {
        let mut previous = Revision::default();
        let mut is_in_gap = false;
        if let Some(root) = self.root {
            let ControlFlow::Continue(()) = root.walk_keys::<Infallible>(context, |step| {
                match step {
                    Step::Gap => is_in_gap = true,
                    Step::Record(revision, change, _) => {
                        // Another page may have an intact copy of a damaged record.
                        if matches!(change, Change::Damaged(_)) {
                            is_in_gap = true;
                        } else {
                            self.gaps
                                .extend(std::mem::take(&mut is_in_gap).then_some((previous, revision)));
                            previous = revision;
                        }
                        self.add(revision, &change, Place::Tree, false);
                    }
                }
                ControlFlow::Continue(())
            });
        }
        if is_in_gap || !self.root.is_some_and(|root| root.is_current) {
            self.gaps.push((previous, END));
        }
    }

    /// Fills the tree's gaps with the records of all leaf pages, including free ones.
    fn add_leaves(&mut self, context: &Context) {
        let tree_end = self.revision;
        // The lowest and the highest revision of each intact leaf.
        let (mut starts, mut ends) = (Vec::new(), Vec::new());
        for leaf in leaves(context, self.sources) {
            let is_intact = leaf
                .iter()
                .all(|record| matches!(record, Some((_, change, _)) if !matches!(change, Change::Damaged(_))));
            if let (true, Some(Some(first)), Some(Some(last))) = (is_intact, leaf.first(), leaf.last()) {
                starts.push(first.0.min(last.0));
                ends.push(first.0.max(last.0));
            }

            for (revision, change, _) in leaf.iter().flatten() {
                // A record in one of the tree's gaps may replace a lost one. Where the tree is intact, a record is a
                // duplicate or was compacted, and only shows that older records of its key are outdated.
                // Without a gap at its end, the tree is the last commit, so later records are not part of the database.
                let gap = self.gaps.get(self.gaps.partition_point(|gap| gap.1 <= *revision));
                if gap.is_some_and(|gap| gap.0 < *revision) {
                    self.add(*revision, change, Place::Gap, is_intact);
                } else if revision.main <= tree_end {
                    self.add(*revision, change, Place::BesideTree, is_intact);
                }
            }
        }

        // If an intact leaf spans a record's revision without containing it, the record was compacted. Keeping it could
        // bring back a deleted key.
        starts.sort_unstable();
        ends.sort_unstable();
        for newest in self.keys.values_mut().filter(|newest| !newest.is_in_tree) {
            let spanning_leaves = starts.partition_point(|start| *start <= newest.revision)
                - ends.partition_point(|end| *end < newest.revision);
            // `copies` counts the intact leaves that contain the record. A deletion cannot bring a key back.
            if spanning_leaves > newest.copies as usize && newest.state != State::Deleted {
                newest.state = State::Outdated;
            }
        }
    }

    /// Notes a record if it is the newest of its key so far. The records of the tree must be added first.
    fn add(&mut self, revision: Revision, change: &Change, place: Place, is_leaf_intact: bool) {
        // The revision of a damaged record may be wrong, too.
        if !matches!(change, Change::Damaged(_)) {
            self.revision = self.revision.max(revision.main);
        }

        let (key, state) = match change {
            // A restore wrote this record to raise the revision. It has no key.
            Change::Bump => return,
            Change::Delete(key) => (key, State::Deleted),
            // The tree is intact at this revision, so the record was compacted unless the tree has it too.
            Change::Put(kv) if place == Place::BesideTree => (&kv.key, State::Outdated),
            Change::Damaged(key) if place == Place::BesideTree => (key, State::Outdated),
            Change::Put(kv) => (&kv.key, State::Live { lease: kv.lease }),
            Change::Damaged(key) => (key, State::Damaged),
        };
        let found = Newest {
            revision,
            state,
            is_in_tree: place == Place::Tree,
            copies: is_leaf_intact.into(),
        };

        match self.keys.get_mut(&key[..]) {
            None => {
                self.keys.insert(key[..].into(), found);
            }
            // A duplicate or a compacted record must not override what the tree has for the key.
            Some(known) if known.is_in_tree && place == Place::BesideTree => {}
            Some(known) if known.revision < revision => *known = found,
            Some(known) if known.revision == revision => {
                known.copies += found.copies;
                // Another page may have an intact copy of a damaged record.
                if known.state == State::Damaged {
                    known.state = state;
                }
            }
            Some(_) => {}
        }
    }
}

/// Where a record was found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Tree,
    /// In any leaf, with a revision that the tree has lost.
    Gap,
    /// In any leaf, with a revision for which the tree is intact. Unless the tree has the same record, it was
    /// compacted.
    BesideTree,
}

type Leaf = Vec<Option<(Revision, Change, Record)>>;

/// Every leaf of the `key` bucket that the files contain, used or free.
fn leaves<'a>(context: &'a Context, sources: &'a [&Source]) -> impl Iterator<Item = Leaf> + 'a {
    sources.iter().flat_map(move |source| {
        source.key_pages.iter().enumerate().map(move |(done, page)| {
            context.progress.show(format_args!(
                "reading the leaves of {}: {done} of {}",
                source.name,
                source.key_pages.len()
            ));
            let read = |record: Record| {
                context
                    .verifier
                    .read(&record)
                    .map(|(revision, change)| (revision, change, record))
            };
            source
                .file
                .leaf(*page)
                .into_iter()
                .map(|record| record.and_then(read))
                .collect()
        })
    })
}
