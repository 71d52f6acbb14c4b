//! Decodes the replies of the Lua scripts. [`super::script_args`] encodes their arguments.

use std::sync::Arc;
use std::time::Duration;

use redlock_types::text;
use redlockd_engine::lease::{Ttl, resync_guard};
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply, StoredLock};

use super::resp::RespValue;
use super::script_args::{ScriptStep, notifying_proxy};
use crate::node::operation::{ReplyFormat, ScriptCall};
use crate::node::{BatchReplies, NodeTimestamp, Operation};

/// Decodes the reply of the Lua script that runs a batch of operations into one reply per
/// operation. Fails if the reply is malformed.
pub fn decode_batch(
    asked: &[ScriptStep<'_>],
    reply: Vec<RespValue>,
) -> Result<BatchReplies, Arc<str>> {
    let mut entries = reply.into_iter();
    let Some(time) = time(&mut entries) else {
        return Err("the reply from the Lua batch script does not start with a timestamp".into());
    };
    let (Some(RespValue::Bytes(record)), Some(RespValue::Bytes(block))) =
        (entries.next(), entries.next())
    else {
        return Err(
            "the reply from the Lua batch script is missing the node's cluster membership data"
                .into(),
        );
    };
    if entries.len() != asked.len() {
        return Err(format!(
            "the Lua batch script returned {} replies for {} operations",
            entries.len(),
            asked.len()
        )
        .into());
    }

    let replies = asked.iter().zip(entries).map(|(asked, raw)| entry(asked.op(), raw)).collect();
    Ok(BatchReplies {
        time,
        earlier: Vec::new(),
        record: lossy_text(&record),
        block: lossy_text(&block),
        replies,
    })
}

fn lossy_text(bytes: &[u8]) -> Arc<str> {
    String::from_utf8_lossy(bytes).into()
}

/// Decodes the seconds and microseconds of a `TIME` reply. Returns `None` if they are malformed.
pub fn time(words: &mut impl Iterator<Item = RespValue>) -> Option<NodeTimestamp> {
    let seconds = words.next().and_then(number)?;
    let micros = words.next().and_then(number)?;
    Some(NodeTimestamp { micros: seconds.saturating_mul(1_000_000).saturating_add(micros) })
}

/// Decodes the reply of `fast_release.lua` into one reply per release.
pub fn decode_fast_release(
    releases: &[&Operation],
    reply: RespValue,
) -> Result<Vec<Reply>, Arc<str>> {
    let numbers = match reply {
        RespValue::Integer(1) => vec![1; releases.len()],
        RespValue::List(entries) if entries.len() == releases.len() => {
            let numbers = entries.into_iter().map(|entry| match entry {
                RespValue::Integer(number) => Ok(number),
                other => {
                    Err(format!("unexpected reply from Redis to a lock release: {other:?}").into())
                }
            });
            numbers.collect::<Result<_, Arc<str>>>()?
        }
        other => {
            return Err(format!(
                "unexpected reply from Redis to a batch of {} lock releases: {other:?}",
                releases.len()
            )
            .into());
        }
    };

    Ok(releases.iter().zip(numbers).map(|(op, number)| decode_release(op, number)).collect())
}

fn decode_release(op: &Operation, number: i64) -> Reply {
    match (number, notifying_proxy(op)) {
        (0, _) => Reply::Absent,
        (-2, _) => guard_reply(),
        (_, None) => Reply::Yes,
        // The script returns -1 if it may not publish, which becomes `None`.
        (number, Some(_)) => {
            Reply::Released { subscribers: u32::try_from(number.saturating_sub(1)).ok() }
        }
    }
}

/// Builds the reply to a release whose key holds a recovery placeholder instead of a lease.
///
/// Placeholders block keys while a node recovers. Their exact value and TTL are not needed here.
fn guard_reply() -> Reply {
    Reply::Other(StoredLock {
        value: Some(resync_guard::PREFIX.as_bytes().into()),
        ..StoredLock::default()
    })
}

fn number(raw: RespValue) -> Option<u64> {
    match raw {
        RespValue::Integer(number) => number.try_into().ok(),
        RespValue::Bytes(digits) => std::str::from_utf8(&digits).ok()?.parse().ok(),
        _ => None,
    }
}

fn entry(op: &Operation, raw: RespValue) -> Reply {
    match (op, raw) {
        (Operation::Tokens { .. } | Operation::AssignBlock { .. }, RespValue::List(list)) => {
            decode_tokens(&list)
        }
        (
            Operation::Acquire { bucket: Some(_), .. }
            | Operation::AcquireShared { bucket: Some(_), .. }
            | Operation::CopyLease { bucket: Some(_), .. },
            RespValue::List(list),
        ) if matches!(list[..], [RespValue::Integer(_)]) => match list[..] {
            [RespValue::Integer(number)] if number > 0 => {
                Reply::Counted { number: number.unsigned_abs() }
            }
            _ => server_error(format!(
                "the node returned an invalid fencing token counter value: {list:?}"
            )),
        },
        (Operation::HandOver { .. }, RespValue::List(list))
            if matches!(list[..], [RespValue::Integer(_), ..]) =>
        {
            decode_handover(&list)
        }
        (Operation::ReadCounters { .. }, RespValue::List(list)) => decode_buckets(&list),
        (Operation::ReplicaFlag { .. }, RespValue::List(list)) => match &list[..] {
            [RespValue::Bytes(flag)] => Reply::ReplicaFlag(lossy_text(flag)),
            _ => server_error(format!("the node returned an invalid replica flag: {list:?}")),
        },

        (Operation::Release { .. } | Operation::ReleaseShared { .. }, RespValue::List(list)) => {
            match list[..] {
                // The script returns -1 if it may not publish, which becomes `None`.
                [RespValue::Integer(metadata)] => {
                    Reply::Released { subscribers: metadata.try_into().ok() }
                }
                [RespValue::Bytes(_), RespValue::Integer(_), ..] => guard_reply(),
                _ => {
                    server_error(format!("unexpected reply from Redis to a lock release: {list:?}"))
                }
            }
        }
        (Operation::EndLease { .. }, RespValue::List(list))
            if matches!(list[..], [RespValue::Integer(_)]) =>
        {
            Reply::Released {
                subscribers: list
                    .into_iter()
                    .next()
                    .and_then(number)
                    .and_then(|metadata| metadata.try_into().ok()),
            }
        }

        (Operation::Slots { .. } | Operation::EstimateSlots { .. }, RespValue::List(list)) => {
            match list.as_slice() {
                [RespValue::Bytes(taken), RespValue::Integer(left)] => {
                    Reply::Slots { taken: taken.clone(), full_for_ms: time_left(*left) }
                }
                _ => server_error(
                    "unexpected reply from Redis when reading which semaphore slots are taken"
                        .to_owned(),
                ),
            }
        }
        (
            Operation::Call(ScriptCall { reply_format: ReplyFormat::Entries, .. }),
            RespValue::List(list),
        ) => decode_entries(&list),
        (
            Operation::Call(ScriptCall { reply_format: ReplyFormat::Ballot, .. }),
            RespValue::List(list),
        ) => decode_ballot(&list).unwrap_or_else(|| {
            server_error("unexpected reply from Redis when reading a migration's ballot".to_owned())
        }),
        (
            Operation::Scan { .. }
            | Operation::Call(ScriptCall { reply_format: ReplyFormat::Locks, .. }),
            RespValue::List(list),
        ) => decode_scan(&list),

        (_, RespValue::Integer(1)) => Reply::Yes,
        (_, RespValue::Integer(0)) => Reply::Absent,
        // Redis 6.2 appends a newline to some errors.
        (_, RespValue::Bytes(error)) => {
            server_error(String::from_utf8_lossy(&error).trim_end().to_owned())
        }
        (_, RespValue::List(list)) => match list.as_slice() {
            [RespValue::Integer(left)] => {
                Reply::Held { left_ms: time_left(*left).unwrap_or(Ttl::LONGEST.as_millis()) }
            }
            [value @ (RespValue::Bytes(_) | RespValue::Nil), RespValue::Integer(left)] => {
                found(value, time_left(*left), 0)
            }
            [
                value @ RespValue::Bytes(_),
                RespValue::Integer(left),
                RespValue::Integer(shared_holders),
            ] => found(value, time_left(*left), u32::try_from(*shared_holders).unwrap_or(u32::MAX)),
            _ => server_error("the Lua batch script returned a malformed list".to_owned()),
        },
        (_, raw) => server_error(format!("unexpected reply from the Lua batch script: {raw:?}")),
    }
}

/// Decodes the reply of `handover.lua`, which passes a released lock directly to the next waiter.
fn decode_handover(list: &[RespValue]) -> Reply {
    match list {
        [RespValue::Integer(found @ (1 | 2))] => {
            Reply::HandedOver { released: *found == 1, number: None, no_vote: None }
        }
        [RespValue::Integer(found @ (1 | 2)), RespValue::Integer(number)] => Reply::HandedOver {
            released: *found == 1,
            number: (*number).try_into().ok(),
            no_vote: None,
        },
        [RespValue::Integer(found @ (3 | 4)), RespValue::Bytes(error)] => {
            let error = String::from_utf8_lossy(error);
            let error = NodeErrorKind::ServerError(text::visible(error.trim_end()).into());
            Reply::HandedOver { released: *found == 3, number: None, no_vote: Some(error) }
        }
        _ => server_error(format!(
            "unexpected reply from Redis when passing a released lock to the next waiter: {list:?}"
        )),
    }
}

/// Decodes one page of the fencing token counters that a node stores.
fn decode_buckets(list: &[RespValue]) -> Reply {
    parse_buckets(list).unwrap_or_else(|| {
        server_error(
            "unexpected reply from Redis when reading the node's fencing token counters".to_owned(),
        )
    })
}

fn parse_buckets(list: &[RespValue]) -> Option<Reply> {
    let [RespValue::Integer(base), RespValue::Bytes(next), RespValue::Bytes(numbers)] = list else {
        return None;
    };

    let pairs = str::from_utf8(numbers).ok()?.split(',').filter(|text| !text.is_empty());
    Some(Reply::Counters {
        base: (*base).try_into().ok()?,
        next: str::from_utf8(next).ok()?.into(),
        numbers: pairs.map(parse_bucket).collect::<Option<_>>()?,
    })
}

fn parse_bucket(text: &str) -> Option<(u16, u64)> {
    let (bucket, number) = text.split_once('=')?;
    Some((bucket.parse().ok()?, number.parse().ok()?))
}

fn decode_ballot(list: &[RespValue]) -> Option<Reply> {
    let [RespValue::Bytes(text), RespValue::Integer(age_ms)] = list else { return None };
    let mut numbers = str::from_utf8(text).ok()?.split(' ');
    Some(Reply::Ballot {
        number: numbers.next()?.parse().ok()?,
        commit: numbers.next()?.parse().ok()?,
        abort: numbers.next()?.parse().ok()?,
        age: Duration::from_millis(time_left(*age_ms).unwrap_or_default()),
    })
}

/// Decodes a reply that lists texts, each with its remaining TTL.
fn decode_entries(list: &[RespValue]) -> Reply {
    let notes = list.chunks(2).map(|pair| match pair {
        [RespValue::Bytes(text), RespValue::Integer(left)] => {
            Some((String::from_utf8_lossy(text).into(), time_left(*left).unwrap_or_default()))
        }
        _ => None,
    });
    let notes: Option<Vec<_>> = notes.collect();
    notes.map_or_else(
        || server_error("unexpected reply from Redis when reading diagnostic information about waiters and leases".to_owned()),
        Reply::Notes,
    )
}

/// Decodes one page of the locks found by scanning a node's keys.
fn decode_scan(list: &[RespValue]) -> Reply {
    let [RespValue::Bytes(next), RespValue::List(locks)] = list else {
        return server_error("unexpected reply from Redis when listing locks".to_owned());
    };
    Reply::Scanned {
        next: lossy_text(next),
        locks: locks.chunks(4).filter_map(decode_scanned_lock).collect(),
    }
}

fn decode_scanned_lock(entry: &[RespValue]) -> Option<(Arc<str>, StoredLock)> {
    match entry {
        // Skip keys that have just expired (PTTL -2), and non-UTF-8 keys, which cannot be locks.
        [
            RespValue::Bytes(key),
            value @ (RespValue::Bytes(_) | RespValue::Nil),
            RespValue::Integer(left @ -1..),
            RespValue::Integer(shared_holders),
        ] => {
            let value =
                if let RespValue::Bytes(value) = value { Some(value.clone()) } else { None };
            let stored = StoredLock {
                value,
                left_ms: time_left(*left),
                shared_holders: u32::try_from(*shared_holders).unwrap_or(u32::MAX),
            };
            Some((std::str::from_utf8(key).ok()?.into(), stored))
        }
        _ => None,
    }
}

/// Decodes the reply of the counter server to a request for tokens.
fn decode_tokens(list: &[RespValue]) -> Reply {
    match list {
        [RespValue::Integer(last), RespValue::Integer(end), RespValue::Bytes(run_id)] => {
            match ((*last).try_into(), (*end).try_into()) {
                (Ok(last), Ok(block_end)) => {
                    Reply::Tokens { last, block_end, run_id: lossy_text(run_id) }
                }
                _ => server_error(format!(
                    "the counter server returned a negative number (last token: {last}, end of the \
                         reserved token block: {end})"
                )),
            }
        }
        [RespValue::Bytes(run_id)] => Reply::NoBlock { run_id: lossy_text(run_id) },
        _ => server_error("the counter server returned a malformed reply".to_owned()),
    }
}

fn found(value: &RespValue, left_ms: Option<u64>, shared_holders: u32) -> Reply {
    let value = match value {
        RespValue::Bytes(value) => Some(value.clone()),
        _ => None,
    };
    Reply::Other(StoredLock { value, left_ms, shared_holders })
}

fn time_left(pttl: i64) -> Option<u64> {
    pttl.try_into().ok()
}

/// Builds the reply for an operation that failed on the server and might still have taken effect.
pub fn server_error(what: String) -> Reply {
    Reply::Unknown(NodeError {
        kind: NodeErrorKind::ServerError(text::visible(&what).into()),
        may_have_landed: true,
    })
}

#[cfg(test)]
mod tests {
    use redlockd_engine::lease::LockValue;

    use super::*;
    use crate::node::wire::script_args::{ScriptArg, fast_release_args};
    use crate::node::{ReleaseNotification, channel_number};

    fn inspect() -> Operation {
        Operation::Inspect { key: "lock:x".into() }
    }

    fn reply(entries: Vec<RespValue>) -> Vec<RespValue> {
        let head = ["1700000000", "42", "a record", "a block"]
            .map(|text| RespValue::Bytes(text.as_bytes().into()));
        head.into_iter().chain(entries).collect()
    }

    #[test]
    fn a_negative_subscriber_count_is_unknown() {
        let wake = Some(ReleaseNotification { sender: "proxy".into() });
        let release =
            Operation::Release { key: "lock:x".into(), value: LockValue::new(1, None, None), wake };
        let replies =
            decode_fast_release(&[&release], RespValue::List(vec![RespValue::Integer(i64::MIN)]));
        assert_eq!(replies, Ok(vec![Reply::Released { subscribers: None }]));
    }

    /// Redis 6.2 ends some script errors with a newline, which the decoder must remove.
    #[test]
    fn each_operation_gets_its_own_reply() {
        let tokens = Operation::Tokens { key: "c".into(), count: 1 };
        let inspect = inspect();
        let batch = [&inspect, &inspect, &inspect, &tokens].map(ScriptStep::Run);
        let numbers = RespValue::List(vec![
            RespValue::Integer(7),
            RespValue::Integer(100),
            RespValue::Bytes(b"run".as_slice().into()),
        ]);
        let error = RespValue::Bytes(b"-OOM command not allowed\r\n".as_slice().into());
        let raw = vec![
            RespValue::Integer(0),
            error,
            RespValue::List(vec![RespValue::Nil, RespValue::Integer(-1)]),
            numbers,
        ];
        let decoded = decode_batch(&batch, reply(raw)).unwrap();
        assert_eq!(decoded.time, NodeTimestamp { micros: 1_700_000_000_000_042 });
        assert_eq!((&*decoded.record, &*decoded.block), ("a record", "a block"));
        assert_eq!(decoded.replies[0], Reply::Absent);
        let Reply::Unknown(why) = &decoded.replies[1] else {
            panic!("an error must not be decoded as a refusal")
        };
        assert_eq!(why.kind, NodeErrorKind::ServerError("-OOM command not allowed".into()));
        assert!(why.may_have_landed);
        assert_eq!(decoded.replies[2], Reply::Other(StoredLock::default()));
        assert_eq!(
            decoded.replies[3],
            Reply::Tokens { last: 7, block_end: 100, run_id: "run".into() }
        );
    }

    #[test]
    fn fast_release_encodes_and_decodes_wake_ups() {
        let release = |wake: Option<&str>| Operation::Release {
            key: "a".into(),
            value: LockValue::new(7, None, None),
            wake: wake.map(|sender| ReleaseNotification { sender: sender.into() }),
        };
        let (silent, waking) = (release(None), release(Some("me")));
        let releases = [&silent, &waking];
        let args = fast_release_args(&releases, true);
        let value = LockValue::new(7, None, None);
        let value = || ScriptArg::Text(value.as_str());
        let channel = ScriptArg::Channel(channel_number("", "a"));
        assert_eq!(args, [ScriptArg::Text("me"), ScriptArg::Number(1), value(), value(), channel]);
        assert_eq!(
            fast_release_args(&[&silent], false),
            [ScriptArg::Text(""), ScriptArg::Number(1), value()]
        );
        let released = |subscribers| Reply::Released { subscribers };
        let list = |of: [i64; 2]| RespValue::List(of.map(RespValue::Integer).to_vec());
        let decoded = |raw| decode_fast_release(&releases, raw).unwrap();
        assert_eq!(decoded(RespValue::Integer(1)), [Reply::Yes, released(Some(0))]);
        assert_eq!(decoded(list([0, 3])), [Reply::Absent, released(Some(2))]);
        assert_eq!(decoded(list([1, -1])), [Reply::Yes, released(None)]);
        for bad in [
            RespValue::Integer(0),
            RespValue::Nil,
            RespValue::List(vec![RespValue::Integer(1)]),
            RespValue::List(vec![RespValue::Nil, RespValue::Integer(1)]),
        ] {
            assert!(decode_fast_release(&releases, bad.clone()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn scan_omits_expired_and_non_utf8_keys() {
        let bytes = |bytes: &[u8]| RespValue::Bytes(bytes.into());
        let lock = |key: &[u8], left| {
            [bytes(key), bytes(b"v"), RespValue::Integer(left), RespValue::Integer(0)]
        };
        let locks = [
            lock(b"lock:a", 5),
            lock(b"lock:gone", -2),
            lock(b"lock:\xff", 5),
            lock(b"lock:b", -1),
        ]
        .concat();
        let scan = Operation::Scan { key: "lock:".into(), from: "0".into() };
        let decode_one = |raw| {
            decode_batch(&[ScriptStep::Run(&scan)], reply(vec![raw])).unwrap().replies.remove(0)
        };
        let stored = |left_ms| StoredLock {
            value: Some(b"v".as_slice().into()),
            left_ms,
            shared_holders: 0,
        };
        let expected = vec![("lock:a".into(), stored(Some(5))), ("lock:b".into(), stored(None))];
        let decoded = decode_one(RespValue::List(vec![bytes(b"17"), RespValue::List(locks)]));
        assert_eq!(decoded, Reply::Scanned { next: "17".into(), locks: expected });
        for bad in [bytes(b"-NOPERM"), RespValue::List(vec![bytes(b"0")]), RespValue::Integer(2)] {
            std::assert_matches!(decode_one(bad), Reply::Unknown(_));
        }
    }

    #[test]
    fn reply_count_mismatch_is_an_error() {
        assert!(decode_batch(&[ScriptStep::Run(&inspect())], reply(vec![])).is_err());
        assert!(decode_batch(&[], vec![]).is_err());
    }
}
