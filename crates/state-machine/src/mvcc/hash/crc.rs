//! CRC-32C values of pieces, which can be computed in any order and joined afterwards.
//!
//! Appending n bytes multiplies a CRC by x^(8n), modulo the CRC's polynomial. `crc32c::crc32c_combine` derives that
//! factor from matrices in every call, which is too slow for each leaf of a database.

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

/// The CRC and the length of consecutive bytes.
#[derive(Debug, Default)]
pub(super) struct Piece {
    crc: u32,
    len: u64,
}

impl Piece {
    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.len += bytes.len() as u64;
    }

    /// The CRC of earlier bytes with the CRC `crc`, followed by this piece.
    pub(super) fn after(&self, crc: u32) -> u32 {
        let digits = self.len.to_le_bytes().into_iter().zip(&FACTORS);
        digits.fold(crc, |crc, (digit, factors)| multiply(factors[usize::from(digit)], crc)) ^ self.crc
    }
}

impl bolt::Summary for Piece {
    fn heap_bytes(&self) -> usize {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_pieces_have_the_crc_of_the_whole() {
        let bytes: Vec<u8> = (0..70_000).map(|n| (n % 251) as u8).collect();
        for len in [0, 1, 255, 256, 257, 65_536, 69_999, 70_000] {
            let (head, tail) = bytes.split_at(bytes.len() - len);
            let mut piece = Piece::default();
            piece.append(tail);
            assert_eq!(piece.after(crc32c::crc32c(head)), crc32c::crc32c(&bytes), "{len}");
        }
        let huge = Piece {
            crc: 7,
            len: 0xfedc_ba98,
        };
        assert_eq!(huge.after(9), crc32c::crc32c_combine(9, 7, 0xfedc_ba98));
    }
}
