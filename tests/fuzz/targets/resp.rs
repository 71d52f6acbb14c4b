//! Parses the input as a RESP2 reply, and decodes that reply as the result of each Lua script.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use redlockd_engine::fencing::token_range;
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::calls::notes;
use redlockd_redis::node::wire::resp::{self, RespValue};
use redlockd_redis::node::wire::script_args::ScriptStep;
use redlockd_redis::node::wire::script_replies;
use redlockd_redis::node::{Operation, ReleaseNotification};

const SEEDS: [&str; 15] = [
    "+OK\r\n",
    "-NOAUTH Authentication required.\r\n",
    ":1\r\n",
    "$4\r\n-OOM\r\n",
    "*1\r\n:7\r\n",
    "*1\r\n$3\r\nrun\r\n",
    "*2\r\n:1\r\n:2\r\n",
    "*2\r\n:3\r\n+ERR no\r\n",
    "*2\r\n$-1\r\n:-1\r\n",
    "*2\r\n+00000000000000000000000000000007\r\n:500\r\n",
    "*3\r\n+value\r\n:500\r\n:2\r\n",
    "*3\r\n:7\r\n:1000000\r\n+run\r\n",
    "*3\r\n:5\r\n+0\r\n+1=7,2=9\r\n",
    "*2\r\n+17\r\n*4\r\n+lock:a\r\n+value\r\n:5\r\n:0\r\n",
    "*6\r\n+1700000000\r\n:42\r\n+record\r\n+block\r\n:1\r\n:0\r\n",
];

/// One operation for each way in which a reply is decoded. The first two are releases.
static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let (key, value, ttl) = (|| "lock:a".into(), || LockValue::new(7, None, None), Ttl::LONGEST);
    let wake = || ReleaseNotification { sender: "proxy".into() };
    vec![
        Operation::Release { key: key(), value: value(), wake: None },
        Operation::Release { key: key(), value: value(), wake: Some(wake()) },
        Operation::Acquire { key: key(), value: value(), ttl, bucket: None },
        Operation::Acquire { key: key(), value: value(), ttl, bucket: Some(1) },
        Operation::HandOver {
            key: key(),
            old: value(),
            new: value(),
            ttl,
            bucket: None,
            wake: wake(),
        },
        Operation::Check { key: key(), value: value() },
        Operation::Tokens { key: key(), count: 1 },
        Operation::ReadCounters { key: key(), from: "0".into() },
        Operation::Slots { key: key(), slots: 3, request: "".into() },
        notes::read(&[key()]).into(),
        Operation::Scan { key: key(), from: "0".into() },
    ]
});

fuzz_target!(init: redlockd_fuzz::write_seeds(SEEDS), |input: &[u8]| check_reply(input));
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    redlockd_fuzz::mutate_text(data, size, max_size, seed)
});

fn check_reply(input: &[u8]) {
    let Ok(Some((reply, length))) = resp::read(input) else { return };
    for cut in [length / 2, length - 1] {
        assert_eq!(
            resp::read(&input[..cut]),
            Ok(None),
            "a part of a valid reply must be incomplete"
        );
    }
    assert_eq!(
        resp::read(&input[..length]),
        Ok(Some((reply.clone(), length))),
        "later bytes must not affect a reply"
    );
    match reply {
        Ok(value) => {
            let mut encoded = Vec::new();
            encode(&value, &mut encoded);
            assert_eq!(resp::read(&encoded), Ok(Some((Ok(value.clone()), encoded.len()))));
            check_script_decoders(&value);
        }
        Err(error) => assert!(!resp::format_error(&error).contains(char::is_control)),
    }
}

fn encode(value: &RespValue, out: &mut Vec<u8>) {
    match value {
        RespValue::Integer(number) => out.extend(format!(":{number}\r\n").bytes()),
        RespValue::Bytes(bytes) => resp::write_bulk_string(out, bytes),
        RespValue::Done => out.extend(b"+OK\r\n"),
        RespValue::Nil => out.extend(b"$-1\r\n"),
        RespValue::List(entries) => {
            resp::write_array_header(out, entries.len());
            entries.iter().for_each(|entry| encode(entry, out));
        }
    }
}

fn check_script_decoders(value: &RespValue) {
    let batch: Vec<_> = OPERATIONS.iter().map(ScriptStep::Run).collect();

    // Decode the value as the reply to each operation, after a valid batch header.
    let header = ["1700000000", "42", "", ""].map(|text| RespValue::Bytes(text.as_bytes().into()));
    let entries = header.into_iter().chain(batch.iter().map(|_| value.clone())).collect();
    let decoded = script_replies::decode_batch(&batch, entries)
        .expect("a malformed entry must not fail its batch");
    assert_eq!(decoded.replies.len(), batch.len());
    for reply in decoded.replies {
        if let Reply::Tokens { last, .. } = reply {
            assert!(token_range(last, 3).is_none_or(|tokens| tokens.count() == 3));
        }
    }

    // Decode the value as a whole batch, including the header.
    if let RespValue::List(entries) = value {
        drop(script_replies::decode_batch(&batch[..2], entries.clone()));
    }

    if let Ok(replies) =
        script_replies::decode_fast_release(&[&OPERATIONS[0], &OPERATIONS[1]], value.clone())
    {
        assert_eq!(replies.len(), 2);
    }
}
