//! Converts protobuf messages to the JSON format of the CLI's `-o json` option.
//!
//! That format has protobuf field names, durations in milliseconds and lowercase enum names.

use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value as Field};
use redlockd_api::api::error::ApiError;
use serde_json::{Map, Value, json};

use crate::proto_descriptors::DESCRIPTOR_POOL;

/// Converts a message to JSON. `name` is its type name in the `redlock.v1` package; an unknown name
/// yields `null`.
pub(super) fn object(name: &str, message: &impl Message) -> Value {
    let Some(descriptor) = DESCRIPTOR_POOL.get_message_by_name(&format!("redlock.v1.{name}"))
    else {
        return Value::Null;
    };
    match DynamicMessage::decode(descriptor, &*message.encode_to_vec()) {
        Ok(message) => fields(&message),
        Err(_) => Value::Null,
    }
}

/// Adds the result of a lookup to the object `body`. If the lookup has failed, its key is `null`,
/// and `failed_lookups` has the error under the same key.
pub(super) fn insert(body: &mut Value, key: &str, lookup: Result<Value, ApiError>) {
    body[key] = lookup.unwrap_or_else(|failure| {
        body["failed_lookups"][key] = failure.text().into();
        Value::Null
    });
}

fn fields(message: &DynamicMessage) -> Value {
    let mut all = Map::new();
    for field in message.descriptor().fields() {
        // Omit unset optional fields. All other fields are included even with default values.
        if field.supports_presence() && !message.has_field(&field) {
            continue;
        }

        let name = if is_duration(&field) {
            format!("{}_ms", field.name())
        } else {
            field.name().to_owned()
        };
        all.insert(name, value(&field, &message.get_field(&field)));
    }
    Value::Object(all)
}

fn is_duration(field: &FieldDescriptor) -> bool {
    let Kind::Message(descriptor) = field.kind() else { return false };
    descriptor.full_name() == "google.protobuf.Duration"
}

fn value(field: &FieldDescriptor, value: &Field) -> Value {
    match value {
        Field::List(all) => all.iter().map(|one| self::value(field, one)).collect(),
        Field::Message(duration) if is_duration(field) => millis(duration),
        Field::Message(message) => fields(message),
        Field::EnumNumber(number) => enum_name(field, *number),
        Field::Bool(yes) => json!(yes),
        Field::String(text) => json!(text),
        Field::U32(number) => json!(number),
        // Fencing tokens and counts stay below 2^53, so JSON numbers represent them exactly.
        Field::U64(number) => json!(number),
        Field::I32(number) => json!(number),
        Field::I64(number) => json!(number),
        Field::F32(number) => json!(number),
        Field::F64(number) => json!(number),
        Field::Bytes(_) | Field::Map(_) => Value::Null,
    }
}

/// Converts a protobuf duration to milliseconds, as an integer if it has no fractional part.
fn millis(duration: &DynamicMessage) -> Value {
    let seconds =
        duration.get_field_by_name("seconds").and_then(|field| field.as_i64()).unwrap_or_default();
    let nanos =
        duration.get_field_by_name("nanos").and_then(|field| field.as_i32()).unwrap_or_default();

    match nanos % 1_000_000 {
        0 => json!(seconds * 1_000 + i64::from(nanos / 1_000_000)),
        _ => json!(seconds as f64 * 1e3 + (f64::from(nanos) / 1e3).round() / 1e3),
    }
}

/// Converts an enum value to its lowercase name without the type prefix: `NODE_STATE_UP` becomes
/// `up`.
fn enum_name(field: &FieldDescriptor, number: i32) -> Value {
    let Kind::Enum(descriptor) = field.kind() else { return json!(number) };
    let Some(value) = descriptor.get_value(number) else { return json!(number) };

    // The prefix is the type's name with an underscore after each word.
    let prefix_len: usize =
        descriptor.name().chars().map(|letter| 1 + usize::from(letter.is_uppercase())).sum();
    let name = value.name().get(prefix_len..).unwrap_or(value.name());
    json!(name.to_lowercase())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::proto::{self, proto_duration};

    #[test]
    fn durations_are_milliseconds_and_enums_are_lowercase() {
        let node = proto::NodeStatus {
            node: "r1:6379".to_owned(),
            role: proto::NodeRole::Lock.into(),
            state: proto::NodeState::Up.into(),
            uptime: Some(proto_duration(Duration::from_millis(2_500))),
            round_trip: Some(proto_duration(Duration::from_micros(215))),
            clock_offset: Some(prost_types::Duration { seconds: 0, nanos: -1_500_000 }),
            ..Default::default()
        };
        let json = object("NodeStatus", &node);
        assert_eq!((&json["role"], &json["state"]), (&json!("lock"), &json!("up")));
        assert_eq!((&json["uptime_ms"], &json["round_trip_ms"]), (&json!(2_500), &json!(0.215)));
        assert_eq!((&json["clock_offset_ms"], &json["restarts"]), (&json!(-1.5), &json!(0)));
        assert!(json.get("quarantine_left_ms").is_none() && json["detail"] == "");
    }

    #[test]
    fn only_the_set_oneof_field_is_included() {
        let free = proto::GetResponse {
            state: Some(proto::get_response::State::Free(proto::Free {})),
            ..Default::default()
        };
        let json = object("GetResponse", &free);
        assert!(json["free"].is_object() && json.get("held").is_none(), "{json}");
    }
}
