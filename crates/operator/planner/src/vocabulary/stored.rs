//! Helpers for the JSON of the journal. They drop an unreadable entry instead of the whole journal.

use crate::prelude::*;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(untagged)]
enum Entry<T> {
    Readable(T),
    Unreadable(IgnoredAny),
}

impl<T> Entry<T> {
    fn readable(self) -> Option<T> {
        match self {
            Entry::Readable(value) => Some(value),
            Entry::Unreadable(_) => None,
        }
    }
}

pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Ok(Entry::deserialize(input)?.readable().unwrap_or_default())
}

pub fn readable_items<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<Entry<T>>::deserialize(input)?;
    Ok(items.into_iter().filter_map(Entry::readable).collect())
}

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
