//! The key ranges that a user may read and write (etcd server/auth/range_perm_cache.go).
//!
//! Invariants: a range is permitted if the ranges of all roles together cover it without gaps. A range without end
//! (`range_end` is one zero byte) is only covered by permissions without end. Ranges without keys follow etcd's
//! [search](super::empty_ranges).

use std::sync::OnceLock;

use bytes::Bytes;
use proto::authpb::permission::Type;
use proto::authpb::{Permission, Role};
use proto::range::is_empty;

use super::empty_ranges::IntervalTree;

/// The start or end of a range. An empty key means no end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyBound(Bytes);

impl Ord for KeyBound {
    fn cmp(&self, other: &KeyBound) -> std::cmp::Ordering {
        // false < true: an empty key sorts last.
        (self.0.is_empty(), &self.0).cmp(&(other.0.is_empty(), &other.0))
    }
}

impl PartialOrd for KeyBound {
    fn partial_cmp(&self, other: &KeyBound) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub begin: KeyBound,
    pub end: KeyBound,
}

impl Range {
    /// Converts a range of the protocol.
    fn new(key: &[u8], range_end: &[u8]) -> Range {
        let begin = KeyBound(Bytes::copy_from_slice(key));
        let end = match range_end {
            // A single key ends at the next possible key.
            [] => {
                let mut next = key.to_vec();
                next.push(0);
                KeyBound(next.into())
            }
            [0] => KeyBound(Bytes::new()),
            end => KeyBound(Bytes::copy_from_slice(end)),
        };
        Range { begin, end }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// The permissions of a user.
#[derive(Debug, Clone, Default)]
pub(super) struct Permissions {
    read: Ranges,
    write: Ranges,
}

#[derive(Debug, Clone, Default)]
struct Ranges {
    /// In the order of the user's roles and their permissions.
    granted: Vec<Range>,
    /// Sorted, with a gap between any two.
    merged: Vec<Range>,
    /// Few requests need it.
    tree: OnceLock<IntervalTree>,
}

impl Permissions {
    /// Combines the permissions of roles.
    pub fn of<'a>(roles: impl Iterator<Item = &'a Role>) -> Permissions {
        let mut all = Permissions::default();
        for permission in roles.flat_map(|role| &role.key_permission) {
            let range = Range::new(&permission.key, &permission.range_end);
            let kind = Type::try_from(permission.perm_type).ok();
            if matches!(kind, Some(Type::Read | Type::Readwrite)) {
                all.read.granted.push(range.clone());
            }
            if matches!(kind, Some(Type::Write | Type::Readwrite)) {
                all.write.granted.push(range);
            }
        }
        all.read.merged = merge(all.read.granted.clone());
        all.write.merged = merge(all.write.granted.clone());
        all
    }

    fn ranges(&self, access: Access) -> &Ranges {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }

    /// Whether the user may access a whole range.
    pub fn cover(&self, key: &[u8], range_end: &[u8], access: Access) -> bool {
        if is_empty(key, range_end) {
            let Ranges { granted, tree, .. } = self.ranges(access);
            return tree
                .get_or_init(|| IntervalTree::new(granted))
                .permits(&Range::new(key, range_end));
        }
        match (self.end_of_range_with(key, access), range_end) {
            (None, _) => false,
            (Some([]), _) | (Some(_), []) => true,
            (Some(_), [0]) => false,
            (Some(end), _) => range_end <= end,
        }
    }

    /// The end of the permitted range that contains a key, which is empty if the range has no end.
    pub fn end_of_range_with(&self, key: &[u8], access: Access) -> Option<&[u8]> {
        let ranges = &self.ranges(access).merged;
        let position = ranges.partition_point(|range| range.begin.0 <= key).checked_sub(1)?;
        Some(ranges[position].end.0.as_ref()).filter(|end| end.is_empty() || key < *end)
    }
}

fn merge(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.retain(|range| range.begin < range.end);
    ranges.sort_unstable();
    ranges.dedup_by(|next, merged| {
        let touches = next.begin <= merged.end;
        if touches && next.end > merged.end {
            merged.end = next.end.clone();
        }
        touches
    });
    ranges
}

/// Whether a permission has a key and a valid range.
pub(super) fn is_valid(permission: &Permission) -> bool {
    let (key, end) = (&permission.key, &permission.range_end);
    let open = end[..] == [0];
    !key.is_empty() && (end.is_empty() || open || key < end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(permissions: &[(&str, &str, Type)]) -> Role {
        let permission = |(key, end, kind): &(&str, &str, Type)| Permission {
            perm_type: *kind as i32,
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end: Bytes::copy_from_slice(end.as_bytes()),
        };
        Role {
            name: Bytes::new(),
            key_permission: permissions.iter().map(permission).collect(),
        }
    }

    fn covers(roles: &[Role], key: &str, end: &str) -> bool {
        Permissions::of(roles.iter()).cover(key.as_bytes(), end.as_bytes(), Access::Read)
    }

    #[test]
    fn adjacent_ranges_of_roles_are_merged() {
        let roles = [
            role(&[("a", "c", Type::Read), ("e", "g", Type::Readwrite)]),
            role(&[("c", "d", Type::Read)]),
        ];
        for (key, end, expected) in [
            ("a", "", true),
            ("a", "d", true),
            ("a", "d\0", false),
            ("b", "f", false),
            ("e", "g", true),
            ("g", "", false),
            ("d", "", false),
            ("A", "", false),
            ("A", "b", false),
            ("a", "\0", false),
        ] {
            assert_eq!(covers(&roles, key, end), expected, "[{key}, {end})");
        }
        assert!(!Permissions::of(roles.iter()).cover(b"a", b"", Access::Write));
        assert!(Permissions::of(roles.iter()).cover(b"e", b"f", Access::Write));
    }

    /// GHSA-xg4h: a request without end needs a permission without end.
    #[test]
    fn ranges_without_end_need_permissions_without_end() {
        let bounded = [role(&[("a", "z", Type::Read)])];
        assert!(!covers(&bounded, "b", "\0"));
        let open = [role(&[("m", "\0", Type::Read)])];
        assert!(covers(&open, "m", "\0"));
        assert!(covers(&open, "n", "zz"));
        assert!(!covers(&open, "l", "\0"));
        let both = [role(&[("a", "m", Type::Read)]), role(&[("m", "\0", Type::Read)])];
        assert!(covers(&both, "a", "\0"));
        let everything = [role(&[("\0", "\0", Type::Read)])];
        assert!(covers(&everything, "\0", "\0") && covers(&everything, "x", ""));
    }

    #[test]
    fn single_key_permission_covers_only_that_key() {
        let roles = [role(&[("a", "", Type::Read)])];
        assert!(covers(&roles, "a", "") && covers(&roles, "a", "a\0"));
        assert!(!covers(&roles, "a\0", "") && !covers(&roles, "a", "b"));
    }

    /// `tests/differential` of the server compares many more with etcd.
    #[test]
    fn permission_for_an_empty_range_depends_on_the_order_of_roles() {
        let (config, events) = (role(&[("c", "d", Type::Read)]), role(&[("e", "f", Type::Read)]));
        let roles = [config.clone(), events.clone()];
        assert!(covers(&roles, "e2", "e1") && covers(&roles, "e2", "c1") && covers(&roles, "c1", "a"));
        assert!(!covers(&roles, "e2", "c") && !covers(&roles, "d", "c"));
        assert!(covers(&[events, config], "e2", "c"));
    }

    #[test]
    fn validates_permission_ranges() {
        let valid = |key: &'static [u8], end: &'static [u8]| {
            is_valid(&Permission {
                perm_type: 0,
                key: Bytes::from_static(key),
                range_end: Bytes::from_static(end),
            })
        };
        assert!(valid(b"a", b"") && valid(b"a", b"b") && valid(b"a", b"\0") && valid(b"\0", b"\0"));
        assert!(!valid(b"", b"") && !valid(b"b", b"a") && !valid(b"b", b"b") && !valid(b"", b"\0"));
    }
}
