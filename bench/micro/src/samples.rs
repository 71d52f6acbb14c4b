//! Sample batches of node operations and matching Redis replies for the codec workload.

use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt as _;
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_redis::node::pipeline::{CommandTransport, PipelinePlanner};
use redlockd_redis::node::wire::resp::{self, RespReply};
use redlockd_redis::node::wire::scripts::Scripts;
use redlockd_redis::node::{
    BatchReplies, BatchRoundTripLimit, ConnectionError, Key, Operation, ReleaseNotification,
};

/// Builds a typical batch of a busy proxy, with `ops_per_kind` releases and as many acquires.
pub fn batch(ops_per_kind: usize) -> Vec<Operation> {
    let key = |number: usize| -> Key { format!("lock:orders/{number}").into() };
    let value = |number: usize| LockValue::new(number as u128, None, None);
    let ttl = Ttl::from_millis(10_000, Ttl::LONGEST).expect("10 s is a valid TTL");
    let wake = Some(ReleaseNotification { sender: "proxy".into() });
    let releases = (0..ops_per_kind).map(|number| Operation::Release {
        key: key(number),
        value: value(number),
        wake: wake.clone(),
    });
    let sets = (ops_per_kind..2 * ops_per_kind).map(|number| Operation::Acquire {
        key: key(number),
        value: value(number),
        ttl,
        bucket: None,
    });
    releases.chain(sets).collect()
}

const RECORD: &str = "redlockd/1 run_id=0123456789abcdef0123456789abcdef01234567 max_ttl_ms=300000 counter=designated \
                      listed_ms=0 nodes=10.0.0.1:6379,10.0.0.2:6379,10.0.0.3:6379,10.0.0.4:6379,10.0.0.5:6379";

/// The two elements of the reply to `TIME`.
const TIME: &str = "$10\r\n1700000000\r\n$6\r\n123456\r\n";

/// Builds the RESP reply to [`batch`] in which every operation succeeds.
fn reply(ops_per_kind: usize) -> Vec<u8> {
    let released = ":1\r\n".to_owned();
    let record_and_time = format!("${}\r\n{RECORD}\r\n*2\r\n{TIME}", RECORD.len());
    let listeners = "*4\r\n$17\r\nredlockd:watchers\r\n:0\r\n$16\r\nredlockd:waiters\r\n:0\r\n";
    [&released, &*"+OK\r\n".repeat(ops_per_kind), &record_and_time, listeners].concat().into_bytes()
}

/// A fake Redis connection that returns the same prepared reply to every call.
pub struct CannedConnection {
    planner: PipelinePlanner,
    reply: Vec<u8>,
    outgoing: Mutex<Vec<u8>>,
}

impl CannedConnection {
    /// Creates a connection whose reply matches a [`batch`] of the same size.
    pub fn new(ops_per_kind: usize) -> Self {
        let planner = PipelinePlanner::new(
            Arc::new(Scripts::with_hasher(|_| {
                "0123456789abcdef0123456789abcdef01234567".to_owned()
            })),
            true,
        );
        // A connection sends native commands only after the batch script has returned the record.
        let script_reply = format!("*4\r\n{TIME}${}\r\n{RECORD}\r\n$0\r\n\r\n", RECORD.len());
        let connection =
            Self { planner, reply: script_reply.into_bytes(), outgoing: Mutex::default() };
        connection.call(&[]).expect("the prepared reply should decode");
        Self { reply: reply(ops_per_kind), ..connection }
    }

    /// Encodes `batch` as Redis commands and decodes the prepared reply.
    pub fn call(&self, batch: &[&Operation]) -> Result<BatchReplies, ConnectionError> {
        self.planner
            .execute(self, batch, BatchRoundTripLimit::RoundTrips)
            .now_or_never()
            .unwrap_or_else(|| {
                Err(ConnectionError::Closed(
                    "the in-memory call did not complete immediately".into(),
                ))
            })
    }
}

impl CommandTransport for CannedConnection {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let mut outgoing = self.outgoing.lock().unwrap_or_else(PoisonError::into_inner);
        outgoing.clear();
        write(&mut outgoing);
        let (mut answers, mut rest) = (Vec::with_capacity(commands), &*self.reply);
        while let Some((answer, length)) =
            resp::read(rest).map_err(|why| ConnectionError::Closed(why.into()))?
        {
            answers.push(answer);
            rest = &rest[length..];
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use redlockd_engine::voting::reply::Reply;

    use super::*;

    #[test]
    fn canned_reply_matches_the_batch() {
        let batch = batch(3);
        let exchange = CannedConnection::new(3);
        // The first call sends the script's source. Later calls use `EVALSHA`.
        assert!(exchange.call(&batch.iter().collect::<Vec<_>>()).is_ok());
        let BatchReplies { replies, .. } = exchange
            .call(&batch.iter().collect::<Vec<_>>())
            .expect("the prepared reply should decode");
        let (released, set) = (Reply::Released { subscribers: Some(0) }, Reply::Yes);
        assert_eq!(
            replies,
            [[released.clone(), released.clone(), released], [set.clone(), set.clone(), set]]
                .concat()
        );
        let sent = String::from_utf8(
            exchange.outgoing.into_inner().expect("the output buffer's mutex is not poisoned"),
        )
        .expect("the encoded commands are valid UTF-8");
        assert_eq!(
            (sent.matches("EVALSHA").count(), sent.matches("SET\r\n").count()),
            (1, 3),
            "{sent}"
        );
    }
}
