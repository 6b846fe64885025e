//! The static table, and the dynamic one that a peer's header blocks build.

use std::collections::VecDeque;

use super::Field;

/// RFC 7541, appendix A. The index of the first entry is 1.
static STATIC: [Field; 61] = [
    Field::from_static(":authority", ""),
    Field::from_static(":method", "GET"),
    Field::from_static(":method", "POST"),
    Field::from_static(":path", "/"),
    Field::from_static(":path", "/index.html"),
    Field::from_static(":scheme", "http"),
    Field::from_static(":scheme", "https"),
    Field::from_static(":status", "200"),
    Field::from_static(":status", "204"),
    Field::from_static(":status", "206"),
    Field::from_static(":status", "304"),
    Field::from_static(":status", "400"),
    Field::from_static(":status", "404"),
    Field::from_static(":status", "500"),
    Field::from_static("accept-charset", ""),
    Field::from_static("accept-encoding", "gzip, deflate"),
    Field::from_static("accept-language", ""),
    Field::from_static("accept-ranges", ""),
    Field::from_static("accept", ""),
    Field::from_static("access-control-allow-origin", ""),
    Field::from_static("age", ""),
    Field::from_static("allow", ""),
    Field::from_static("authorization", ""),
    Field::from_static("cache-control", ""),
    Field::from_static("content-disposition", ""),
    Field::from_static("content-encoding", ""),
    Field::from_static("content-language", ""),
    Field::from_static("content-length", ""),
    Field::from_static("content-location", ""),
    Field::from_static("content-range", ""),
    Field::from_static("content-type", ""),
    Field::from_static("cookie", ""),
    Field::from_static("date", ""),
    Field::from_static("etag", ""),
    Field::from_static("expect", ""),
    Field::from_static("expires", ""),
    Field::from_static("from", ""),
    Field::from_static("host", ""),
    Field::from_static("if-match", ""),
    Field::from_static("if-modified-since", ""),
    Field::from_static("if-none-match", ""),
    Field::from_static("if-range", ""),
    Field::from_static("if-unmodified-since", ""),
    Field::from_static("last-modified", ""),
    Field::from_static("link", ""),
    Field::from_static("location", ""),
    Field::from_static("max-forwards", ""),
    Field::from_static("proxy-authenticate", ""),
    Field::from_static("proxy-authorization", ""),
    Field::from_static("range", ""),
    Field::from_static("referer", ""),
    Field::from_static("refresh", ""),
    Field::from_static("retry-after", ""),
    Field::from_static("server", ""),
    Field::from_static("set-cookie", ""),
    Field::from_static("strict-transport-security", ""),
    Field::from_static("transfer-encoding", ""),
    Field::from_static("user-agent", ""),
    Field::from_static("vary", ""),
    Field::from_static("via", ""),
    Field::from_static("www-authenticate", ""),
];

/// The size that both sides assume until one announces another.
pub const SIZE_DEFAULT: usize = 4096;

#[derive(Debug)]
pub struct Table {
    /// The newest entry is the first.
    entries: VecDeque<Field>,
    size: usize,
    size_max: usize,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            entries: VecDeque::new(),
            size: 0,
            size_max: SIZE_DEFAULT,
        }
    }
}

impl Table {
    pub fn get(&self, index: usize) -> Option<&Field> {
        let index = index.checked_sub(1)?;
        match index.checked_sub(STATIC.len()) {
            None => Some(&STATIC[index]),
            Some(index) => self.entries.get(index),
        }
    }

    pub fn insert(&mut self, field: Field) {
        let size = field.size();
        self.evict(self.size_max.saturating_sub(size));
        // A field that is larger than the table empties it.
        if size <= self.size_max {
            self.size += size;
            self.entries.push_front(field);
        }
    }

    pub fn resize(&mut self, size_max: usize) {
        self.size_max = size_max;
        self.evict(size_max);
    }

    fn evict(&mut self, size_max: usize) {
        while self.size > size_max
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}
