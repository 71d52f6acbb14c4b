//! Compares the fast path with reflection, on random requests and responses from fixed seeds.

use std::fmt::Debug;

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value as Field};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::grpc::json;
use crate::grpc::random_message::any_message;
use crate::proto;

const SEEDS: u64 = 1_000;

/// JSON values of every type, including those at the edge of what either parser accepts.
#[rustfmt::skip]
const VALUES: &[&str] = &[
    "null", "true", "false", "{}", "[]", "[null]", "[[]]", "[{}]", r#"["a","b"]"#, r#"["a",1]"#,
    "0", "1", "2", "9", "-0", "-1", "1.0", "1.5", "1e2", "4294967295", "4294967296", "4294967297",
    r#""""#, r#""1""#, r#""+1""#, r#""01""#, r#"" 1""#, r#""1.0""#, r#""4294967296""#, r#""true""#,
    r#""1s""#, r#""1.5s""#, r#""-0.5s""#, r#""1.s""#, r#"".5s""#, r#""1ms""#, r#""1\u0073""#,
    r#""0.0000000001s""#, r#""315576000000s""#, r#""315576000001s""#, r#""-315576000001s""#,
    r#"{"seconds":1}"#, r#""/+8=""#, r#""/+8""#, r#""_-8""#, r#""/-8=""#, r#""/+9=""#, r#""QQ=""#,
    r#""LOCK_MODE_SHARED""#, r#""lock_mode_shared""#, r#""SHARED""#, r#""DEADLOCK_POLICY_WAIT""#,
    r#""é\n""#, r#""\ud83d\ude00""#, r#""\ud83d""#, r#""\u0000""#,
];

/// Returns an object with a few fields, which may be repeated, unknown or in either spelling.
fn any_object(descriptor: &MessageDescriptor, rng: &mut StdRng) -> String {
    let fields: Vec<_> = descriptor.fields().collect();
    let mut entries = Vec::new();
    for _ in 0..rng.random_range(0..4) {
        let field = fields.choose(rng).unwrap();
        let name = match rng.random_range(0..20) {
            0 => field.name().to_uppercase(),
            1 => field.name().replace('e', r"\u0065"),
            2..10 => field.name().to_owned(),
            _ => field.json_name().to_owned(),
        };
        entries.push(format!(r#""{name}": {}"#, any_value(field, rng)));
    }
    format!("{{{}}}", entries.join(","))
}

/// Returns a JSON value, which is usually one that reflection accepts for `field`.
fn any_value(field: &FieldDescriptor, rng: &mut StdRng) -> String {
    if let Kind::Message(inner) = field.kind()
        && inner.package_name() == "redlock.v1"
        && rng.random_bool(0.9)
    {
        let object = any_object(&inner, rng);
        return if field.is_list() { format!("[{object}]") } else { object };
    }

    let mut values = VALUES.sample(rng, VALUES.len()).copied();
    let needs_valid = rng.random_bool(0.8);
    let value = values.find(|value| !needs_valid || is_valid(field, value));
    value.unwrap().to_owned()
}

fn is_valid(field: &FieldDescriptor, value: &str) -> bool {
    let text = single_field(field, value);
    let mut json = serde_json::Deserializer::from_str(&text);
    DynamicMessage::deserialize(field.parent_message().clone(), &mut json).is_ok()
}

fn single_field(field: &FieldDescriptor, value: &str) -> String {
    format!(r#"{{"{}":{value}}}"#, field.json_name())
}

/// Replaces each unknown enum number with a known one.
fn use_known_enums(message: &mut DynamicMessage) {
    for (field, value) in message.fields_mut() {
        match (field.kind(), value) {
            (Kind::Enum(known), Field::EnumNumber(number)) => {
                *number %= i32::try_from(known.values().len()).unwrap();
            }
            (_, Field::Message(inner)) => use_known_enums(inner),
            (_, Field::List(items)) => {
                items.iter_mut().filter_map(Field::as_message_mut).for_each(use_known_enums);
            }
            _ => {}
        }
    }
}

/// Returns an encoded message, such as a client or the proxy sends.
fn any_encoded(descriptor: &MessageDescriptor, rng: &mut StdRng) -> Vec<u8> {
    let mut message = any_message(descriptor.clone(), rng);
    use_known_enums(&mut message);
    message.encode_to_vec()
}

/// Returns whether the fast path accepts `text`. If so, asserts that reflection agrees with it.
fn parse_both<M>(descriptor: &MessageDescriptor, text: &[u8]) -> bool
where
    M: DeserializeOwned + Message + Default + PartialEq + Debug,
{
    let Some(fast) = parse::<M>(text) else { return false };
    let general = json::parse(descriptor.clone(), text).map(|message| message.transcode_to::<M>());
    assert_eq!(general.ok(), Some(Ok(fast)), "{}", String::from_utf8_lossy(text));
    true
}

/// Asserts that both paths print the same bytes, or fail with the same error.
fn print_both<R: Serialize + Message + Default>(descriptor: &MessageDescriptor, encoded: &[u8]) {
    let text = |response: Result<Response<ResponseBody>, Status>| match response {
        Ok(response) => match response.into_body() {
            ResponseBody::Plain { message, .. } => Ok(message),
            ResponseBody::Tonic(_) => panic!("a JSON response must be in memory"),
        },
        Err(status) => Err(status.to_string()),
    };
    let fast = encode_response(tonic::Response::new(R::decode(encoded).unwrap()));
    let general = json::print(descriptor.clone(), encoded);
    assert_eq!(text(fast), text(general.map(|text| json_response(StatusCode::OK, text))));
}

fn compare_paths<M, R>(path: &str)
where
    M: DeserializeOwned + Message + Default + PartialEq + Debug,
    R: Serialize + Message + Default,
{
    let method = json::method(path).unwrap();
    let (input, output) = (method.input(), method.output());

    for field in input.fields() {
        for value in VALUES {
            parse_both::<M>(&input, single_field(&field, value).as_bytes());
        }
    }

    let mut accepted = 0;
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        accepted += u64::from(parse_both::<M>(&input, any_object(&input, rng).as_bytes()));

        let mut text = json::print(input.clone(), &any_encoded(&input, rng)).unwrap();
        assert!(parse_both::<M>(&input, &text), "seed {seed}: a canonical request was declined");

        let position = rng.random_range(0..=text.len());
        text.insert(position, rng.random());
        parse_both::<M>(&input, &text);

        print_both::<R>(&output, &any_encoded(&output, rng));
    }
    assert!((1..SEEDS).contains(&accepted), "{accepted} of the irregular requests were accepted");
}

#[test]
fn single_calls_are_converted_as_with_reflection() {
    let path = |method| format!("/redlock.v1.LockService/{method}");
    compare_paths::<proto::AcquireRequest, proto::AcquireResponse>(&path("Acquire"));
    compare_paths::<proto::ReleaseRequest, proto::ReleaseResponse>(&path("Release"));
    compare_paths::<proto::RenewRequest, proto::RenewResponse>(&path("Renew"));
}

#[test]
fn batches_are_converted_as_with_reflection() {
    compare_paths::<proto::CallBatchRequest, proto::CallBatchResponse>(CALL_BATCH_PATH);
    compare_paths::<proto::RenewBatchRequest, proto::RenewBatchResponse>(RENEW_BATCH_PATH);
}

#[test]
fn a_response_with_a_duration_out_of_range_fails_as_with_reflection() {
    let validity = Some(proto::proto_duration(std::time::Duration::MAX));
    let renewed = proto::Renewed { validity, ..Default::default() };
    let response =
        proto::RenewResponse { outcome: Some(proto::renew_response::Outcome::Renewed(renewed)) };
    let descriptor = json::method("/redlock.v1.LockService/Renew").unwrap().output();
    print_both::<proto::RenewResponse>(&descriptor, &response.encode_to_vec());
}

#[test]
fn a_request_that_is_too_long_only_as_protobuf_is_declined() {
    let batch = |ttl: &str| {
        let renewals = vec![format!(r#"{{"ttl":"{ttl}"}}"#); 3_000].join(",");
        let text = format!(r#"{{"renewals":[{renewals}]}}"#);
        assert!(text.len() < MAX_MESSAGE_SIZE);
        parse::<proto::RenewBatchRequest>(text.as_bytes())
    };
    assert!(batch("1.5s").is_some());
    assert!(batch("-1.5s").is_none());
}
