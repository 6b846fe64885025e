//! The Huffman code of RFC 7541, appendix B.
//!
//! The code is canonical: sorted by length and symbol, codes are consecutive numbers. So the symbols in this order and
//! the number of codes of each length define it completely.

use super::Error;

/// The length of codes in bits, and how many there are.
const LENGTHS: [(u32, usize); 21] = [
    (5, 10),
    (6, 26),
    (7, 32),
    (8, 6),
    (10, 5),
    (11, 3),
    (12, 2),
    (13, 6),
    (14, 2),
    (15, 3),
    (19, 3),
    (20, 8),
    (21, 13),
    (22, 26),
    (23, 29),
    (24, 12),
    (25, 4),
    (26, 15),
    (27, 19),
    (28, 29),
    (30, 4),
];

/// All symbols in the order of their codes, without the last one, which marks the end of a string.
#[rustfmt::skip]
const SYMBOLS: [u8; 256] = [
    48, 49, 50, 97, 99, 101, 105, 111, 115, 116, 32, 37, 45, 46, 47, 51, 52, 53, 54, 55, 56, 57, 61, 65, 95, 98, 100,
    102, 103, 104, 108, 109, 110, 112, 114, 117, 58, 66, 67, 68, 69, 70, 71, 72, 73, 74, 75, 76, 77, 78, 79, 80, 81, 82,
    83, 84, 85, 86, 87, 89, 106, 107, 113, 118, 119, 120, 121, 122, 38, 42, 44, 59, 88, 90, 33, 34, 40, 41, 63, 39, 43,
    124, 35, 62, 0, 36, 64, 91, 93, 126, 94, 125, 60, 96, 123, 92, 195, 208, 128, 130, 131, 162, 184, 194, 224, 226,
    153, 161, 167, 172, 176, 177, 179, 209, 216, 217, 227, 229, 230, 129, 132, 133, 134, 136, 146, 154, 156, 160, 163,
    164, 169, 170, 173, 178, 181, 185, 186, 187, 189, 190, 196, 198, 228, 232, 233, 1, 135, 137, 138, 139, 140, 141,
    143, 147, 149, 150, 151, 152, 155, 157, 158, 165, 166, 168, 174, 175, 180, 182, 183, 188, 191, 197, 231, 239, 9,
    142, 144, 145, 148, 159, 171, 206, 215, 225, 236, 237, 199, 207, 234, 235, 192, 193, 200, 201, 202, 205, 210, 213,
    218, 219, 238, 240, 242, 243, 255, 203, 204, 211, 212, 214, 221, 222, 223, 241, 244, 245, 246, 247, 248, 250, 251,
    252, 253, 254, 2, 3, 4, 5, 6, 7, 8, 11, 12, 14, 15, 16, 17, 18, 19, 20, 21, 23, 24, 25, 26, 27, 28, 29, 30, 31, 127,
    220, 249, 10, 13, 22,
];

/// The codes of one length, with their bits moved to the top of 32.
#[derive(Clone, Copy)]
struct Row {
    bits: u32,
    first: u32,
    /// The first code that is longer, or all ones.
    end: u64,
    /// The index of the first symbol in [`SYMBOLS`].
    symbol: usize,
}

const ROWS: [Row; LENGTHS.len()] = rows();

const fn rows() -> [Row; LENGTHS.len()] {
    let mut rows = [Row {
        bits: 0,
        first: 0,
        end: 0,
        symbol: 0,
    }; LENGTHS.len()];
    let (mut first, mut symbol, mut at) = (0_u64, 0, 0);
    while at < LENGTHS.len() {
        let (bits, count) = LENGTHS[at];
        let end = first + ((count as u64) << (32 - bits));
        rows[at] = Row {
            bits,
            first: first as u32,
            end,
            symbol,
        };
        (first, symbol, at) = (end, symbol + count, at + 1);
    }
    rows
}

/// Appends the decoded string.
pub fn decode(encoded: &[u8], decoded: &mut Vec<u8>) -> Result<(), Error> {
    // The next `available` bits of the input are the lowest bits of `buffer`.
    let (mut buffer, mut available) = (0_u64, 0_u32);
    let mut input = encoded.iter();
    loop {
        while available <= 32
            && let Some(byte) = input.next()
        {
            buffer = buffer << 8 | u64::from(*byte);
            available += 8;
        }
        if available == 0 {
            return Ok(());
        }

        // The window is the next 32 bits, which is enough for the longest code. After the end of the input, it is
        // padded with ones, as strings are.
        let window = if available >= 32 {
            (buffer >> (available - 32)) as u32
        } else {
            let missing = 32 - available;
            (buffer << missing) as u32 | ((1_u64 << missing) - 1) as u32
        };

        // Each row covers the codes of one length, shortest first.
        let row = ROWS.iter().find(|row| u64::from(window) < row.end);
        let row = row.ok_or(Error::Huffman)?;
        if row.bits > available {
            // The remaining bits are not a whole code, so they are valid only as padding.
            let is_padding = available < 8 && window == u32::MAX;
            return if is_padding { Ok(()) } else { Err(Error::Huffman) };
        }

        let index = row.symbol + ((window - row.first) >> (32 - row.bits)) as usize;
        decoded.push(*SYMBOLS.get(index).ok_or(Error::Huffman)?);
        available -= row.bits;
        buffer &= (1 << available) - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The code of a symbol and its length.
    fn code(symbol: u8) -> (u32, u32) {
        let at = SYMBOLS
            .iter()
            .position(|other| *other == symbol)
            .expect("all bytes have a code");
        let row = ROWS
            .iter()
            .rev()
            .find(|row| row.symbol <= at)
            .expect("the first row starts at 0");
        ((row.first >> (32 - row.bits)) + (at - row.symbol) as u32, row.bits)
    }

    fn encode(text: &[u8]) -> Vec<u8> {
        let mut bits: String = text
            .iter()
            .map(|symbol| {
                let (code, len) = code(*symbol);
                format!("{code:0width$b}", width = len as usize)
            })
            .collect();
        while !bits.len().is_multiple_of(8) {
            bits.push('1');
        }
        let bytes = (0..bits.len()).step_by(8);
        bytes
            .map(|at| u8::from_str_radix(&bits[at..at + 8], 2).expect("bits"))
            .collect()
    }

    #[test]
    fn codes_match_the_rfc() {
        assert_eq!(code(b'0'), (0, 5));
        assert_eq!(code(b'&'), (0xf8, 8));
        assert_eq!(code(0), (0x1ff8, 13));
        assert_eq!(code(b'\n'), (0x3fff_fffc, 30));
        assert_eq!(code(255), (0x3ff_ffee, 26));
    }

    #[test]
    fn decodes_all_symbols_in_all_positions() {
        let all: Vec<u8> = (0..=255).collect();
        for start in 0..256 {
            for len in [1, 2, 3, 7, 256] {
                let text: Vec<u8> = all.iter().cycle().skip(start).take(len).copied().collect();
                let mut decoded = Vec::new();
                decode(&encode(&text), &mut decoded).unwrap();
                assert_eq!(decoded, text);
            }
        }
    }
}
