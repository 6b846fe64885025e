//! Header compression (RFC 7541).

mod decoder;
mod encoder;
mod huffman;
mod table;

use bytes::Bytes;

pub use decoder::{Decoder, Error, Fields};
pub use encoder::Encoder;

/// Names are in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    pub name: Bytes,
    pub value: Bytes,
}

impl Field {
    pub const fn from_static(name: &'static str, value: &'static str) -> Field {
        Field {
            name: Bytes::from_static(name.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
        }
    }

    /// The size by which tables and lists are limited (RFC 7541, section 4.1).
    pub fn size(&self) -> usize {
        self.name.len() + self.value.len() + 32
    }
}

#[cfg(test)]
mod tests;
