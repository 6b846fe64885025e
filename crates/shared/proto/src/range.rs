//! Ranges of keys, as requests state them.

/// The end of the range of all keys with a prefix; a zero byte, which means no end, if no key can follow them.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

/// Whether a range of the protocol cannot contain a key, because its end is not after its start.
pub fn is_empty(key: &[u8], range_end: &[u8]) -> bool {
    !matches!(range_end, [] | [0]) && range_end <= key
}

#[cfg(test)]
mod tests {
    use super::prefix_end;

    #[test]
    fn prefix_end_matches_etcd() {
        for (prefix, end) in [
            (&b"a"[..], &b"b"[..]),
            (b"/registry/", b"/registry0"),
            (b"a\xff\xff", b"b"),
            (b"\xff", b"\0"),
            (b"", b"\0"),
        ] {
            assert_eq!(prefix_end(prefix), end);
        }
    }
}
