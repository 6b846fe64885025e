//! File names: `<sequence>-<first index>.wal` and `<term>-<index>.snap`, with 16 lowercase hex digits each.

use std::path::Path;

use disk::Disk;

use crate::Error;

/// Formats `%016x-%016x` followed by `suffix`.
pub(crate) fn pair_name(first: u64, second: u64, suffix: &str) -> String {
    format!("{first:016x}-{second:016x}{suffix}")
}

/// Parses a name made by [`pair_name`]. Returns `None` for any other name.
pub(crate) fn parse_pair(name: &str, suffix: &str) -> Option<(u64, u64)> {
    let (first, second) = name.strip_suffix(suffix)?.split_once('-')?;
    let hex = |digits: &str| {
        let ok = digits.len() == 16 && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        ok.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
    };
    Some((hex(first)?, hex(second)?))
}

/// The segments in a log directory as (sequence, first index), sorted. Other files are ignored.
pub(crate) fn segments<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<(u64, u64)>, Error> {
    let names = disk.list(dir).map_err(Error::io("listing", dir))?;
    Ok(names.iter().filter_map(|name| parse_pair(name, ".wal")).collect())
}

/// The segments needed to read from the entry after `index`: the last one whose first index is at most `index`, and all
/// later ones, which must have consecutive sequence numbers.
pub(crate) fn segments_from<D: Disk>(disk: &D, dir: &Path, index: u64) -> Result<Vec<(u64, u64)>, Error> {
    let mut all = segments(disk, dir)?;
    let start = all.iter().rposition(|&(_, first)| first <= index);
    let start = start.ok_or_else(|| Error::NoSegment {
        dir: dir.to_owned(),
        index,
    })?;
    consecutive(dir, all.split_off(start))
}

/// Returns the segments unless one is missing between them.
pub(crate) fn consecutive(dir: &Path, needed: Vec<(u64, u64)>) -> Result<Vec<(u64, u64)>, Error> {
    for pair in needed.windows(2) {
        if pair[0].0.checked_add(1) != Some(pair[1].0) {
            return Err(Error::SequenceGap {
                dir: dir.to_owned(),
                name: pair_name(pair[1].0, pair[1].1, ".wal"),
            });
        }
    }
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_its_own_names() {
        assert_eq!(pair_name(1, 0x2f, ".wal"), "0000000000000001-000000000000002f.wal");
        assert_eq!(
            parse_pair("0000000000000001-000000000000002f.wal", ".wal"),
            Some((1, 0x2f))
        );
        for other in [
            "0.tmp",
            "0000000000000001-000000000000002f.wal.broken",
            "1-2f.wal",
            "000000000000000G-0000000000000000.wal",
        ] {
            assert_eq!(parse_pair(other, ".wal"), None, "{other}");
        }
    }
}
