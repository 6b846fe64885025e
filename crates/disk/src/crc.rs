//! CRC-32C, the checksum of pages, log records and etcd's hashes.
//!
//! Appending n bytes multiplies a CRC by x^(8n), modulo the CRC's polynomial. [`Piece`] takes that factor from a table.
//! The library derives it from matrices in every call, which is too slow for each leaf of a database.

use crc_fast::{CrcAlgorithm, Digest};

pub fn of(bytes: &[u8]) -> u32 {
    append(0, bytes)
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

/// `FACTORS[place][digit]` is the factor for `digit * 256^place` bytes.
static FACTORS: [[u32; 256]; 8] = {
    let mut factors = [[ONE; 256]; 8];
    let (mut place, mut unit) = (0, ONE >> 8);
    while place < factors.len() {
        let mut digit = 1;
        while digit < 256 {
            factors[place][digit] = multiply(factors[place][digit - 1], unit);
            digit += 1;
        }
        unit = multiply(factors[place][255], unit);
        place += 1;
    }
    factors
};

const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        a <<= 1;
        b = (b >> 1) ^ (POLYNOMIAL * (b & 1));
    }
    product
}

/// The CRC and the length of consecutive bytes. Pieces can be computed in any order, and joined afterwards.
#[derive(Debug, Default, Clone, Copy)]
pub struct Piece {
    crc: u32,
    len: u64,
}

impl Piece {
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
        let digits = self.len.to_le_bytes().into_iter().zip(&FACTORS);
        digits.fold(crc, |crc, (digit, factors)| multiply(factors[usize::from(digit)], crc)) ^ self.crc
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
