//! Writes encoded messages as JSON without decoding them, from tables that are made of the descriptors once.
//!
//! Invariant: the text equals that of Go's protojson with proto names, for messages as this server encodes them: fields
//! are in the order of their numbers, and zero values are omitted. Unknown fields are skipped.

use std::collections::HashMap;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, MessageDescriptor};
use tonic::Status;

use crate::descriptors::POOL;

static SCHEMAS: LazyLock<Schemas> = LazyLock::new(|| {
    let names = POOL.all_messages().map(|message| message.full_name().to_owned());
    let positions: HashMap<String, usize> = names.zip(0..).collect();
    let messages = POOL.all_messages().map(|message| Schema::new(&message, &positions));
    Schemas {
        messages: messages.collect(),
        positions,
    }
});

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
static BASE64: LazyLock<base64::engine::Simd> = LazyLock::new(|| base64::engine::Simd::standard(general_purpose::PAD));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
static BASE64: general_purpose::GeneralPurpose = general_purpose::STANDARD;

struct Schemas {
    messages: Vec<Schema>,
    positions: HashMap<String, usize>,
}

/// The fields of a message.
#[derive(Debug)]
pub(super) struct Schema(Vec<Field>);

#[derive(Debug)]
pub(super) struct Field {
    number: u32,
    /// The text before the first value.
    label: String,
    is_list: bool,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Int64,
    Uint64,
    Uint32,
    Bool,
    Enum(Vec<(i32, String)>),
    Text,
    Bytes,
    /// Its position in [`SCHEMAS`].
    Message(usize),
    /// No response of the gateway has such a field.
    Unsupported,
}

/// The start of an encoded field.
#[derive(Debug, Clone, Copy)]
pub(super) struct Head {
    pub number: u32,
    pub len: usize,
    /// The size of what follows the head.
    pub content_len: usize,
    /// A varint value is part of the head.
    varint: u64,
}

impl Head {
    /// `None` if the data ends within the head, or is malformed.
    pub fn read(data: &[u8]) -> Option<Head> {
        let mut rest = data;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let (varint, content_len) = match wire_type {
            WireType::LengthDelimited => (0, decode_varint(&mut rest).ok()? as u32 as usize),
            WireType::SixtyFourBit => (0, 8),
            WireType::ThirtyTwoBit => (0, 4),
            _ => (decode_varint(&mut rest).ok()?, 0),
        };
        Some(Head {
            number,
            len: data.len() - rest.len(),
            content_len,
            varint,
        })
    }
}

pub(super) fn malformed() -> Status {
    Status::internal("failed to marshal: the response is malformed")
}

impl Schema {
    pub fn of(descriptor: &MessageDescriptor) -> &'static Schema {
        &SCHEMAS.messages[SCHEMAS.positions[descriptor.full_name()]]
    }

    fn new(descriptor: &MessageDescriptor, positions: &HashMap<String, usize>) -> Schema {
        Schema(descriptor.fields().map(|field| Field::new(&field, positions)).collect())
    }

    pub fn field(&self, number: u32) -> Option<&Field> {
        self.0.iter().find(|field| field.number == number)
    }

    /// Writes a whole message.
    pub fn write(&'static self, mut message: &[u8], output: &mut Vec<u8>) -> Result<(), Status> {
        let mut object = Object::open(output);
        while !message.is_empty() {
            let head = Head::read(message).ok_or_else(malformed)?;
            let content;
            (content, message) = message[head.len..]
                .split_at_checked(head.content_len)
                .ok_or_else(malformed)?;
            if let Some(field) = self.field(head.number) {
                object.start_value(field, output);
                field.write_value(head, content, output)?;
            }
        }
        object.close(output);
        Ok(())
    }
}

impl Field {
    fn new(descriptor: &FieldDescriptor, positions: &HashMap<String, usize>) -> Field {
        use prost_reflect::Kind as Declared;

        let is_list = descriptor.is_list();
        let kind = match descriptor.kind() {
            _ if descriptor.is_map() || descriptor.is_packed() => Kind::Unsupported,
            Declared::Int64 => Kind::Int64,
            Declared::Uint64 => Kind::Uint64,
            Declared::Uint32 => Kind::Uint32,
            Declared::Bool => Kind::Bool,
            Declared::Enum(names) => {
                let values = names.values().map(|value| (value.number(), value.name().to_owned()));
                Kind::Enum(values.collect())
            }
            Declared::String => Kind::Text,
            Declared::Bytes => Kind::Bytes,
            Declared::Message(message) => Kind::Message(positions[message.full_name()]),
            _ => Kind::Unsupported,
        };
        Field {
            number: descriptor.number(),
            label: format!("\"{}\":{}", descriptor.name(), if is_list { "[" } else { "" }),
            is_list,
            kind,
        }
    }

    /// `None` unless the field is a message.
    pub fn schema(&self) -> Option<&'static Schema> {
        match self.kind {
            Kind::Message(position) => Some(&SCHEMAS.messages[position]),
            _ => None,
        }
    }

    pub fn is_bytes(&self) -> bool {
        matches!(self.kind, Kind::Bytes)
    }

    pub fn write_value(&self, head: Head, content: &[u8], output: &mut Vec<u8>) -> Result<(), Status> {
        let mut digits = itoa::Buffer::new();
        match &self.kind {
            // JavaScript cannot represent all 64-bit numbers, so they are strings.
            Kind::Int64 => write_quoted(digits.format(head.varint as i64), output),
            Kind::Uint64 => write_quoted(digits.format(head.varint), output),
            Kind::Uint32 => output.extend_from_slice(digits.format(head.varint as u32).as_bytes()),
            Kind::Bool => output.extend_from_slice(if head.varint == 0 { b"false" } else { b"true" }),
            Kind::Enum(values) => match values.iter().find(|(number, _)| *number == head.varint as i32) {
                Some((_, name)) => write_quoted(name, output),
                None => output.extend_from_slice(digits.format(head.varint as i32).as_bytes()),
            },
            Kind::Text => {
                let text = std::str::from_utf8(content).map_err(|_| malformed())?;
                serde_json::to_writer(output, text).map_err(|_| malformed())?;
            }
            Kind::Bytes => {
                output.push(b'"');
                write_base64(content, output)?;
                output.push(b'"');
            }
            Kind::Message(position) => SCHEMAS.messages[*position].write(content, output)?,
            Kind::Unsupported => return Err(malformed()),
        }
        Ok(())
    }
}

/// A JSON object that has been opened.
#[derive(Debug)]
pub(super) struct Object {
    last_field: Option<&'static Field>,
}

impl Object {
    pub fn open(output: &mut Vec<u8>) -> Object {
        output.push(b'{');
        Object { last_field: None }
    }

    /// Writes what stands between the previous value and that of `field`, with the spaces that protojson has in etcd.
    pub fn start_value(&mut self, field: &'static Field, output: &mut Vec<u8>) {
        match self.last_field.replace(field) {
            Some(last) if last.is_list && last.number == field.number => return output.extend_from_slice(b", "),
            Some(last) if last.is_list => output.extend_from_slice(b"], "),
            Some(_) => output.extend_from_slice(b", "),
            None => {}
        }
        output.extend_from_slice(field.label.as_bytes());
    }

    pub fn close(self, output: &mut Vec<u8>) {
        if self.last_field.is_some_and(|field| field.is_list) {
            output.push(b']');
        }
        output.push(b'}');
    }
}

fn write_quoted(text: &str, output: &mut Vec<u8>) {
    output.push(b'"');
    output.extend_from_slice(text.as_bytes());
    output.push(b'"');
}

pub(super) fn write_base64(bytes: &[u8], output: &mut Vec<u8>) -> Result<(), Status> {
    let start = output.len();
    output.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = BASE64.encode_slice(bytes, &mut output[start..]);
    written.map(drop).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::{DynamicMessage, Kind as Declared, SerializeOptions, Value};
    use serde_json::ser::{Formatter, Serializer};

    use super::*;

    /// Adds the spaces that protojson writes in etcd.
    struct SpacedFormatter;

    impl Formatter for SpacedFormatter {
        fn begin_object_key<W: ?Sized + std::io::Write>(&mut self, writer: &mut W, first: bool) -> std::io::Result<()> {
            if first { Ok(()) } else { writer.write_all(b", ") }
        }

        fn begin_array_value<W: ?Sized + std::io::Write>(
            &mut self,
            writer: &mut W,
            first: bool,
        ) -> std::io::Result<()> {
            self.begin_object_key(writer, first)
        }
    }

    fn by_reflection(message: &DynamicMessage) -> String {
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .skip_default_fields(true)
            .stringify_64_bit_integers(true);
        let mut text = Vec::new();
        let mut serializer = Serializer::with_formatter(&mut text, SpacedFormatter);
        message.serialize_with_options(&mut serializer, &options).unwrap();
        String::from_utf8(text).unwrap()
    }

    /// Sets every field, and gives each list two values.
    fn filled(descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let values = match field.kind() {
                Declared::Int64 => [-1, 7].map(Value::I64),
                Declared::Uint64 => [u64::MAX, 7].map(Value::U64),
                Declared::Uint32 => [u32::MAX, 7].map(Value::U32),
                Declared::Bool => [true; 2].map(Value::Bool),
                Declared::Enum(_) => [if depth.is_multiple_of(2) { 1 } else { 99 }; 2].map(Value::EnumNumber),
                Declared::String => ["\"a\"\n\u{e9}", ""].map(|text| Value::String(text.into())),
                Declared::Bytes => [&b"\xff\0ab"[..], b""].map(|bytes| Value::Bytes(bytes.into())),
                Declared::Message(_) if depth == 0 => continue,
                Declared::Message(inner) => [depth - 1, 0].map(|depth| Value::Message(filled(&inner, depth))),
                other => panic!("{} has the type {other:?}", field.full_name()),
            };
            let value = if field.is_list() {
                Value::List(values.into())
            } else {
                values[0].clone()
            };
            message.set_field(&field, value);
        }
        message
    }

    #[test]
    fn every_response_equals_its_conversion_by_reflection() {
        let services = POOL.services().filter(|service| service.package_name() != "quoratepb");
        let responses: Vec<_> = services.flat_map(|service| Vec::from_iter(service.methods())).collect();
        assert!(responses.len() > 45);

        for descriptor in responses.iter().map(|method| method.output()) {
            for depth in 0..5 {
                let (message, mut text) = (filled(&descriptor, depth), Vec::new());
                Schema::of(&descriptor)
                    .write(&message.encode_to_vec(), &mut text)
                    .unwrap();
                assert_eq!(String::from_utf8(text).unwrap(), by_reflection(&message));
            }
        }
    }
}
