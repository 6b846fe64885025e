//! Decodes header blocks.

use std::ptr;

use bytes::Bytes;

use super::table::{SIZE_DEFAULT, Table};
use super::{Field, huffman};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a header block ends within a field")]
    Truncated,
    #[error("a header block has an integer that is too large")]
    Integer,
    #[error("a header block uses an index that is not in the table")]
    Index,
    #[error("a header block has an invalid Huffman code")]
    Huffman,
    #[error("a header block resizes the table beyond its limit or after the first field")]
    TableSize,
}

/// The fields of a header block, up to a limit.
#[derive(Debug, Default)]
pub struct Fields {
    pub list: Vec<Field>,
    /// More fields followed, but the list has reached its limit.
    pub is_truncated: bool,
    /// The list equals the one before it. May be `false` for equal lists.
    pub is_repeated: bool,
}

impl Fields {
    /// The requests of a client have mostly the same fields, which need not be cloned again.
    fn set(&mut self, at: usize, field: &Field) {
        let is_same = |old: &Field| ptr::eq(&*old.name, &*field.name) && ptr::eq(&*old.value, &*field.value);
        match self.list.get_mut(at) {
            Some(old) if is_same(old) => return,
            Some(old) => *old = field.clone(),
            None => self.list.push(field.clone()),
        }
        self.is_repeated = false;
    }
}

#[derive(Debug, Default)]
pub struct Decoder {
    table: Table,
    /// Reused for every Huffman string.
    text: Vec<u8>,
}

impl Decoder {
    /// Decodes a complete header block and replaces `fields` with it. Fields beyond `size_max` are decoded, because
    /// they may change the table, but not kept.
    ///
    /// # Errors
    /// The table is unusable from then on: close the connection.
    pub fn decode(&mut self, block: &[u8], size_max: usize, fields: &mut Fields) -> Result<(), Error> {
        fields.is_truncated = false;
        // The caller need not parse a list that equals the previous one. `set` clears this flag if a field differs.
        fields.is_repeated = true;

        let (mut input, mut size, mut count) = (block, 0, 0);
        let mut can_resize = true;
        while let Some(&first) = input.first() {
            let literal;
            let field = match first {
                // A field from the table.
                0x80.. => {
                    let index = integer(&mut input, 7)?;
                    self.table.get(index).ok_or(Error::Index)?
                }
                // A literal field that is added to the table.
                0x40..0x80 => {
                    literal = self.literal(&mut input, 6)?;
                    self.table.insert(literal.clone());
                    &literal
                }
                // A table size update, which HPACK allows only before the block's first field.
                0x20..0x40 => {
                    let table_size = integer(&mut input, 5)?;
                    // We never announce a table size, so the default is the limit.
                    if !can_resize || table_size > SIZE_DEFAULT {
                        return Err(Error::TableSize);
                    }
                    self.table.resize(table_size);
                    continue;
                }
                // A literal field that is not added to the table.
                0..0x20 => {
                    literal = self.literal(&mut input, 4)?;
                    &literal
                }
            };
            can_resize = false;

            size += field.size();
            if size <= size_max {
                fields.set(count, field);
                count += 1;
            } else {
                fields.is_truncated = true;
            }
        }

        fields.is_repeated &= count == fields.list.len();
        fields.list.truncate(count);
        Ok(())
    }

    /// A field whose value, and maybe name, is spelled out.
    fn literal(&mut self, input: &mut &[u8], prefix_bits: u32) -> Result<Field, Error> {
        let name = match integer(input, prefix_bits)? {
            0 => self.string(input)?,
            index => self.table.get(index).ok_or(Error::Index)?.name.clone(),
        };
        let value = self.string(input)?;
        Ok(Field { name, value })
    }

    fn string(&mut self, input: &mut &[u8]) -> Result<Bytes, Error> {
        let is_encoded = input.first().is_some_and(|first| first & 0x80 != 0);
        let len = integer(input, 7)?;
        let (string, rest) = input.split_at_checked(len).ok_or(Error::Truncated)?;
        *input = rest;
        if !is_encoded {
            return Ok(Bytes::copy_from_slice(string));
        }
        self.text.clear();
        huffman::decode(string, &mut self.text)?;
        Ok(Bytes::copy_from_slice(&self.text))
    }
}

/// An integer that starts in the lowest bits of the next byte (RFC 7541, section 5.1).
fn integer(input: &mut &[u8], prefix_bits: u32) -> Result<usize, Error> {
    let mut next = || {
        let (byte, rest) = input.split_first().ok_or(Error::Truncated)?;
        *input = rest;
        Ok::<_, Error>(usize::from(*byte))
    };
    let mask = (1 << prefix_bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Ok(value);
    }
    // Four more bytes are enough for any length that fits into a block.
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Error::Integer)
}
