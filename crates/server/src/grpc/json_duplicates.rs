//! Finds a field that a JSON request sets to two different values.
//!
//! The protobuf JSON parser keeps only the last value. A request with two lists of lock names would
//! then be granted without the locks of the first list.

use std::borrow::Cow;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Fails if an object in `text` overwrites the value of a field, in either spelling of its name.
///
/// `text` must be a valid request, so that each object has few keys and no key is a secret.
pub(super) fn check(text: &[u8]) -> Result<(), serde_json::Error> {
    serde_json::from_slice::<Summary<'_>>(text).map(drop)
}

/// The part of a JSON value that is needed to compare it with another one.
#[derive(Hash, PartialEq)]
enum Summary<'a> {
    Null,
    Text(Cow<'a, str>),
    Hash(u64),
}

impl Summary<'_> {
    fn of(value: impl Hash) -> Self {
        Self::Hash(BuildHasherDefault::<DefaultHasher>::new().hash_one(value))
    }
}

impl<'a> Deserialize<'a> for Summary<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SummaryVisitor)
    }
}

/// Returns the letters that `lock_id` and `lockId` have in common.
fn letters(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
}

struct SummaryVisitor;

impl<'a> Visitor<'a> for SummaryVisitor {
    type Value = Summary<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Summary::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Summary::Hash(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(Summary::Hash(value.cast_unsigned()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Summary::Hash(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        Ok(Summary::Hash(value.to_bits()))
    }

    fn visit_borrowed_str<E>(self, value: &'a str) -> Result<Self::Value, E> {
        Ok(Summary::Text(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(Summary::Text(value.to_owned().into()))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut summary = Summary::Null;
        while let Some(item) = items.next_element::<Summary<'a>>()? {
            summary = Summary::of((summary, item));
        }
        Ok(summary)
    }

    fn visit_map<A: MapAccess<'a>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut fields: Vec<(Cow<'a, str>, Summary<'a>)> = Vec::new();
        while let Some((Summary::Text(name), value)) = entries.next_entry()? {
            match fields.iter().find(|(earlier, _)| letters(earlier).eq(letters(&name))) {
                Some((_, earlier)) if *earlier != value => {
                    return Err(A::Error::custom(format!("sets `{name}` to a second value")));
                }
                None if value != Summary::Null => fields.push((name, value)),
                _ => {}
            }
        }
        Ok(Summary::of(fields))
    }
}
