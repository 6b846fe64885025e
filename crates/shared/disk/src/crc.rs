//! CRC-32C, the checksum of pages, log records and etcd's hashes.
//!
//! Appending n bytes multiplies a CRC by x^(8n), modulo the CRC's polynomial. [`Piece`] takes that factor from a table.
//! The library derives it from matrices in every call, which is too slow for each leaf of a database.

use std::ops::Range;

use crc_fast::{CrcAlgorithm, Digest};

pub fn of(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC of earlier bytes with the CRC `crc`, followed by `bytes`.
pub fn append(crc: u32, bytes: &[u8]) -> u32 {
    // The library takes the register's state, which is the complement of the CRC.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Polynomials are reflected: the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// The inverse of x.
const X_INVERSE: u32 = (ONE ^ POLYNOMIAL) << 1 | 1;

/// `powers[place][digit]` is the factor for `digit * 256^place` bytes.
type Powers = [[u32; 256]; 8];
static APPEND_FACTORS: Powers = powers(ONE >> 1);
static REMOVE_FACTORS: Powers = powers(X_INVERSE);

const fn powers(bit_factor: u32) -> Powers {
    let square = multiply(bit_factor, bit_factor);
    let fourth = multiply(square, square);
    let (mut powers, mut place, mut unit) = ([[ONE; 256]; 8], 0, multiply(fourth, fourth));
    while place < powers.len() {
        let mut digit = 1;
        while digit < 256 {
            powers[place][digit] = multiply(powers[place][digit - 1], unit);
            digit += 1;
        }
        unit = multiply(powers[place][255], unit);
        place += 1;
    }
    powers
}

/// Multiplies a CRC by the factor for this many bytes.
fn shift(crc: u32, bytes: u64, powers: &Powers) -> u32 {
    let digits = bytes
        .to_le_bytes()
        .into_iter()
        .zip(powers)
        .filter(|(digit, _)| *digit > 0);
    digits.fold(crc, |crc, (digit, factors)| multiply(factors[usize::from(digit)], crc))
}

/// The remainder of each byte, multiplied by x^8.
const BYTE_REMAINDERS: &[u32; 256] = &{
    let (mut remainders, mut byte) = ([0; 256], 0);
    while byte < 256 {
        let (mut remainder, mut bit) = (byte as u32, 0);
        while bit < 8 {
            remainder = (remainder >> 1) ^ (POLYNOMIAL * (remainder & 1));
            bit += 1;
        }
        remainders[byte] = remainder;
        byte += 1;
    }
    remainders
};

const fn multiply(a: u32, b: u32) -> u32 {
    // Integers are multiplied with every fourth bit of each factor. Their carries end in the gaps, which are cleared.
    const FOURTHS: u64 = 0x1111_1111_1111_1111;
    let (mut product, mut pair) = (0, 0);
    while pair < 16 {
        let (i, j) = (pair / 4, pair % 4);
        product ^= ((a as u64 & FOURTHS << i) * (b as u64 & FOURTHS << j)) & FOURTHS << ((i + j) % 4);
        pair += 1;
    }

    // The product has 63 bits. Its lower half holds the powers from x^32, which are reduced.
    let (mut product, mut byte) = (product << 1, 0);
    while byte < 4 {
        product = (product >> 8) ^ BYTE_REMAINDERS[product as u8 as usize] as u64;
        byte += 1;
    }
    product as u32
}

/// The CRC and the length of consecutive bytes. Pieces can be computed in any order, and joined afterwards.
#[derive(Debug, Default, Clone, Copy)]
pub struct Piece {
    crc: u32,
    len: u64,
}

impl Piece {
    /// A part of `bytes`, whose CRC is `crc`. Reads only the part or only the rest, whichever is shorter.
    pub fn within(bytes: &[u8], crc: u32, part: Range<usize>) -> Piece {
        let (head, tail, len) = (&bytes[..part.start], &bytes[part.end..], part.len() as u64);
        let crc = if part.len() <= head.len() + tail.len() {
            of(&bytes[part])
        } else {
            let without_tail = shift(crc ^ of(tail), tail.len() as u64, &REMOVE_FACTORS);
            without_tail ^ shift(of(head), len, &APPEND_FACTORS)
        };
        Piece { crc, len }
    }

    pub fn append(&mut self, bytes: &[u8]) {
        self.crc = append(self.crc, bytes);
        self.len += bytes.len() as u64;
    }

    pub fn append_piece(&mut self, next: Piece) {
        self.crc = next.after(self.crc);
        self.len += next.len;
    }

    /// The CRC of earlier bytes with the CRC `crc`, followed by this piece.
    pub fn after(self, crc: u32) -> u32 {
        shift(crc, self.len, &APPEND_FACTORS) ^ self.crc
    }
}

/// Stored data has these checksums, so they are compared with a second library.
#[cfg(test)]
mod tests {
    use super::*;

    fn bytes() -> Vec<u8> {
        (0..70_000).map(|n| (n % 251) as u8).collect()
    }

    #[test]
    fn matches_another_library_at_every_length_and_alignment() {
        assert_eq!(of(b"123456789"), 0xe306_9283);
        let bytes = bytes();
        for len in (0..2100).chain([4096, 16_384, 65_537]) {
            for start in [0, 1, 7, 8, 33, 63] {
                let (earlier, part) = (len as u32 * 977, &bytes[start..][..len]);
                assert_eq!(
                    append(earlier, part),
                    crc32c::crc32c_append(earlier, part),
                    "{len} at {start}"
                );
            }
        }
    }

    #[test]
    fn joined_pieces_have_the_crc_of_the_whole() {
        let bytes = bytes();
        for len in [0, 1, 255, 256, 257, 65_536, 69_999, 70_000] {
            let (head, tail) = bytes.split_at(bytes.len() - len);
            let (mut first, mut second) = (Piece::default(), Piece::default());
            first.append(head);
            second.append(tail);
            assert_eq!(second.after(of(head)), of(&bytes), "{len}");
            first.append_piece(second);
            assert_eq!(first.after(9), append(9, &bytes), "{len}");
        }
    }

    #[test]
    fn part_has_the_same_crc_as_if_it_were_read() {
        let bytes = bytes();
        for head in [0, 1, 16, 255, 256, 30_000] {
            for tail in [0, 1, 255, 256, 4095, 40_000] {
                let part = head..bytes.len() - tail;
                let piece = Piece::within(&bytes, of(&bytes), part.clone());
                assert_eq!(piece.after(9), crc32c::crc32c_append(9, &bytes[part]), "{head}, {tail}");
            }
        }
    }

    #[test]
    fn joins_huge_pieces_like_another_library() {
        for len in (0..40)
            .flat_map(|bit| [1_u64 << bit, (3 << bit) + 17])
            .chain([0xfedc_ba98])
        {
            let (earlier, crc) = (0x1234_5678 ^ len as u32, 0x9abc_def0);
            let expected = crc32c::crc32c_combine(earlier, crc, len as usize);
            assert_eq!(Piece { crc, len }.after(earlier), expected, "{len} bytes");
        }
    }
}
