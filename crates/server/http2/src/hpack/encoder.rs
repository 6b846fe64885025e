//! Encodes header blocks.

use bytes::{BufMut, BytesMut};

use super::Field;
use super::table::SIZE_DEFAULT;

/// Every response has these, so they are put into the client's table once and take a byte each from then on. No other
/// field enters the table: their positions never change.
static INDEXED: [Field; 2] = [
    Field::from_static("content-type", "application/grpc"),
    Field::from_static("grpc-status", "0"),
];
/// The room that they need.
const INDEXED_BYTES: usize = 256;
/// The first index of the dynamic table.
const DYNAMIC: usize = 62;
const STATUS: &[u8] = b":status";
/// Indices of the static table.
const STATUSES: [(&[u8], u8); 7] = [
    (b"200", 8),
    (b"204", 9),
    (b"206", 10),
    (b"304", 11),
    (b"400", 12),
    (b"404", 13),
    (b"500", 14),
];

#[derive(Debug, Default)]
pub struct Encoder {
    /// Indices into [`INDEXED`], in the order in which they entered the table.
    inserted: Vec<usize>,
    /// The client's table is too small for them.
    is_disabled: bool,
    /// A new table size that the next block announces.
    resized: Option<usize>,
}

impl Encoder {
    /// The client limits the table (SETTINGS_HEADER_TABLE_SIZE).
    pub fn set_table_size(&mut self, size_max: usize) {
        if size_max < INDEXED_BYTES {
            self.is_disabled = true;
            self.inserted.clear();
            self.resized = Some(0);
        } else if size_max < SIZE_DEFAULT && !self.is_disabled {
            self.resized = Some(size_max);
        }
    }

    pub fn encode<'a>(&mut self, fields: impl IntoIterator<Item = (&'a [u8], &'a [u8])>, output: &mut BytesMut) {
        if let Some(size) = self.resized.take() {
            integer(output, 0x20, 5, size);
        }
        for (name, value) in fields {
            self.field(name, value, output);
        }
    }

    fn field(&mut self, name: &[u8], value: &[u8], output: &mut BytesMut) {
        if name == STATUS
            && let Some((_, index)) = STATUSES.iter().find(|(status, _)| *status == value)
        {
            output.put_u8(0x80 | index);
            return;
        }
        let is_indexed = |field: &Field| field.name == name && field.value == value;
        let Some(known) = INDEXED.iter().position(is_indexed).filter(|_| !self.is_disabled) else {
            literal(output, 0, name, value);
            return;
        };
        match self.inserted.iter().position(|inserted| *inserted == known) {
            // The newest entry has the lowest index.
            Some(at) => integer(output, 0x80, 7, DYNAMIC + self.inserted.len() - 1 - at),
            None => {
                self.inserted.push(known);
                literal(output, 0x40, name, value);
            }
        }
    }
}

fn literal(output: &mut BytesMut, kind: u8, name: &[u8], value: &[u8]) {
    output.put_u8(kind);
    for text in [name, value] {
        integer(output, 0, 7, text.len());
        output.put_slice(text);
    }
}

/// Writes an integer into the lowest bits of a byte and, if it is larger, into the following ones.
fn integer(output: &mut BytesMut, first: u8, prefix_bits: u32, value: usize) {
    let mask = (1 << prefix_bits) - 1;
    if value < mask {
        output.put_u8(first | value as u8);
        return;
    }
    output.put_u8(first | mask as u8);
    let mut rest = value - mask;
    while rest >= 0x80 {
        output.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    output.put_u8(rest as u8);
}
