//! Replaces the owner references in a stored object. It needs no schema, and keeps all other fields.

use super::PROTOBUF;
use bytes::Bytes;
use serde_json::Value;

/// The field numbers of `Unknown.raw`, an object's `metadata`, and `ObjectMeta.ownerReferences`.
const PATH: [usize; 3] = [2, 1, 13];
const JSON_FIELD: &str = "ownerReferences";

/// `value` with the owner references of `source`, or without any. `None` if either is malformed.
pub fn with_owners(value: &[u8], source: Option<&[u8]>) -> Option<Bytes> {
    if let Some(message) = value.strip_prefix(PROTOBUF) {
        let source = source.map_or(Some(&[][..]), |source| source.strip_prefix(PROTOBUF))?;
        return Some([PROTOBUF, &replace(message, source, &PATH)?].concat().into());
    }
    let mut object: Value = serde_json::from_slice(value).ok()?;
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    metadata.remove(JSON_FIELD);
    if let Some(source) = source {
        let source: Value = serde_json::from_slice(source).ok()?;
        metadata.insert(JSON_FIELD.to_owned(), source["metadata"].get(JSON_FIELD)?.clone());
    }
    serde_json::to_vec(&object).ok().map(Bytes::from)
}

struct Field<'a> {
    number: usize,
    encoded: &'a [u8],
    /// Empty for a varint.
    content: &'a [u8],
}

fn fields(mut rest: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let start = rest;
        let tag = prost::decode_length_delimiter(&mut rest).ok()?;
        let length = match tag & 7 {
            0 => prost::decode_length_delimiter(&mut rest).map(|_| 0).ok()?,
            1 => 8,
            2 => prost::decode_length_delimiter(&mut rest).ok()?,
            5 => 4,
            _ => return None,
        };
        let (content, after) = rest.split_at_checked(length)?;
        rest = after;
        fields.push(Field {
            number: tag >> 3,
            encoded: &start[..start.len() - rest.len()],
            content,
        });
    }
    Some(fields)
}

/// `message` with the fields that `source` has at `path`.
fn replace(message: &[u8], source: &[u8], path: &[usize]) -> Option<Vec<u8>> {
    let (&number, inner_path) = path.split_first()?;
    let (own, mut theirs) = (fields(message)?, fields(source)?);
    theirs.retain(|field| field.number == number);
    let mut out = Vec::with_capacity(message.len());
    out.extend(
        own.iter()
            .filter(|field| field.number < number)
            .flat_map(|field| field.encoded),
    );
    if inner_path.is_empty() {
        out.extend(theirs.iter().flat_map(|field| field.encoded));
    } else {
        let inner = own.iter().find(|field| field.number == number)?.content;
        let inner = replace(inner, theirs.first().map_or(&[][..], |field| field.content), inner_path)?;
        prost::encode_length_delimiter((number << 3) | 2, &mut out).ok()?;
        prost::encode_length_delimiter(inner.len(), &mut out).ok()?;
        out.extend(inner);
    }
    out.extend(
        own.iter()
            .filter(|field| field.number > number)
            .flat_map(|field| field.encoded),
    );
    Some(out)
}
