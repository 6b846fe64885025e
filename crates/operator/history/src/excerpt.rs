//! The changes of some keys, in a file. It is a sequence of parts, each from one source and complete in itself.
//!
//! The format is not stored anywhere. It is the output of the pod that reads a store for the command line.

use crate::Filter;
use archive::{Change, Error, Sink};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;

const PART: u8 = b'P';
const CHANGE: u8 = b'C';
/// Kind and length of a frame.
const FRAME_HEADER: usize = 5;

#[derive(Clone, PartialEq, Message)]
pub struct Part {
    /// Human-readable description.
    #[prost(string, tag = "1")]
    pub source: String,
    /// 0 if it is unknown.
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
    /// The part has the state of every revision from `first` to `last`.
    #[prost(int64, tag = "3")]
    pub first: i64,
    #[prost(int64, tag = "4")]
    pub last: i64,
}

/// Writes the changes that match a filter.
pub struct Writer {
    filter: Filter,
    out: BufWriter<File>,
}

impl Writer {
    /// Appends to `file`.
    pub fn new(filter: &Filter, mut file: File) -> Result<Writer, Error> {
        file.seek(std::io::SeekFrom::End(0))?;
        Ok(Writer {
            filter: filter.clone(),
            out: BufWriter::with_capacity(1 << 18, file),
        })
    }

    pub fn filter(&self) -> &Filter {
        &self.filter
    }

    pub fn start_part(&mut self, part: &Part) -> Result<(), Error> {
        self.frame(PART, &part.encode_to_vec())
    }

    fn frame(&mut self, kind: u8, content: &[u8]) -> Result<(), Error> {
        self.out.write_all(&[kind])?;
        self.out.write_all(&(content.len() as u32).to_be_bytes())?;
        Ok(self.out.write_all(content)?)
    }

    pub fn finish(mut self) -> Result<(), Error> {
        Ok(self.out.flush()?)
    }
}

impl Sink for Writer {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        if !change.is_bump() && self.filter.matches(&change.key) {
            self.frame(CHANGE, &change.encode_to_vec())
        } else {
            Ok(())
        }
    }
}

/// The position of a change in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offset(u64);

/// The keys that exist at one revision.
pub type State = BTreeMap<Bytes, Offset>;

#[derive(Debug)]
pub struct Excerpt {
    file: File,
    pub parts: Vec<Part>,
    /// Where the changes of each part start and end.
    spans: Vec<(u64, u64)>,
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Malformed(format!(
        "the history cannot be read ({error}): use a plugin with the operator's version"
    ))
}

fn parse_header([kind, length @ ..]: [u8; FRAME_HEADER]) -> (u8, usize) {
    (kind, u32::from_be_bytes(length) as usize)
}

fn read_frame(from: &mut impl Read) -> Result<(u8, Bytes), Error> {
    let mut header = [0; FRAME_HEADER];
    from.read_exact(&mut header)?;
    let (kind, length) = parse_header(header);
    let mut content = Vec::with_capacity(length.min(1 << 20));
    if from.take(length as u64).read_to_end(&mut content)? == length {
        Ok((kind, content.into()))
    } else {
        Err(malformed("it is truncated"))
    }
}

impl Excerpt {
    pub fn open(mut file: File) -> Result<Excerpt, Error> {
        file.rewind()?;
        let (mut parts, mut spans, mut end) = (Vec::new(), Vec::<(u64, u64)>::new(), 0);
        let mut reader = BufReader::with_capacity(1 << 18, &file);
        while !reader.fill_buf()?.is_empty() {
            let (kind, content) = read_frame(&mut reader)?;
            end += (FRAME_HEADER + content.len()) as u64;
            match (kind, spans.last_mut()) {
                (CHANGE, Some(span)) => span.1 = end,
                (PART, _) => {
                    parts.push(Part::decode(content).map_err(malformed)?);
                    spans.push((end, end));
                }
                _ => return Err(malformed("unknown frame")),
            }
        }
        Ok(Excerpt { file, parts, spans })
    }

    /// Visits the changes of a part. Those of one key are in order.
    pub(crate) fn for_each(&self, part: usize, visit: &mut dyn FnMut(Offset, Change)) -> Result<(), Error> {
        let (mut at, end) = self.spans.get(part).copied().unwrap_or_default();
        let mut reader = BufReader::with_capacity(1 << 18, &self.file);
        reader.seek(std::io::SeekFrom::Start(at))?;
        while at < end {
            let (_, content) = read_frame(&mut reader)?;
            let offset = Offset(at);
            at += (FRAME_HEADER + content.len()) as u64;
            visit(offset, Change::decode(content).map_err(malformed)?);
        }
        Ok(())
    }

    pub fn change(&self, Offset(at): Offset) -> Result<Change, Error> {
        let mut header = [0; FRAME_HEADER];
        self.file.read_exact_at(&mut header, at)?;
        let mut content = vec![0; parse_header(header).1];
        self.file.read_exact_at(&mut content, at + FRAME_HEADER as u64)?;
        Change::decode(Bytes::from(content)).map_err(malformed)
    }

    pub fn state(&self, part: usize, revision: i64) -> Result<State, Error> {
        let mut state = State::new();
        self.for_each(part, &mut |offset, change| {
            if change.revision > revision {
            } else if change.deleted {
                state.remove(&change.key);
            } else if let Some(known) = state.get_mut(&change.key) {
                *known = offset;
            } else {
                // A slice would keep the value in memory.
                state.insert(Bytes::copy_from_slice(&change.key), offset);
            }
        })?;
        Ok(state)
    }

    /// Returns the changes that restores have made, which no watch reports. They are the differences between the last
    /// state of one cluster id and the first state of the next. Each has the revision at which the restored cluster
    /// started.
    pub fn restorations(&self) -> Result<Vec<Change>, Error> {
        let mut changes = Vec::new();
        for (index, pair) in self.parts.windows(2).enumerate() {
            let (before, after) = (&pair[0], &pair[1]);
            let are_ids_known = before.cluster_id != 0 && after.cluster_id != 0;
            if !are_ids_known || before.cluster_id == after.cluster_id {
                continue;
            }

            let (mut old_state, revision) = (self.state(index, before.last)?, after.first);
            for (key, offset) in self.state(index + 1, revision)? {
                let new = self.change(offset)?;
                let old = old_state.remove(&key).map(|old| self.change(old)).transpose()?;
                let differs = old.is_none_or(|old| old.revision != new.revision);
                // A value from after the previous cluster's last revision was not restored. It is an ordinary write,
                // whose history was compacted.
                if new.revision <= before.last && differs {
                    changes.push(Change {
                        revision,
                        time: 0,
                        ..new
                    });
                }
            }

            // The remaining keys did not survive the restore.
            changes.extend(old_state.into_keys().map(|key| Change {
                key,
                revision,
                deleted: true,
                ..Change::default()
            }));
        }
        Ok(changes)
    }

    /// The newest `limit` changes of all parts, oldest first, and whether there are older ones.
    pub fn newest(&self, limit: usize) -> Result<(Vec<Change>, bool), Error> {
        let (mut kept, mut has_more) = (BTreeMap::new(), false);
        for part in 0..self.parts.len() {
            self.for_each(part, &mut |offset, change| {
                // Parts overlap, and only the archive knows the time.
                let known = kept
                    .entry((change.revision, change.key.to_vec(), change.version))
                    .or_insert(offset);
                if change.time != 0 {
                    *known = offset;
                }
                if kept.len() > limit {
                    has_more = kept.pop_first().is_some();
                }
            })?;
        }
        let changes = kept.into_values().map(|offset| self.change(offset));
        Ok((changes.collect::<Result<_, _>>()?, has_more))
    }
}
