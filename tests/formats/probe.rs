//! Queries the `Deserialize` implementation of a type for what it expects at a path.
//!
//! A probe supplies only the keys that lead to that path, and returns its finding as an error.

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use serde_json::Value;
use std::marker::PhantomData;

type Names = &'static [&'static str];

#[derive(Clone, Debug)]
pub enum Step {
    /// A field, a variant or a map key.
    Key(&'static str),
    /// The element after these.
    Element(Vec<Value>),
}

#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
pub enum Finding {
    Scalar(&'static str),
    Struct(Names),
    Enum(Names),
    Unit,
    Tuple(usize),
    List,
    Map,
    /// The type buffers its input before it decodes it.
    Opaque,
    Accepted,
    Rejected(String),
}

impl de::Error for Finding {
    fn custom<T: std::fmt::Display>(message: T) -> Finding {
        Finding::Rejected(message.to_string())
    }
}

/// Returns whether `T` accepts `input` at the path or, without an input, the shape that it expects there.
pub fn probe<T: DeserializeOwned>(path: &[Step], input: Option<&Value>) -> Finding {
    let probe = Probe {
        path,
        input,
        position: 0,
    };
    probe.enter(PhantomData::<T>).err().expect("a probe yields no value")
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    path: &'a [Step],
    input: Option<&'a Value>,
    /// The number of elements that were supplied at this level.
    position: usize,
}

fn verdict<T>(decoded: serde_json::Result<T>) -> Result<T, Finding> {
    Err(decoded.map_or_else(de::Error::custom, |_| Finding::Accepted))
}

impl<'a> Probe<'a> {
    fn child(self) -> Probe<'a> {
        Probe {
            path: &self.path[1..],
            position: 0,
            ..self
        }
    }

    fn enter<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, Finding> {
        match (self.path, self.input) {
            ([], Some(input)) => verdict(seed.deserialize(input)),
            _ => seed.deserialize(self),
        }
    }

    fn stop_at_end(self, finding: Finding) -> Result<Self, Finding> {
        if self.path.is_empty() { Err(finding) } else { Ok(self) }
    }

    fn key<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, Finding> {
        let Step::Key(key) = self.path[0] else {
            panic!("expected a key")
        };
        seed.deserialize(StrDeserializer::new(key))
    }
}

macro_rules! scalars {
    ($($method:ident $name:literal)+) => {
        $(fn $method<V: Visitor<'a>>(self, _: V) -> Result<V::Value, Finding> {
            Err(Finding::Scalar($name))
        })+
    };
}

impl<'a> Deserializer<'a> for Probe<'a> {
    type Error = Finding;

    serde::forward_to_deserialize_any!(<V: Visitor<'a>> char bytes byte_buf unit unit_struct tuple_struct identifier);
    serde::forward_to_deserialize_any!(<V: Visitor<'a>> ignored_any);
    scalars!(deserialize_bool "bool" deserialize_str "string" deserialize_string "string");
    scalars!(deserialize_u8 "u8" deserialize_u16 "u16" deserialize_u32 "u32" deserialize_u64 "u64");
    scalars!(deserialize_i8 "i8" deserialize_i16 "i16" deserialize_i32 "i32" deserialize_i64 "i64");
    scalars!(deserialize_f32 "f32" deserialize_f64 "f64");

    fn deserialize_any<V: Visitor<'a>>(self, _: V) -> Result<V::Value, Finding> {
        Err(Finding::Opaque)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_seq(self.stop_at_end(Finding::List)?)
    }

    fn deserialize_tuple<V: Visitor<'a>>(self, length: usize, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_seq(self.stop_at_end(Finding::Tuple(length))?)
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Finding> {
        // A struct with a flattened field also requests a map.
        if (&visitor as &dyn de::Expected).to_string().starts_with("struct") {
            return Err(Finding::Opaque);
        }
        visitor.visit_map(self.stop_at_end(Finding::Map)?)
    }

    fn deserialize_struct<V: Visitor<'a>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_map(self.stop_at_end(Finding::Struct(fields))?)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_enum(self.stop_at_end(Finding::Enum(variants))?)
    }
}

impl<'a> de::MapAccess<'a> for Probe<'a> {
    type Error = Finding;

    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>, Finding> {
        self.key(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value, Finding> {
        self.child().enter(seed)
    }
}

impl<'a> de::SeqAccess<'a> for Probe<'a> {
    type Error = Finding;

    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>, Finding> {
        let Step::Element(preceding) = &self.path[0] else {
            panic!("expected an element")
        };
        let Some(element) = preceding.get(self.position) else {
            return self.child().enter(seed).map(Some);
        };
        self.position += 1;
        seed.deserialize(element).map(Some).map_err(de::Error::custom)
    }
}

impl<'a> de::EnumAccess<'a> for Probe<'a> {
    type Error = Finding;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<(S::Value, Self), Finding> {
        Ok((self.key(seed)?, self.child()))
    }
}

impl<'a> de::VariantAccess<'a> for Probe<'a> {
    type Error = Finding;

    fn unit_variant(self) -> Result<(), Finding> {
        Err(Finding::Unit)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, Finding> {
        self.enter(seed)
    }

    fn tuple_variant<V: Visitor<'a>>(self, length: usize, visitor: V) -> Result<V::Value, Finding> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'a>>(self, fields: Names, visitor: V) -> Result<V::Value, Finding> {
        match (self.path, self.input) {
            ([], Some(input)) => verdict(input.deserialize_map(visitor)),
            _ => self.deserialize_struct("", fields, visitor),
        }
    }
}
