//! Segments of a continuous backup, their names, and the values in them.

use archive::segment::{self, Writer};
use archive::{Change, Segment, Timeline, TimelineId};
use history::display::Content;

/// `data[0]` selects what the rest is: a block, the blocks of a file, a whole file, a listing, or a value.
pub fn segment(data: &[u8]) {
    let Some((kind, rest)) = data.split_first() else { return };
    let (timeline, name) = (
        TimelineId::default(),
        Segment {
            last: 2,
            ..Segment::default()
        },
    );
    let header = Writer::default()
        .finish(timeline, &name, (0, 0))
        .expect("an empty segment");
    let file = match kind % 5 {
        0 => {
            let block = zstd::bulk::compress(rest, 1).expect("compresses");
            [&header[..], &(block.len() as u32).to_be_bytes(), &block].concat()
        }
        1 => [&header[..], rest].concat(),
        2 => rest.to_vec(),
        3 => {
            for timeline in Timeline::parse(String::from_utf8_lossy(rest).lines()) {
                drop((
                    timeline.merges(u64::MAX),
                    timeline.redundant(|_| true),
                    timeline.chain(0),
                ));
            }
            return;
        }
        _ => return drop(Content::new(b"", &rest.to_vec().into(), false).text()),
    };
    let mut changes: Vec<Change> = Vec::new();
    if segment::read(&file, timeline, &name, &mut changes).is_ok() {
        assert_eq!(changes.last().map(|change| change.revision), Some(name.last));
    }
}
