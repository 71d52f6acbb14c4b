//! Generated JSON conversion of the most frequent calls, for the proxy's JSON fast path.
//!
//! Requests implement `Deserialize`, and responses implement `Serialize`. The parsers reject some
//! valid but unusual forms, such as `null` for a string. The proxy parses those with reflection.

use std::fmt;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_PAD_INDIFFERENT, URL_SAFE_PAD_INDIFFERENT};
use prost::bytes::Bytes;
use prost_types::Duration;
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::*;

include!("redlock.v1.json.rs");

/// The range of a `google.protobuf.Duration` in either direction: 10,000 years.
const MAX_DURATION_SECONDS: u64 = 315_576_000_000;

const MAX_DURATION_NANOS: u32 = 999_999_999;

fn is_in_range(duration: &Duration) -> bool {
    duration.seconds.unsigned_abs() <= MAX_DURATION_SECONDS
        && duration.nanos.unsigned_abs() <= MAX_DURATION_NANOS
}

/// A field value whose protobuf JSON form differs from serde's.
///
/// It replaces the `pbjson` crate, which does not support `prost_types::Duration` and would add
/// `serde_derive` to every build of the proxy.
struct Scalar<T>(T);

impl Serialize for Scalar<&Duration> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !is_in_range(self.0) {
            return Err(serde::ser::Error::custom("duration out of range"));
        }
        serializer.collect_str(self.0)
    }
}

/// A type that is parsed from a JSON string or number. `None` rejects the input.
trait FromJson: Sized {
    fn from_text(text: &str) -> Option<Self>;

    fn from_number(_: u64) -> Option<Self> {
        None
    }
}

impl FromJson for u32 {
    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn from_number(number: u64) -> Option<Self> {
        number.try_into().ok()
    }
}

impl FromJson for Bytes {
    fn from_text(text: &str) -> Option<Self> {
        let standard = STANDARD_PAD_INDIFFERENT.decode(text);
        standard.or_else(|_| URL_SAFE_PAD_INDIFFERENT.decode(text)).ok().map(Self::from)
    }
}

impl FromJson for Duration {
    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok().filter(is_in_range)
    }
}

impl<'de, T: FromJson> Deserialize<'de> for Scalar<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor(PhantomData)).map(Self)
    }
}

struct ScalarVisitor<T>(PhantomData<T>);

impl<T: FromJson> Visitor<'_> for ScalarVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of the field's type")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        T::from_text(text).ok_or_else(|| E::invalid_value(Unexpected::Other("string"), &self))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        T::from_number(number).ok_or_else(|| E::invalid_value(Unexpected::Other("number"), &self))
    }
}
