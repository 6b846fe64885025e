//! Encodes a request as a client with other protobuf definitions would: with unknown and mistyped fields at any level.

use prost::Message as _;
use prost::encoding::encode_varint;
use prost_reflect::{DynamicMessage, Kind, ReflectMessage as _, Value};

use super::generate::Rng;

/// Go reads the same request from the result.
pub fn scramble(message: &DynamicMessage, rng: &mut Rng) -> Vec<u8> {
    let mut encoded = Vec::new();
    add_foreign_field(message, rng, &mut encoded);
    for (field, value) in message.fields() {
        if !matches!(field.kind(), Kind::Message(_)) {
            let mut single = DynamicMessage::new(message.descriptor());
            single.set_field(&field, value.clone());
            encoded.extend(single.encode_to_vec());
            continue;
        }
        let values = value.as_list().unwrap_or(std::slice::from_ref(value));
        for nested in values.iter().filter_map(Value::as_message) {
            let nested = scramble(nested, rng);
            encode_varint(u64::from(field.number()) << 3 | 2, &mut encoded);
            encode_varint(nested.len() as u64, &mut encoded);
            encoded.extend(nested);
        }
    }
    add_foreign_field(message, rng, &mut encoded);
    encoded
}

/// Sometimes adds a field that the message does not have, or not with that wire type.
fn add_foreign_field(message: &DynamicMessage, rng: &mut Rng, encoded: &mut Vec<u8>) {
    let number = rng.pick(&[1, 2, 3, 4, 5, 6, 7, 8, 64, 100, (1 << 29) - 1]);
    let wire_type = rng.pick(&[0, 0, 1, 2, 2, 3, 5]);
    let declared = message.descriptor().get_field(number).map(|field| match field.kind() {
        Kind::Message(_) | Kind::Bytes | Kind::String => 2,
        _ => 0,
    });
    // A list of numbers may be packed.
    let is_list = message
        .descriptor()
        .get_field(number)
        .is_some_and(|field| field.is_list());
    if !rng.one_in(4) || declared == Some(wire_type) || (is_list && wire_type == 2) {
        return;
    }
    let key = u64::from(number) << 3;
    encode_varint(key | wire_type, encoded);
    match wire_type {
        0 => encode_varint(rng.pick(&[0, 1, u64::MAX]), encoded),
        1 => encoded.extend([0xff; 8]),
        2 => encoded.extend(rng.pick(&[&b"\x00"[..], b"\x010", b"\x02\xff\xff"])),
        5 => encoded.extend([0xff; 4]),
        _ => {
            let depth = rng.pick(&[0, 1, 200]);
            encoded.extend([vec![0x0b; depth], vec![0x08, 1], vec![0x0c; depth]].concat());
            encode_varint(key | 4, encoded);
        }
    }
}
