//! Reads protobuf messages as Go does. etcd copies the unknown fields of a client's request into the log, and a known
//! field with another wire type counts as unknown there. Our protobuf library rejects such a field.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};

const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const START_GROUP: u64 = 3;
const END_GROUP: u64 = 4;
const FIXED_32: u64 = 5;

/// Go's limit for nested messages.
const DEPTH_MAX: usize = 10_000;

/// A field of an encoded message.
struct Field<'a> {
    number: u64,
    wire_type: u64,
    /// Without the length of a length-delimited field. Empty for a group.
    value: &'a [u8],
}

/// Removes the first field of a message. Returns `None` if it is malformed.
fn take_field<'a>(data: &mut &'a [u8]) -> Option<Field<'a>> {
    let field = take_token(data)?;
    let mut open_groups = Vec::new();
    let (mut number, mut wire_type) = (field.number, field.wire_type);
    loop {
        if wire_type == START_GROUP {
            open_groups.push(number);
        } else if wire_type == END_GROUP && open_groups.pop() != Some(number) {
            return None;
        }
        if open_groups.is_empty() {
            return Some(field);
        }
        Field { number, wire_type, .. } = take_token(data)?;
    }
}

/// Like [`take_field`], but the start and the end of a group are fields of their own.
fn take_token<'a>(data: &mut &'a [u8]) -> Option<Field<'a>> {
    let key = decode_varint(data).ok()?;
    let (number, wire_type) = (key >> 3, key & 7);
    let len = match wire_type {
        VARINT => data.iter().position(|byte| *byte < 0x80)? + 1,
        FIXED_64 => 8,
        LENGTH_DELIMITED => usize::try_from(decode_varint(data).ok()?).ok()?,
        START_GROUP | END_GROUP => 0,
        FIXED_32 => 4,
        _ => return None,
    };
    let value = data.split_off(..len)?;
    (number != 0).then_some(Field {
        number,
        wire_type,
        value,
    })
}

/// The value of the first length-delimited field with this number.
pub(crate) fn find(mut data: &[u8], number: u64) -> Option<&[u8]> {
    let mut fields = std::iter::from_fn(|| take_field(&mut data));
    let found = fields.find(|field| field.number == number && field.wire_type == LENGTH_DELIMITED)?;
    Some(found.value)
}

/// Whether a message has a field with one of these numbers.
pub(crate) fn has_any(mut data: &[u8], numbers: &[u64]) -> bool {
    std::iter::from_fn(|| take_field(&mut data)).any(|field| numbers.contains(&field.number))
}

/// The fields of each message, by its full name, number and wire type. The value is the name of a nested message.
type Schema = HashMap<String, HashMap<(u64, u64), Option<String>>>;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(proto::DESCRIPTORS).expect("the build has encoded them");
    let mut schema = Schema::new();
    for file in &files.file {
        for message in &file.message_type {
            let fields = schema
                .entry(format!(".{}.{}", file.package(), message.name()))
                .or_default();
            for field in &message.field {
                let wire_type = match field.r#type() {
                    Type::Message | Type::String | Type::Bytes => LENGTH_DELIMITED,
                    Type::Double | Type::Fixed64 | Type::Sfixed64 => FIXED_64,
                    Type::Float | Type::Fixed32 | Type::Sfixed32 => FIXED_32,
                    _ => VARINT,
                };
                let nested = (field.r#type() == Type::Message).then(|| field.type_name().to_owned());
                let number = field.number() as u64;
                if field.label() == Label::Repeated {
                    // Numbers may be packed.
                    fields.insert((number, LENGTH_DELIMITED), None);
                }
                fields.insert((number, wire_type), nested);
            }
        }
    }
    schema
});

/// Encodes a message again without the fields that are unknown to Go, at all levels. `name` is like
/// `.etcdserverpb.PutRequest`. Returns `None` if the message is malformed.
pub(crate) fn without_unknown_fields(name: &str, data: &[u8]) -> Option<Vec<u8>> {
    /// A message whose fields are being copied. A list of these replaces recursion, whose depth a client would choose.
    struct Open<'a> {
        name: &'a str,
        unread: &'a [u8],
        output: Vec<u8>,
        /// Its field in the enclosing message.
        number: u64,
    }

    let open = |name, unread, number| Open {
        name,
        unread,
        output: Vec::new(),
        number,
    };

    let mut path = vec![open(name, data, 0)];
    while path.len() <= DEPTH_MAX {
        let message = path.last_mut()?;
        if message.unread.is_empty() {
            let Open { output, number, .. } = path.pop()?;
            match path.last_mut() {
                Some(enclosing) => write_field(number, LENGTH_DELIMITED, &output, &mut enclosing.output),
                None => return Some(output),
            }
            continue;
        }

        let field = take_field(&mut message.unread)?;
        // The schema has an entry for each known field, with a type name if the field is a nested message.
        match SCHEMA.get(message.name)?.get(&(field.number, field.wire_type)) {
            Some(Some(nested)) => path.push(open(nested, field.value, field.number)),
            Some(None) => write_field(field.number, field.wire_type, field.value, &mut message.output),
            None => {}
        }
    }
    None
}

fn write_field(number: u64, wire_type: u64, value: &[u8], output: &mut Vec<u8>) {
    encode_varint(number << 3 | wire_type, output);
    if wire_type == LENGTH_DELIMITED {
        encode_varint(value.len() as u64, output);
    }
    output.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(data: &[u8]) -> Option<Vec<u8>> {
        without_unknown_fields(".etcdserverpb.RequestOp", data)
    }

    /// An operation with a put of the key `k` and these further fields.
    fn put(fields: &[u8]) -> Vec<u8> {
        let mut data = Vec::new();
        write_field(2, LENGTH_DELIMITED, &[b"\x0a\x01k", fields].concat(), &mut data);
        data
    }

    #[test]
    fn removes_unknown_and_mistyped_fields() {
        let deep_group = [[0x7b; 500], [0x7c; 500]].concat();
        let unknown: [&[u8]; 7] = [
            // The lease as a string, the key as a number, and the value as 32 bits, 64 bits and a group.
            b"\x1a\x010",
            b"\x08\x81\x01",
            b"\x15abcd",
            b"\x11abcdefgh",
            b"\x13\x0a\x01x\x14",
            &deep_group,
            // Within a group, Go accepts field numbers of 31 bits.
            b"\x7b\xf8\xff\xff\xff\x3f\x01\x7c",
        ];
        for field in unknown {
            assert_eq!(
                known(&put(&[field, b"\x18\x07"].concat())),
                Some(put(b"\x18\x07")),
                "{field:02x?}"
            );
        }
    }

    #[test]
    fn rejects_malformed_fields() {
        let malformed: [&[u8]; 7] = [
            b"\x00\x01",
            b"\x18",
            b"\x1a\x05a",
            b"\x7b",
            b"\x7c",
            b"\x7b\x74",
            b"\x7e",
        ];
        for field in malformed {
            assert_eq!(known(&put(field)), None, "{field:02x?}");
        }
    }
}
