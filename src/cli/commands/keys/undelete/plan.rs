//! The plan and the result of an undelete, as JSON and as text.

use crate::planner::Timestamp;
use archive::Change;
use history::deletions::{Run, Shape};
use history::{display, kubernetes};
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};

/// Names for each kind, and entries of other lists, unless the output is wide.
pub(super) const LISTED_MAX: usize = 10;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    /// The revision of `--at`, or the last one before the deletion.
    pub revision: i64,
    pub source: String,
    /// The deletion that was chosen, and the others that have not been undone.
    pub deletion: Option<String>,
    pub other_deletions: Vec<String>,
    /// Keys to write, and how many of them exist now.
    pub keys: usize,
    pub overwrites: usize,
    /// Numbers of Kubernetes objects to write.
    pub kinds: BTreeMap<String, usize>,
    /// The first of the keys, and all of them.
    pub examples: Vec<String>,
    pub objects: Vec<Object>,
    /// Newest first. Only `--at` restores them.
    pub deleted_later: Vec<Group>,
    pub restores_deleted_later: bool,
    /// Earlier deletions that have not been undone, newest first.
    pub candidates: Vec<Group>,
    /// Numbers of keys that are not written, by reason.
    pub skipped: BTreeMap<&'static str, usize>,
    pub warnings: Vec<String>,
    /// Keys that were written, and still existed afterwards.
    pub restored: usize,
    /// Keys that another client changed after the plan was made. They were left alone.
    pub conflicts: Vec<String>,
    /// All keys that are not restored although they should be.
    pub failures: Vec<KeyFailure>,
}

#[derive(Debug, Serialize)]
pub(super) struct Object {
    pub key: String,
    /// Only for a Kubernetes object.
    pub kind: Option<String>,
    /// `NAMESPACE/NAME`, or else the key.
    pub name: String,
}

/// The missing keys of one run of deletions.
#[derive(Debug, Serialize)]
pub(super) struct Group {
    /// The value for `--deletion`.
    pub revision: i64,
    pub description: String,
    pub keys: usize,
    pub objects: Vec<Object>,
}

#[derive(Debug, Serialize)]
pub(super) struct KeyFailure {
    pub key: String,
    pub reason: String,
}

impl Object {
    pub fn new(change: &Change) -> Object {
        let (key, metadata) = (display::key(&change.key), kubernetes::metadata(&change.value));
        let kind = metadata.as_ref().map(|found| found.kind.as_str());
        let kind = kind.or(kubernetes::is_encrypted(&change.value).then_some("encrypted"));
        let name = (metadata.as_ref().filter(|found| !found.name.is_empty())).map(|found| {
            display::key(
                format!("{}/{}", found.namespace, found.name)
                    .trim_start_matches('/')
                    .as_bytes(),
            )
        });
        Object {
            kind: kind.map(|kind| display::key(kind.as_bytes())),
            name: name.unwrap_or_else(|| key.clone()),
            key,
        }
    }
}

pub(super) fn describe(run: &Run) -> String {
    let what = match run.start.shape {
        Shape::Namespace => "a namespace was deleted".to_owned(),
        _ => format!("{} keys were deleted", run.keys.len()),
    };
    let time = (run.start.time != 0).then(|| format!(" at {}", Timestamp(run.start.time).exact()));
    format!(
        "{what}{} after revision {}",
        time.unwrap_or_default(),
        run.start.revision - 1
    )
}

fn more(indent: &str, total: usize, shown: usize) -> Option<String> {
    (total > shown).then(|| format!("{indent}and {} more (-o wide lists them)", total - shown))
}

/// One line for each kind, and one for each key that is not a Kubernetes object.
fn names<'a>(objects: impl Iterator<Item = &'a Object>, indent: &str, limit: usize) -> Vec<String> {
    let mut kinds = BTreeMap::<_, Vec<&str>>::new();
    for object in objects {
        kinds.entry(object.kind.as_deref()).or_default().push(&object.name);
    }
    let mut lines = Vec::new();
    for (kind, names) in kinds {
        let shown = &names[..names.len().min(limit)];
        match kind {
            Some(kind) => lines.push(format!("{indent}{} {kind}: {}", names.len(), shown.join(", "))),
            None => lines.extend(shown.iter().map(|key| format!("{indent}{key}"))),
        }
        lines.extend(more(&format!("{indent}  "), names.len(), limit));
    }
    lines
}

/// Lists the newest groups, and the largest one, which routine deletions would otherwise hide.
fn groups(title: &str, groups: &[Group], limit: usize) -> Vec<String> {
    let largest = groups.iter().map(|group| group.keys).max().unwrap_or_default();
    let largest = groups.iter().position(|group| group.keys == largest);
    let (mut lines, mut shown) = (Vec::from_iter(largest.map(|_| title.to_owned())), 0);
    for (index, group) in groups.iter().enumerate() {
        if index < limit || Some(index) == largest {
            shown += 1;
            lines.push(format!(
                "  --deletion {}: {}; {} missing",
                group.revision, group.description, group.keys
            ));
            lines.extend(names(group.objects.iter(), "    ", limit));
            lines.extend((group.keys > group.objects.len()).then(|| "    ...".to_owned()));
        }
    }
    lines.extend(more("  ", groups.len(), shown));
    lines
}

impl Plan {
    /// Formats the plan for the user to confirm. `limit` shortens the lists of objects.
    pub fn text(&self, limit: usize) -> String {
        let mut lines: Vec<String> = self.deletion.iter().cloned().collect();
        lines.push(format!("source: {}", self.source));
        lines.push(match (self.keys, self.overwrites) {
            (0, _) => "there is nothing to restore".to_owned(),
            (keys, 0) => format!("{keys} keys to restore:"),
            (keys, overwrites) => format!("{keys} keys to restore, of which {overwrites} replace current values:"),
        });

        // Objects that were deleted after the chosen deletion get their own section, and must not be listed twice.
        let later = self.deleted_later.iter().flat_map(|group| &group.objects);
        let later: HashSet<&String> = later.map(|object| &object.key).collect();
        lines.extend(names(
            self.objects.iter().filter(|object| !later.contains(&object.key)),
            "  ",
            limit,
        ));
        let title = if self.restores_deleted_later {
            "deleted later, and restored too (--deletion instead of --at restores one deletion only):"
        } else {
            "deleted later, and not restored:"
        };
        lines.extend(groups(title, &self.deleted_later, limit));

        lines.extend(
            self.skipped
                .iter()
                .map(|(why, count)| format!("skipped: {count} that {why}")),
        );
        lines.extend(groups(
            "other candidates, which are not restored:",
            &self.candidates,
            limit,
        ));
        lines.extend(self.failure_lines(limit));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.join("\n") + "\n"
    }

    pub fn result_text(&self, limit: usize) -> String {
        let mut lines = vec![format!("restored {} keys", self.restored)];
        lines.extend(self.failure_lines(limit));
        lines.join("\n") + "\n"
    }

    fn failure_lines(&self, limit: usize) -> impl Iterator<Item = String> {
        let failures = self.failures.iter().take(limit);
        let lines = failures.map(|failure| format!("not restored: {}: {}", failure.key, failure.reason));
        lines.chain(more("", self.failures.len(), limit))
    }
}
