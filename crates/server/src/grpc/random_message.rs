//! Generates random protobuf messages for the tests of the JSON conversion.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value as Field};
use rand::RngExt;
use rand::rngs::StdRng;

/// Returns a message in which about half of the fields are set. An enum may have an unknown number.
pub(super) fn any_message(descriptor: MessageDescriptor, rng: &mut StdRng) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    if descriptor.full_name() == "google.protobuf.Duration" {
        let (seconds, nanos) = (
            rng.random_range(-315_576_000_000..=315_576_000_000_i64),
            rng.random_range(0..1_000_000_000),
        );
        message.set_field_by_name("seconds", Field::I64(seconds));
        message.set_field_by_name("nanos", Field::I32(if seconds < 0 { -nanos } else { nanos }));
        return message;
    }
    for field in descriptor.fields().filter(|_| rng.random()).collect::<Vec<_>>() {
        let value = match field.is_list() {
            true => {
                Field::List((0..rng.random_range(1..4)).map(|_| any_value(&field, rng)).collect())
            }
            false => any_value(&field, rng),
        };
        message.set_field(&field, value);
    }
    message
}

fn any_value(field: &FieldDescriptor, rng: &mut StdRng) -> Field {
    match field.kind() {
        Kind::Message(descriptor) => Field::Message(any_message(descriptor, rng)),
        Kind::Enum(_) => Field::EnumNumber(rng.random_range(0..9)),
        Kind::String => {
            Field::String((0..rng.random_range(0..9)).map(|_| rng.random::<char>()).collect())
        }
        Kind::Bytes => {
            Field::Bytes((0..rng.random_range(0..9)).map(|_| rng.random::<u8>()).collect())
        }
        Kind::Bool => Field::Bool(rng.random()),
        Kind::Uint32 => Field::U32(rng.random()),
        Kind::Uint64 => Field::U64(rng.random()),
        // serde_json can lose the last bit of a double with many digits. No request has a
        // double field.
        Kind::Double => Field::F64(f64::from(rng.random::<i32>()) / 4.0),
        other => panic!("the test cannot generate values of field type {other:?}"),
    }
}
