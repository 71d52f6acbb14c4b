//! Converts protobuf messages to and from their canonical JSON mapping.
//!
//! The conversion uses the descriptors served by reflection, so schema additions need no change
//! here.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Deserializer, Map, Value};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::json_duplicates;
use crate::proto_descriptors::DESCRIPTOR_POOL;
use redlockd_api::api::field_error::abbreviate;

/// Looks up the RPC method for a URL path of the form `/package.Service/Method`.
pub fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    DESCRIPTOR_POOL.get_service_by_name(service)?.methods().find(|known| known.name() == method)
}

/// Parses JSON into a message of the given type. The error names the invalid field.
pub fn parse(descriptor: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    let mut json = Deserializer::from_slice(text);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut json)
        .map_err(|_| parse_error(&descriptor, text))?;
    json.end().map_err(|_| parse_error(&descriptor, text))?;

    json_duplicates::check(text).map_err(|error| {
        Status::invalid_argument(format!("the request {error}; set each field once"))
    })?;
    Ok(message)
}

/// Converts an encoded protobuf message of the given type to JSON.
pub fn print(descriptor: MessageDescriptor, message: &[u8]) -> Result<Vec<u8>, Status> {
    let message = DynamicMessage::decode(descriptor, message)
        .map_err(|error| Status::internal(error.to_string()))?;
    serde_json::to_vec(&message).map_err(|error| Status::internal(error.to_string()))
}

/// Converts an encoded message of the type `name` to a JSON value. Returns `None` if the type is
/// unknown or decoding fails.
pub fn value(name: &str, message: &[u8]) -> Option<Value> {
    let message =
        DynamicMessage::decode(DESCRIPTOR_POOL.get_message_by_name(name)?, message).ok()?;
    serde_json::to_value(&message).ok()
}

/// Explains why a body failed to parse. Field values might be secrets, so the error never includes
/// them.
fn parse_error(descriptor: &MessageDescriptor, text: &[u8]) -> Status {
    let fields = match serde_json::from_slice(text) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) => {
            return Status::invalid_argument(format!(
                "the request body must be a JSON object (fields: {}); nothing was done",
                field_names(descriptor)
            ));
        }
        Err(error) => {
            return Status::invalid_argument(format!(
                "the request body is not valid JSON (send {{}} for an empty request): {error}; \
                 nothing was done"
            ));
        }
    };

    let conflict = describe_conflict(descriptor, &fields);
    let Some((path, problem)) = find_invalid_field(descriptor, fields) else {
        return Status::invalid_argument(format!("the request {conflict}; nothing was done"));
    };

    // Programs match the detail against the request's own fields, so only the text has the path.
    let details = ErrorDetails::with_bad_request_violation(&path.field, &problem);
    let message = format!("{}{}: {problem}", path.field, path.rest);
    Status::with_error_details(Code::InvalidArgument, message, details)
}

/// The location of a value in a message, such as `calls[1].acquire.ttl`.
struct FieldPath {
    /// The name of the message's own field.
    field: String,
    /// The path inside that field's value. Empty for the value itself.
    rest: String,
}

/// Returns the location and the problem of the first field that is invalid on its own.
fn find_invalid_field(
    descriptor: &MessageDescriptor,
    fields: Map<String, Value>,
) -> Option<(FieldPath, String)> {
    for (name, value) in fields {
        let field = descriptor
            .get_field_by_json_name(&name)
            .or_else(|| descriptor.get_field_by_name(&name));
        let Some(field) = field else {
            let problem = format!(
                "the field is unknown; the fields of {} are: {}",
                descriptor.name(),
                field_names(descriptor)
            );
            return Some((FieldPath { field: abbreviate(&name), rest: String::new() }, problem));
        };

        let single_field = Value::Object(Map::from_iter([(name, value.clone())]));
        if is_valid(descriptor, &single_field) {
            continue;
        }

        let (rest, problem) = explain_nested(&field, value)
            .unwrap_or_else(|| (String::new(), format!("the value must be {}", expected(&field))));
        return Some((FieldPath { field: field.name().to_owned(), rest }, problem));
    }
    None
}

fn is_valid(descriptor: &MessageDescriptor, value: &Value) -> bool {
    DynamicMessage::deserialize(descriptor.clone(), value).is_ok()
}

/// Returns the path and the problem inside an invalid value. Returns `None` if the field holds no
/// objects, or if the value should be a list and is none.
fn explain_nested(field: &FieldDescriptor, value: Value) -> Option<(String, String)> {
    let kind = field.kind();
    let descriptor = kind.as_message()?;
    if descriptor.package_name() == "google.protobuf" {
        return None;
    }

    let (index, value) = match (value, field.is_list()) {
        (Value::Array(items), true) => {
            let (index, item) =
                items.into_iter().enumerate().find(|(_, item)| !is_valid(descriptor, item))?;
            (format!("[{index}]"), item)
        }
        (value, false) => (String::new(), value),
        _ => return None,
    };

    let Value::Object(fields) = value else {
        return Some((
            index,
            format!("the value must be an object (fields: {})", field_names(descriptor)),
        ));
    };

    let conflict = describe_conflict(descriptor, &fields);
    Some(match find_invalid_field(descriptor, fields) {
        Some((path, problem)) => (format!("{index}.{}{}", path.field, path.rest), problem),
        None => (index, format!("the object {conflict}")),
    })
}

/// Describes why an object is invalid although each of its fields is valid on its own.
fn describe_conflict(descriptor: &MessageDescriptor, fields: &Map<String, Value>) -> String {
    for oneof in descriptor.oneofs() {
        let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
        names.retain(|name| oneof.fields().any(|field| has_name(&field, name)));
        if names.len() > 1 {
            let names = names.join(" and ");
            return format!("sets the mutually exclusive fields {names}; set only one");
        }
    }
    "sets a field more than once".to_owned()
}

fn has_name(field: &FieldDescriptor, name: &str) -> bool {
    field.name() == name || field.json_name() == name
}

fn field_names(descriptor: &MessageDescriptor) -> String {
    let field_names: Vec<String> =
        descriptor.fields().map(|field| field.json_name().to_owned()).collect();
    if field_names.is_empty() { "none".to_owned() } else { field_names.join(", ") }
}

/// Describes the JSON values that a field accepts, for error messages.
fn expected(field: &FieldDescriptor) -> String {
    if field.is_list() {
        return expected_list(field);
    }

    let description = match field.kind() {
        Kind::Enum(values) => {
            let field_names: Vec<String> =
                values.values().map(|value| value.name().to_owned()).collect();
            return format!("one of {}", field_names.join(", "));
        }
        Kind::Message(descriptor) if descriptor.full_name() == "google.protobuf.Duration" => {
            r#"a string of seconds, such as "1.5s""#
        }
        Kind::Message(_) => "an object",
        Kind::String => "a string",
        Kind::Bytes => "a base64 string",
        Kind::Bool => "true or false",
        Kind::Uint32 | Kind::Uint64 => "a non-negative integer",
        _ => "a number",
    };
    description.to_owned()
}

fn expected_list(field: &FieldDescriptor) -> String {
    match field.kind() {
        Kind::Message(descriptor) => {
            let fields: Vec<String> = descriptor
                .fields()
                .map(|field| format!("{} ({})", field.json_name(), expected(&field)))
                .collect();
            format!("a list of objects with these fields: {}", fields.join(", "))
        }
        Kind::String => "a list of strings".to_owned(),
        _ => "a list".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::grpc::random_message::any_message;
    use crate::proto;

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn every_message_round_trips_through_json(seed: u64) {
            let mut rng = StdRng::seed_from_u64(seed);
            for descriptor in DESCRIPTOR_POOL.all_messages().filter(|descriptor| descriptor.package_name() == "redlock.v1") {
                let message = any_message(descriptor.clone(), &mut rng).encode_to_vec();
                let text = print(descriptor.clone(), &message).unwrap();
                let read = parse(descriptor.clone(), &text).unwrap();
                prop_assert_eq!(read.encode_to_vec(), message, "{}", String::from_utf8_lossy(&text));
            }
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "[{}\\[\\]\":, a-z0-9]{0,40}") {
            for descriptor in DESCRIPTOR_POOL.all_messages() {
                let _ = parse(descriptor, text.as_bytes());
            }
        }
    }

    #[test]
    fn output_is_canonical_and_input_accepts_alternative_forms() {
        let descriptor = method("/redlock.v1.LockService/Acquire").unwrap().input();
        let read = |text: &str| {
            proto::AcquireRequest::decode(
                &*parse(descriptor.clone(), text.as_bytes()).unwrap().encode_to_vec(),
            )
        };
        let text = r#"{"name":"a","ttl":"1.500s","token":"TOKEN_REQUIREMENT_BEST_EFFORT","requestId":"/+8=","minValidity":"0.001s"}"#;
        let message = read(text).unwrap();
        assert_eq!(message.request_id, vec![0xff, 0xef]);
        assert_eq!(print(descriptor.clone(), &message.encode_to_vec()).unwrap(), text.as_bytes());
        let others = r#"{"name":"a","ttl":"1.5s","token":2,"request_id":"_-8","min_validity":"0.001s","wait":null,"attempt":"0"}"#;
        assert_eq!(read(others).unwrap(), message);
    }

    #[test]
    fn a_nested_mistake_is_located_without_printing_values() {
        let descriptor = method("/redlock.v1.CallBatchService/CallBatch").unwrap().input();
        for (call, start) in [
            (r#"{"acquire":{"ttl":"secret"}}"#, "calls[1].acquire.ttl: the value must be a string"),
            (r#"{"acquire":{"ttl":{"secret":1}}}"#, "calls[1].acquire.ttl: the value must be"),
            (r#"{"release":{"id":"secret"}}"#, "calls[1].release.id: the field is unknown"),
            (r#"{"aquire":{"name":"secret"}}"#, "calls[1].aquire: the field is unknown"),
            (r#"{"release":"secret"}"#, "calls[1].release: the value must be an object"),
            (
                r#"{"acquire":{},"release":{}}"#,
                "calls[1]: the object sets the mutually exclusive fields acquire and release",
            ),
            (r#""secret""#, "calls[1]: the value must be an object"),
            ("null", "calls[1]: the value must be an object"),
        ] {
            let body = format!(r#"{{"calls":[{{"release":{{"lockId":"secret"}}}},{call}]}}"#);
            let status = parse(descriptor.clone(), body.as_bytes()).unwrap_err();
            assert!(status.message().starts_with(start), "{status:?}");
            assert!(!status.message().contains("secret"), "{status:?}");
            let violations = status.get_details_bad_request().unwrap().field_violations;
            assert_eq!(violations[0].field, "calls");
        }
    }

    #[test]
    fn a_repeated_field_is_rejected_only_if_a_value_would_be_lost() {
        let descriptor = method("/redlock.v1.CallBatchService/CallBatch").unwrap().input();
        for (fields, rejected) in [
            (r#""moreNames":["secret"],"more_names":["y"]"#, Some("`more_names`")),
            (r#""name":"secret","n\u0061me":"b""#, Some("`name`")),
            (r#""subtree":true,"subtree":false"#, Some("`subtree`")),
            (r#""name":"secret","name":null"#, Some("`name`")),
            (r#""moreNames":["y"],"more_names":["\u0079"]"#, None),
            (r#""name":null,"name":"a","moreNames":[],"moreNames":["b"]"#, None),
        ] {
            let body = format!(r#"{{"calls":[{{"acquire":{{{fields}}}}}]}}"#);
            let status = parse(descriptor.clone(), body.as_bytes()).err();
            assert_eq!(status.is_some(), rejected.is_some(), "{fields}: {status:?}");
            if let Some((status, name)) = status.zip(rejected) {
                assert!(status.message().contains(name), "{status:?}");
                assert!(!status.message().contains("secret"), "{status:?}");
            }
        }
    }

    #[test]
    fn only_exact_rpc_paths_resolve_to_a_method() {
        assert!(method("/redlock.v1.OperatorService/Revoke").is_some());
        for other in [
            "",
            "/",
            "/redlock.v1.LockService",
            "/redlock.v1.LockService/",
            "/redlock.v1.LockService/Acquire/",
            "Acquire",
        ] {
            assert!(method(other).is_none(), "{other}");
        }
    }
}
