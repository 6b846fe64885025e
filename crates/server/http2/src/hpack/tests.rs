//! Examples of RFC 7541, and blocks that are no valid ones.

use bytes::BytesMut;

use super::*;

fn decode(decoder: &mut Decoder, hex: &str) -> Result<Vec<String>, Error> {
    let digits: String = hex.split_whitespace().collect();
    let block: Vec<u8> = (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex"))
        .collect();
    let mut fields = Fields::default();
    decoder.decode(&block, usize::MAX, &mut fields)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(fields
        .list
        .iter()
        .map(|field| format!("{}: {}", text(&field.name), text(&field.value)))
        .collect())
}

/// RFC 7541, appendices C.3 and C.4: the same requests without and with Huffman codes.
#[test]
fn decodes_the_requests_of_the_rfc() {
    for blocks in [
        [
            "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
            "8286 84be 5808 6e6f 2d63 6163 6865",
            "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
        ],
        [
            "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
            "8286 84be 5886 a8eb 1064 9cbf",
            "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
        ],
    ] {
        let mut decoder = Decoder::default();
        let authority = ":authority: www.example.com";
        assert_eq!(
            decode(&mut decoder, blocks[0]).unwrap(),
            [":method: GET", ":scheme: http", ":path: /", authority]
        );
        assert_eq!(
            decode(&mut decoder, blocks[1]).unwrap(),
            [
                ":method: GET",
                ":scheme: http",
                ":path: /",
                authority,
                "cache-control: no-cache"
            ]
        );
        assert_eq!(
            decode(&mut decoder, blocks[2]).unwrap(),
            [
                ":method: GET",
                ":scheme: https",
                ":path: /index.html",
                authority,
                "custom-key: custom-value"
            ]
        );
    }
}

/// RFC 7541, appendix C.6, where a table of 256 bytes loses its oldest entries.
#[test]
fn evicts_the_oldest_fields() {
    let mut decoder = Decoder::default();
    let first = "3fe101 4882 6402 5885 aec3 771a 4b61 96d0 7abe 9410 54d4 44a8 2005 9504 0b81 66e0 82a6 2d1b ff6e 919d 29ad 1718 \
                 63c7 8f0b 97c8 e9ae 82ae 43d3";
    let date = "date: Mon, 21 Oct 2013 20:13:21 GMT";
    let location = "location: https://www.example.com";
    assert_eq!(
        decode(&mut decoder, first).unwrap(),
        [":status: 302", "cache-control: private", date, location]
    );
    let second = decode(&mut decoder, "4883 640e ff c1 c0 bf").unwrap();
    assert_eq!(second, [":status: 307", "cache-control: private", date, location]);
    assert_eq!(
        decode(&mut decoder, "c2"),
        Err(Error::Index),
        "the first status was evicted"
    );
}

#[test]
fn rejects_invalid_blocks() {
    for (hex, error) in [
        ("80", Error::Index),
        ("be", Error::Index),
        ("ff", Error::Truncated),
        ("ffffffffff0f", Error::Integer),
        ("00", Error::Truncated),
        ("0005 61", Error::Truncated),
        ("3fe21f", Error::TableSize),
        ("82 20", Error::TableSize),
        // Padding of a whole byte, with zeros, and the symbol for the end of strings.
        ("0081 ff 00", Error::Huffman),
        ("0081 00 00", Error::Huffman),
        ("0084 ffffffff 00", Error::Huffman),
    ] {
        assert_eq!(decode(&mut Decoder::default(), hex), Err(error), "{hex}");
    }
}

#[test]
fn keeps_no_more_fields_than_allowed() {
    let mut decoder = Decoder::default();
    let mut fields = Fields::default();
    decoder.decode(&[0x82, 0x86, 0x84], 80, &mut fields).unwrap();
    assert_eq!((fields.list.len(), fields.is_truncated), (1, true));
}

#[test]
fn the_decoder_understands_the_encoder() {
    let ok: [(&[u8], &[u8]); 3] = [
        (b":status", b"200"),
        (b"content-type", b"application/grpc"),
        (b"grpc-status", b"0"),
    ];
    let long = vec![b'x'; 5000];
    let error: [(&[u8], &[u8]); 3] = [(b":status", b"431"), (b"grpc-message", &long), (b"grpc-status", b"0")];
    let mut encoder = Encoder::default();
    let mut decoder = Decoder::default();
    let mut sizes = Vec::new();
    for (round, table_size) in [None, None, Some(1000), Some(100), None, Some(5000)]
        .into_iter()
        .enumerate()
    {
        if let Some(size) = table_size {
            encoder.set_table_size(size);
        }
        for expected in [ok, error] {
            let mut block = BytesMut::new();
            encoder.encode(expected, &mut block);
            let mut fields = Fields::default();
            decoder.decode(&block, usize::MAX, &mut fields).unwrap();
            let fields: Vec<(&[u8], &[u8])> = fields
                .list
                .iter()
                .map(|field| (&field.name[..], &field.value[..]))
                .collect();
            assert_eq!(fields, expected, "round {round}");
            sizes.push(block.len());
        }
    }
    assert_eq!(sizes[2], 3, "known fields take a byte each");
}
