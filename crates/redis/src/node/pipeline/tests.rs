//! Tests of the commands that a batch is sent as, against scripted responses.

use std::collections::VecDeque;
use std::sync::Mutex;

use futures::FutureExt as _;
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::voting::reply::StoredLock;

use super::*;
use crate::node::reserved_keys::RECORD_KEY;

/// A fake server that replays one RESP response per round trip and records the commands.
struct ScriptedServer(Mutex<(VecDeque<&'static str>, Vec<String>)>);

impl CommandTransport for ScriptedServer {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let mut request = Vec::new();
        write(&mut request);
        let (round_trips, sent) = &mut *self.0.lock().unwrap();
        sent.push(summarize_commands(&request));
        let (mut rest, mut answers) = (
            round_trips.pop_front().expect("a scripted response for this round trip").as_bytes(),
            Vec::new(),
        );
        while let Some((answer, length)) = resp::read(rest).unwrap() {
            answers.push(answer);
            rest = &rest[length..];
        }
        assert_eq!(answers.len(), commands, "{sent:?}");
        Ok(answers)
    }
}

/// Returns the command names in a request. Scripts appear as their name and operation letters.
/// A change of the record appears as `M`.
fn summarize_commands(mut request: &[u8]) -> String {
    let mut shown = Vec::new();
    while let Some((Ok(RespValue::List(words)), length)) = resp::read(request).unwrap() {
        let word = |word: &RespValue| {
            if let RespValue::Bytes(bytes) = word {
                String::from_utf8_lossy(bytes).into_owned()
            } else {
                panic!()
            }
        };
        let words: Vec<String> = words.iter().map(word).collect();
        let name = if words[0] == "EVAL" { "text" } else { words.get(1).map_or("", |name| name) };
        let letters = words
            .iter()
            .skip(2)
            .map(|word| if word == "swap_record" { "M" } else { word })
            .filter(|word| word.len() == 1 && word.as_bytes()[0].is_ascii_uppercase());
        shown.push(match &*words[0] {
            "EVAL" | "EVALSHA" => format!("{name}:{}", letters.collect::<String>()),
            command => command.to_owned(),
        });
        request = &request[length..];
    }
    shown.join(" ")
}

/// Returns a planner whose connection has read the record `m`.
fn planner() -> PipelinePlanner {
    planner_after(Some("m"))
}

fn planner_after(record: Option<&str>) -> PipelinePlanner {
    let name = |text: &str| if text.contains("UNCHANGED") { "free" } else { "batch" }.to_owned();
    let planner = PipelinePlanner::new(Arc::new(Scripts::with_hasher(name)), true);
    planner.release_script_cached.store(true, Ordering::Relaxed);
    let time = NodeTimestamp { micros: 0 };
    *planner.newest_snapshot.lock() = record.map(|record| MembershipSnapshot {
        round_trip: 0,
        record: record.into(),
        block: "b".into(),
        time,
    });
    planner
}

/// Runs a batch, and returns its result and a summary of the commands in each round trip.
fn call(
    planner: &PipelinePlanner,
    batch: &[Operation],
    round_trips: &[&'static str],
) -> (Result<BatchReplies, ConnectionError>, Vec<String>) {
    call_with_limit(BatchRoundTripLimit::RoundTrips, planner, batch, round_trips)
}

fn call_with_limit(
    limit: BatchRoundTripLimit,
    planner: &PipelinePlanner,
    batch: &[Operation],
    round_trips: &[&'static str],
) -> (Result<BatchReplies, ConnectionError>, Vec<String>) {
    let wire = ScriptedServer(Mutex::new((round_trips.iter().copied().collect(), Vec::new())));
    let batch: Vec<&Operation> = batch.iter().collect();
    let outcome = planner
        .execute(&wire, &batch, limit)
        .now_or_never()
        .expect("the fake server responds immediately");
    let (left, sent) = wire.0.into_inner().unwrap();
    assert!(left.is_empty(), "unused responses: {left:?}; sent: {sent:?}");
    (outcome, sent)
}

fn value(number: u128) -> LockValue {
    LockValue::new(number, None, None)
}

fn acquire(key: &str) -> Operation {
    Operation::Acquire {
        key: key.into(),
        value: value(1),
        ttl: Ttl::from_millis(1_000, Ttl::LONGEST).unwrap(),
        bucket: None,
    }
}

fn release(key: &str) -> Operation {
    Operation::Release { key: key.into(), value: value(1), wake: None }
}

fn inspect(key: &str) -> Operation {
    Operation::Inspect { key: key.into() }
}

/// The responses to a state read: record `m`, time 7 s, and no subscribers.
const LOOK: &str = "*2\r\n$1\r\nm\r\n$1\r\nb\r\n*2\r\n$1\r\n7\r\n$1\r\n0\r\n*4\r\n$1\r\nw\r\n:0\r\n$1\r\nw\r\n:0\r\n";

fn look(watchers: u8) -> String {
    LOOK.replacen(":0", &format!(":{watchers}"), 1)
}

/// Builds a response of the batch script, with time 9 s.
fn script(record: &str, entries: &[&str]) -> String {
    let (count, length) = (4 + entries.len(), record.len());
    let head = format!("*{count}\r\n$1\r\n9\r\n$1\r\n0\r\n${length}\r\n{record}\r\n$1\r\nb\r\n");
    [&head, &*entries.concat()].concat()
}

fn round_trip(parts: &[&str]) -> &'static str {
    parts.concat().leak()
}

/// The counter server's documented ACL allows neither `MGET` nor `PUBSUB`.
#[test]
fn the_counter_server_is_not_asked_for_its_subscribers() {
    let planner = PipelinePlanner { is_lock_node: false, ..planner_after(None) };
    let probe = Operation::Replication { key: RECORD_KEY.into() };
    let (time, info) = ("*2\r\n$1\r\n7\r\n$1\r\n0\r\n", "$0\r\n\r\n");

    let (replies, sent) = call(&planner, &[probe], &[round_trip(&["$-1\r\n", time, info])]);
    assert_eq!(sent, ["GET TIME INFO"]);
    assert_eq!(replies.unwrap().time.micros, 7_000_000);
}

#[test]
fn plain_acquires_and_releases_take_one_round_trip_without_the_batch_script() {
    let all = [release("a"), release("b"), acquire("c"), acquire("d")];
    let (replies, sent) =
        call(&planner(), &all, &[round_trip(&["*2\r\n:1\r\n:0\r\n", "+OK\r\n+OK\r\n", LOOK])]);
    assert_eq!(sent, ["free: SET SET MGET TIME PUBSUB"]);
    let replies = replies.unwrap();
    assert_eq!(replies.replies, [Reply::Yes, Reply::Absent, Reply::Yes, Reply::Yes]);
    assert_eq!((&*replies.record, &*replies.block, replies.time.micros), ("m", "b", 7_000_000));
    let (_, sent) = call(&planner(), &[acquire("a")], &[round_trip(&["+OK\r\n", LOOK])]);
    assert_eq!(sent, ["SET MGET TIME PUBSUB"]);
    let (_, sent) = call(&planner(), &[release("a")], &[round_trip(&[":1\r\n", LOOK])]);
    assert_eq!(sent, ["free: MGET TIME PUBSUB"]);
}

/// Otherwise a refused `SET` would be retried after its own release and leave the key set.
#[test]
fn set_uses_the_script_if_its_key_has_other_operations() {
    let all = [acquire("a"), acquire("b"), release("b"), acquire("c")];
    let answers = ["+OK\r\n", &script("m", &[":1\r\n", ":1\r\n", ":1\r\n"]), LOOK];
    let (_, sent) = call(&planner(), &all, &[round_trip(&answers)]);
    assert_eq!(sent, ["SET batch:ARA MGET TIME PUBSUB"]);
}

/// The planner never moves an operation ahead of an earlier one.
#[test]
fn other_operations_use_the_batch_script_in_order() {
    let all = [release("a"), acquire("b"), inspect("c"), acquire("d"), release("e")];
    let answers = [":1\r\n+OK\r\n", &script("m", &[":0\r\n", ":1\r\n", ":1\r\n"]), LOOK];
    let (replies, sent) = call(&planner(), &all, &[round_trip(&answers)]);
    assert_eq!(sent, ["free: SET batch:IAR MGET TIME PUBSUB"]);
    assert_eq!(
        replies.unwrap().replies,
        [Reply::Yes, Reply::Yes, Reply::Absent, Reply::Yes, Reply::Yes]
    );
    let (_, sent) = call(&planner(), &[], &[round_trip(&[&script("m", &[])])]);
    assert_eq!(sent, ["batch:"]);
    // A batch that changes the record must not read the state afterwards.
    let change = MembershipRecordChange { expected: "m".into(), new: "n".into(), block_end: None };
    let marker = Operation::Record { key: RECORD_KEY.into(), change };
    let (_, sent) = call(
        &planner(),
        &[release("a"), acquire("b"), marker],
        &[round_trip(&[":1\r\n", &script("m", &[":1\r\n", ":1\r\n"])])],
    );
    assert_eq!(sent, ["free: batch:AM"]);
}

#[test]
fn refused_set_is_retried_by_the_script_with_a_newer_timestamp() {
    let all = [acquire("a"), acquire("b"), acquire("c")];
    let other = "*2\r\n$1\r\nv\r\n:5\r\n";
    let round_trips =
        [round_trip(&["+OK\r\n$-1\r\n-OOM no\r\n", LOOK]), round_trip(&[&script("m", &[other])])];
    let (replies, sent) = call(&planner(), &all, &round_trips);
    assert_eq!(sent, ["SET SET SET MGET TIME PUBSUB", "batch:A"]);
    let BatchReplies { time, earlier, replies, .. } = replies.unwrap();
    let times = [time, earlier[0]].map(|time| time.micros);
    assert_eq!(
        (times, earlier.len()),
        ([9_000_000, 7_000_000], 1),
        "both clock readings are reported, so that a step is detected"
    );
    assert_eq!(replies[0], Reply::Yes);
    assert_eq!(
        replies[1],
        Reply::Other(StoredLock {
            value: Some(b"v".as_slice().into()),
            left_ms: Some(5),
            shared_holders: 0
        })
    );
    let Reply::Unknown(why) = &replies[2] else {
        panic!("an error must not count as a refusal: {:?}", replies[2])
    };
    assert_eq!(
        (&why.kind, why.may_have_landed),
        (&NodeErrorKind::ServerError("OOM no".into()), true)
    );
}

/// A refusal needs a second round trip, which delays the whole batch.
#[test]
fn acquires_use_the_script_after_a_refusal_or_with_one_round_trip() {
    let planner = planner();
    let other = "*2\r\n$1\r\nv\r\n:5\r\n";
    let sent =
        |batch: &[Operation], round_trips: &[&'static str]| call(&planner, batch, round_trips).1;
    sent(&[acquire("a")], &[round_trip(&["$-1\r\n", LOOK]), round_trip(&[&script("m", &[other])])]);
    assert_eq!(sent(&[acquire("a")], &[round_trip(&[&script("m", &[other])])]), ["batch:A"]);
    let round_trips = [round_trip(&[":1\r\n", LOOK])];
    assert_eq!(sent(&[release("b")], &round_trips), ["free: MGET TIME PUBSUB"]);
    assert_eq!(sent(&[acquire("a")], &[round_trip(&[&script("m", &[":1\r\n"])])]), ["batch:A"]);
    assert_eq!(
        sent(&[acquire("a")], &[round_trip(&["+OK\r\n", LOOK])]),
        ["SET MGET TIME PUBSUB"],
        "the previous call had no refusal"
    );
    let round_trips = [round_trip(&[":1\r\n", &script("m", &[":1\r\n"])])];
    let (_, sent) = call_with_limit(
        BatchRoundTripLimit::OneRoundTrip,
        &planner,
        &[release("b"), acquire("a")],
        &round_trips,
    );
    assert_eq!(sent, ["free: batch:A"]);
}

/// The node was flushed between the round trips, so the votes from the first one are lost.
#[test]
fn incarnation_change_between_round_trips_fails_the_call() {
    let round_trips =
        [round_trip(&["+OK\r\n$-1\r\n", LOOK]), round_trip(&[&script("", &[":1\r\n"])])];
    let (replies, _) = call(&planner(), &[acquire("a"), acquire("b")], &round_trips);
    let member = "redlockd/1 run_id=r max_ttl_ms=1 counter=quorum listed_ms=0 nodes=a";
    std::assert_matches!(&replies, Err(ConnectionError::Server(what)) if what.contains("member"));
    let round_trips = [round_trip(&[":1\r\n", "+OK\r\n", &script(member, &[":0\r\n"]), LOOK])];
    let (replies, _) = call(&planner(), &[release("a"), acquire("b"), inspect("c")], &round_trips);
    std::assert_matches!(replies, Err(ConnectionError::Server(_)));
}

#[test]
fn new_watchers_receive_the_grant_and_later_acquires_use_the_script() {
    let planner = planner();
    let round_trips =
        [round_trip(&["+OK\r\n-ERR no\r\n", &look(1)]), round_trip(&[&script("m", &[":1\r\n"])])];
    let (replies, sent) = call(&planner, &[acquire("a"), acquire("b")], &round_trips);
    assert_eq!(
        sent,
        ["SET SET MGET TIME PUBSUB", "batch:E"],
        "only the successful SET is published"
    );
    assert_eq!(replies.unwrap().replies[0], Reply::Yes);
    let round_trips = [round_trip(&[":1\r\n", &script("m", &[":1\r\n"]), &look(0)])];
    let (_, sent) = call(&planner, &[release("a"), acquire("a")], &round_trips);
    assert_eq!(sent, ["free: batch:A MGET TIME PUBSUB"]);
    let (_, sent) = call(
        &planner,
        &[acquire("a")],
        &[round_trip(&["+OK\r\n", &look(1)]), round_trip(&[&script("m", &[":1\r\n"])])],
    );
    assert_eq!(sent, ["SET MGET TIME PUBSUB", "batch:E"], "the watch had ended");
    let (_, sent) = call(&planner, &[], &[round_trip(&[&script("m", &[])])]);
    assert_eq!(sent, ["batch:"], "an empty batch verifies that scripts can run");
}

#[test]
fn evalsha_falls_back_to_eval_on_noscript() {
    let all = [release("a"), acquire("b"), inspect("c")];
    let first = round_trip(&["-NOSCRIPT no\r\n", "$-1\r\n", "-NOSCRIPT no\r\n", LOOK]);
    let round_trips = [first, round_trip(&[":1\r\n", &script("m", &[":1\r\n", ":0\r\n"])])];
    let (replies, sent) = call(&planner(), &all, &round_trips);
    assert_eq!(sent, ["free: SET batch:I MGET TIME PUBSUB", "text: text:AI"]);
    assert_eq!(replies.unwrap().replies, [Reply::Yes, Reply::Yes, Reply::Absent]);
    let planner = planner();
    planner.release_script_cached.store(false, Ordering::Relaxed);
    let sent = |reply: &str| call(&planner, &[release("a")], &[round_trip(&[reply, LOOK])]).1;
    assert_eq!(
        sent("-ERR killed\r\n"),
        ["text: MGET TIME PUBSUB"],
        "the script is not known to be cached yet"
    );
    assert_eq!(sent(":1\r\n"), ["text: MGET TIME PUBSUB"]);
    assert_eq!(sent(":1\r\n"), ["free: MGET TIME PUBSUB"]);
    let round_trips = [
        round_trip(&["$-1\r\n", LOOK]),
        "-NOSCRIPT no\r\n",
        round_trip(&[&script("m", &[":1\r\n"])]),
    ];
    let (_, sent) = call(&planner, &[acquire("b")], &round_trips);
    assert_eq!(sent, ["SET MGET TIME PUBSUB", "batch:A", "text:A"]);
    let (replies, sent) =
        call(&planner, &[], &["-NOSCRIPT no\r\n", round_trip(&[&script("m", &[])])]);
    assert!(replies.is_ok() && sent == ["batch:", "text:"], "{sent:?}");
    let (replies, _) = call(&planner, &[], &["-NOSCRIPT no\r\n", "-NOSCRIPT no\r\n"]);
    std::assert_matches!(replies, Err(ConnectionError::Server(_)));
}

#[test]
fn failed_fast_release_is_retried_only_if_nothing_changed() {
    let round_trips = [
        round_trip(&["-UNCHANGED NOPERM\r\n", LOOK]),
        round_trip(&[&script("m", &["$6\r\nNOPERM\r\n", ":1\r\n"])]),
    ];
    let (replies, sent) = call(&planner(), &[release("a"), release("b")], &round_trips);
    assert_eq!(sent, ["free: MGET TIME PUBSUB", "batch:R"]);
    std::assert_matches!(&replies.unwrap().replies[..], [Reply::Unknown(_), Reply::Yes]);
    let round_trips = [
        round_trip(&["-NOPERM No permissions to access a key\r\n", "+OK\r\n", LOOK]),
        ":1\r\n-NOPERM No permissions to access a key\r\n",
    ];
    let (replies, sent) =
        call(&planner(), &[release("a"), release("b"), acquire("c")], &round_trips);
    assert_eq!(sent, ["free: SET MGET TIME PUBSUB", "free: free:"]);
    std::assert_matches!(
        &replies.unwrap().replies[..],
        [Reply::Yes, Reply::Unknown(_), Reply::Yes]
    );
    // If the user may not run scripts at all, the call fails and the releases are kept for
    // later.
    let forbidden = "-NOPERM User keycloak has no permissions to run the 'evalsha' command\r\n";
    for (answer, what) in [
        (forbidden, "evalsha"),
        ("-ERR killed\r\n", "ERR killed"),
        (":7\r\n", "unexpected reply"),
        ("-NOAUTH\r\n", "auth: "),
    ] {
        let (replies, _) = call(&planner(), &[release("a")], &[round_trip(&[answer, LOOK])]);
        std::assert_matches!(&replies, Err(ConnectionError::Server(message)) if message.contains(what));
    }
}

/// No vote counts without the membership record and the time.
#[test]
fn failed_state_read_fails_the_call() {
    let [heads, time, listeners] = [
        "*2\r\n$1\r\nm\r\n$-1\r\n",
        "*2\r\n$1\r\n7\r\n$1\r\n0\r\n",
        "*4\r\n$1\r\nw\r\n:0\r\n$1\r\nw\r\n:0\r\n",
    ];
    let outcome = |parts: [&str; 3]| {
        call(&planner(), &[acquire("a")], &[round_trip(&["+OK\r\n", &parts.concat()])]).0
    };
    assert!(outcome(["-BUSY\r\n", time, listeners]).is_err());
    assert!(outcome([heads, "-BUSY\r\n", listeners]).is_err());
    assert!(outcome([heads, ":1\r\n", listeners]).is_err());
    assert_eq!(&*outcome(["-WRONGTYPE\r\n", time, listeners]).unwrap().record, "");

    let round_trips = [
        round_trip(&["+OK\r\n", heads, time, "-NOPERM\r\n"]),
        round_trip(&[&script("m", &[":1\r\n"])]),
    ];
    let (replies, sent) = call(&planner(), &[acquire("a")], &round_trips);
    assert_eq!(replies.unwrap().replies, [Reply::Yes]);
    assert_eq!(sent[1], "batch:E", "without PUBSUB, the grant is published for possible watchers");
}

/// A fake server that sends each response when the test supplies it.
struct ManualServer(Mutex<VecDeque<futures::channel::oneshot::Sender<String>>>);

impl ManualServer {
    /// Responds to the oldest unanswered round trip.
    fn respond(&self, parts: &[&str]) {
        self.0
            .lock()
            .unwrap()
            .pop_front()
            .expect("a round trip in flight")
            .send(parts.concat())
            .unwrap();
    }
}

impl CommandTransport for ManualServer {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let (sender, response) = futures::channel::oneshot::channel();
        self.0.lock().unwrap().push_back(sender);
        let scripted = ScriptedServer(Mutex::new((
            [round_trip(&[&response.await.unwrap()])].into(),
            Vec::new(),
        )));
        scripted.exchange(commands, write).await
    }
}

/// The first call resends its release without reading the state again, and finishes last.
#[test]
fn an_overtaken_call_fails_if_the_record_has_changed_since_it_was_read() {
    for (later_record, is_ok) in [("m", true), ("n", false)] {
        let (planner, server) = (planner(), ManualServer(Mutex::default()));
        let ops = [release("a"), acquire("b")];
        let batches = ops.each_ref().map(|op| [op]);
        let [mut first, mut second] = batches
            .each_ref()
            .map(|batch| planner.execute(&server, batch, BatchRoundTripLimit::RoundTrips).boxed());
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        server.respond(&["-NOSCRIPT no\r\n", LOOK]);
        assert!((&mut first).now_or_never().is_none());
        server.respond(&["+OK\r\n", &LOOK.replacen('m', later_record, 1)]);
        assert_eq!(&*second.now_or_never().unwrap().unwrap().record, later_record);
        server.respond(&[":1\r\n"]);
        assert_eq!(first.now_or_never().unwrap().is_ok(), is_ok);
    }
}

/// Both calls read the record before it is invalidated, but only the first one's check invalidates it.
#[test]
fn an_eviction_voids_the_votes_of_all_overlapping_calls() {
    let record = "redlockd/1 run_id=r max_ttl_ms=1 counter=quorum listed_ms=0 nodes=a";
    let (mut planner, server) = (planner_after(Some(record)), ManualServer(Mutex::default()));
    planner.monitor = DataLossDetector::new(super::data_loss_detection::SharedDataLossState::new(
        "node".into(),
        true,
    ));
    planner
        .monitor
        .on_info("evicted_keys:0\r\nmaxmemory:1\r\nmaxmemory_policy:volatile-ttl\r\n")
        .unwrap();
    planner
        .monitor
        .on_eviction_check(Ok(RespValue::List(vec![RespValue::Integer(0), RespValue::Integer(0)])))
        .unwrap();
    let state = look_at(record);
    let ops = [acquire("a"), acquire("b")];
    let batches = ops.each_ref().map(|op| [op]);
    let mut calls = futures::future::join_all(
        batches
            .iter()
            .map(|batch| planner.execute(&server, batch, BatchRoundTripLimit::RoundTrips)),
    );
    let evicted = ["+OK\r\n", &state, "$14\r\nevicted_keys:5\r\n"].concat();
    for response in [&*evicted, &*evicted, "*2\r\n:5\r\n:1\r\n", "*2\r\n:5\r\n:0\r\n"] {
        assert!((&mut calls).now_or_never().is_none());
        server.respond(&[response]);
    }
    for replies in calls.now_or_never().unwrap() {
        assert_eq!(&*MembershipRecord::parse(&replies.unwrap().record).unwrap().run_id, EVICTED);
    }
}

/// Returns a planner that sends the acquire of bucket 7 in a transaction, and that acquire.
fn counting_planner() -> (PipelinePlanner, Operation) {
    let planner = planner();
    planner.counting.lock().support = TransactionSupport::Allowed;
    planner.counting.lock().mark_initialized(7);
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap();
    (planner, Operation::Acquire { key: "a".into(), value: value(1), ttl, bucket: Some(7) })
}

#[test]
fn a_bucket_below_the_base_votes_only_if_it_is_raised() {
    let transaction = "+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n+OK\r\n:5\r\n$2\r\n90\r\n";
    for (raise, is_raised) in [(":1\r\n", true), (":0\r\n", false), ("$3\r\nOOM\r\n", false)] {
        let (planner, acquire) = counting_planner();
        let (replies, sent) = call(
            &planner,
            &[acquire],
            &[round_trip(&[transaction, LOOK]), script("m", &[raise]).leak()],
        );
        assert_eq!(sent, ["MULTI SET HINCRBY HGET EXEC MGET TIME PUBSUB", "batch:B"]);
        match &replies.unwrap().replies[..] {
            [Reply::Counted { number: 91 }] if is_raised => {}
            [Reply::Unknown(NodeError { may_have_landed: true, .. })] if !is_raised => {}
            other => panic!("{other:?} after {raise:?}"),
        }
    }
}

/// Another client can increment the bucket between commands that run one by one.
#[test]
fn a_number_from_outside_a_transaction_is_not_a_vote() {
    let (planner, acquire) = counting_planner();
    let commands = "-NOPERM multi\r\n+OK\r\n:95\r\n$2\r\n90\r\n-ERR EXEC without MULTI\r\n";
    let (replies, _) = call(&planner, &[acquire], &[round_trip(&[commands, LOOK])]);
    let replies = replies.unwrap().replies;
    std::assert_matches!(
        replies[..],
        [Reply::Unknown(NodeError { may_have_landed: true, .. })],
        "{replies:?}"
    );
    assert!(!planner.counting.lock().can_count(7));
}

/// Returns the record of a node with the incarnation number `id`.
fn member_record(id: u8, fields: &str) -> String {
    format!(
        "redlockd/1 run_id=r{fields} max_ttl_ms=1 counter=designated listed_ms=0 id={id}.00000000 seats=0 nodes=a"
    )
}

fn look_at(record: &str) -> String {
    LOOK.replacen("$1\r\nm", &format!("${}\r\n{record}", record.len()), 1)
}

const JOINING: &str = " joining=2.00000000 because=missing since_ms=1";

#[test]
fn only_the_batch_script_is_used_until_the_node_is_seen_outside_a_recovery() {
    for previous in [None, Some(member_record(2, JOINING))] {
        let (planner, batch) = (planner_after(previous.as_deref()), [release("a"), acquire("b")]);
        let (_, sent) = call(
            &planner,
            &batch,
            &[round_trip(&[&script(&member_record(2, ""), &[":1\r\n", ":1\r\n"])])],
        );
        assert_eq!(sent, ["batch:RA"]);
        let (replies, sent) = call(
            &planner,
            &batch,
            &[round_trip(&[":1\r\n+OK\r\n", &look_at(&member_record(2, ""))])],
        );
        assert!(replies.is_ok() && sent == ["free: SET MGET TIME PUBSUB"], "{sent:?}");
    }
}

#[test]
fn a_reply_is_discarded_if_the_node_has_rejoined_since_the_previous_reading() {
    for (op, reply) in [(acquire("a"), "+OK\r\n"), (release("a"), ":1\r\n")] {
        for (later, counts) in [(member_record(2, ""), false), (member_record(1, " other=1"), true)]
        {
            let planner = planner_after(Some(&member_record(1, "")));
            let run = || {
                call(&planner, std::slice::from_ref(&op), &[round_trip(&[reply, &look_at(&later)])])
                    .0
            };
            assert_eq!(run().is_ok(), counts, "{later}");
            assert!(run().is_ok(), "the next call agrees with this reading");
        }
    }
}
