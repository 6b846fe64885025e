//! Decodes built-in kinds by reflection. Generated types would add about a minute to every build.
//!
//! `schema/README.md` describes the schema. The JSON name of each field in it is the field's tag in Go, such as
//! `name,omitempty`.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use prost_reflect::{DescriptorPool, DynamicMessage, MapKey, ReflectMessage, Value as Field};
use serde_json::{Map, Value};
use std::sync::LazyLock;

static POOL: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| {
    let descriptors = zstd::decode_all(&include_bytes!("../../schema/kubernetes.binpb.zst")[..]).ok()?;
    DescriptorPool::decode(descriptors.as_slice()).ok()
});

pub(super) fn decode(api_version: &str, kind: &str, raw: Bytes) -> Option<Map<String, Value>> {
    let (group, version) = api_version.split_once('/').unwrap_or(("core", api_version));
    let package = match group.split('.').next()? {
        "internal" => "apiserverinternal",
        first => first,
    };
    let descriptor = POOL
        .as_ref()?
        .get_message_by_name(&format!("k8s.io.api.{package}.{version}.{kind}"))?;
    Some(fields(&DynamicMessage::decode(descriptor, raw).ok()?))
}

fn fields(message: &DynamicMessage) -> Map<String, Value> {
    let mut object = Map::new();
    for (descriptor, field) in message.fields() {
        let (name, option) = descriptor
            .json_name()
            .split_once(',')
            .unwrap_or((descriptor.json_name(), ""));
        match (convert(field), option) {
            (Value::Object(inner), "inline") => object.extend(inner),
            (Value::Null, _) => {}
            (value, "omitempty") if value == "" || value == 0 || value == false => {}
            (value, _) => drop(object.insert(name.to_owned(), value)),
        }
    }
    object
}

fn convert(field: &Field) -> Value {
    match field {
        Field::Bool(value) => (*value).into(),
        Field::I32(value) | Field::EnumNumber(value) => (*value).into(),
        Field::I64(value) => (*value).into(),
        Field::U32(value) => (*value).into(),
        Field::U64(value) => (*value).into(),
        Field::F32(value) => (*value).into(),
        Field::F64(value) => (*value).into(),
        Field::String(value) => value.as_str().into(),
        Field::Bytes(value) => BASE64_STANDARD.encode(value).into(),
        Field::List(items) => items.iter().map(convert).collect(),
        Field::Map(entries) => {
            let name = |key: &MapKey| key.as_str().unwrap_or_default().to_owned();
            Value::Object(entries.iter().map(|(key, value)| (name(key), convert(value))).collect())
        }
        Field::Message(message) => special(message).unwrap_or_else(|| fields(message).into()),
    }
}

/// The types that Kubernetes does not write as JSON objects.
fn special(message: &DynamicMessage) -> Option<Value> {
    let field = |number| message.get_field_by_number(number);
    Some(match message.descriptor().name() {
        "Time" | "MicroTime" if !message.has_field_by_number(1) => Value::Null,
        "Time" | "MicroTime" => jiff::Timestamp::new(field(1)?.as_i64()?, field(2)?.as_i32()?)
            .ok()?
            .to_string()
            .into(),
        "Quantity" | "ExtraValue" | "Verbs" => convert(field(1)?.as_ref()),
        "IntOrString" => convert(field(if field(1)?.as_i64()? == 0 { 2 } else { 3 })?.as_ref()),
        "FieldsV1" | "RawExtension" => serde_json::from_slice(field(1)?.as_bytes()?).ok()?,
        _ => return None,
    })
}
