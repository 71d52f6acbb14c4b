//! Parses the input as each kind of text that the nodes store or publish. Checks round trips, and
//! passes the results to the functions that compute with them.

#![no_main]

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use redlockd_engine::fencing::{TokenBlockEnd, next_block};
use redlockd_engine::keyspace::routing_table::{MigrationPhase, MigrationTransition, RoutingTable};
use redlockd_engine::lease::metadata::LeaseMetadata;
use redlockd_engine::lease::{LeaseId, LockValue};
use redlockd_engine::nodes::membership_record::MembershipRecord;
use redlockd_engine::waiting::deadlock::find_cycles;
use redlockd_engine::waiting::wait_report::WaitReport;
use redlockd_redis::node::wire::pubsub_messages::{LockEvent, WaiterWakeupMessage};

const SEEDS: [&str; 12] = [
    "redlockd/1 run_id=r max_ttl_ms=10000 counter=designated listed_ms=0 nodes=a,b,/my redis.sock",
    "redlockd/2 run_id=r joining=m because=clock since_ms=5 seen_ms=6 ahead_ms=7 max_ttl_ms=10000 counter=quorum \
     listed_ms=4 id=9.0000000a seats=9.0000000a,0 replid=p before=a,b%20c group=eu routes=2;eu/>eu nodes=a,b",
    "3;//eu/>eu;a%20b>default!us",
    "4;jobs>eu+us",
    "00000000000000000000000000000007",
    "0123456789abcdef0123456789abcdef.1.2.00000000000000000000000000000007;ann",
    "0123456789abcdef0000000000000000.0.0.00000000000000000000000000000007;ann",
    "2000000 run",
    "proxy\tp\nline\t1\ta\nwaits\t1\t2\t3\tar\tann\nholds\t0123456789abcdef\ta\tb\n\
     line\t1\tb\nwaits\t4\t5\t6\ts\tbob\nholds\tfedcba9876543210\ta\ta\n",
    "1700000000000\tproxy\n192.0.2.1:4000\tnightly backup",
    "granted\n0123456789abcdef\n5000\nann\nlock:a",
    "handed_over\n0123456789abcdef\n0\n\nlock:a",
];

fuzz_target!(init: redlockd_fuzz::write_seeds(SEEDS), |input: &[u8]| {
    // The reply decoders convert stored bytes to text in the same way.
    let text = String::from_utf8_lossy(input);
    check_membership_record(&text);
    check_routing_table(&text);
    check_lock_value(input, &text);
    check_token_block_end(&text);
    check_wait_report(&text);
    check_lease_metadata(&text);
    check_messages(&text);
});
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    redlockd_fuzz::mutate_text(data, size, max_size, seed)
});

fn check_membership_record(text: &str) {
    let Some(record) = MembershipRecord::parse(text) else { return };
    assert_eq!(MembershipRecord::parse(&record.to_string()), Some(record));
}

fn check_routing_table(text: &str) {
    let Some(table) = RoutingTable::parse(text) else { return };
    assert_eq!(RoutingTable::parse(&table.to_string()).as_ref(), Some(&table));
    for (prefix, _) in table.iter().take(4) {
        assert!(table.groups_below(prefix).contains(table.placement_of_prefix(prefix).group()));
        let started = table.start(prefix, "us", MigrationPhase::Copying).ok();
        for next in
            [table.after(prefix, MigrationTransition::Advance), started].into_iter().flatten()
        {
            assert!(next.is_later_than(&table), "a change must supersede the table");
        }
    }
}

fn check_lock_value(stored: &[u8], text: &str) {
    let label = LockValue::public_label(stored);
    let is_revoked = LockValue::revoked_lease(stored).is_some();
    let Some(value) = LockValue::parse(text) else { return };
    assert_eq!(value.as_str(), text);
    assert!(!is_revoked || value.has_reserved_head());

    let revoked = value.revoked(LeaseId(7));
    let (original, stored_revoked) = (text.as_bytes(), revoked.as_str().as_bytes());
    assert_eq!(LockValue::parse(revoked.as_str()).as_ref(), Some(&revoked));
    assert_eq!(LockValue::revoked_lease(stored_revoked), Some(LeaseId(7)));
    if original == stored {
        assert_eq!(LockValue::public_label(stored_revoked), label);
        assert!(is_revoked || LockValue::is_same_lease(stored, stored_revoked));
    }
}

fn check_token_block_end(text: &str) {
    let Some(end) = TokenBlockEnd::parse(text) else { return };
    assert_eq!(TokenBlockEnd::parse(&end.to_string()).as_ref(), Some(&end));
    assert!(
        next_block(end.number, 1_700_000_000_000_000) >= end.number,
        "the token ceiling must never fall"
    );
}

fn check_wait_report(text: &str) {
    let report = WaitReport::read(text, 5);
    // Proxies never write a carriage return, and the parser removes one from the end of a row.
    if !text.contains('\r') {
        assert_eq!(WaitReport::read(&report.write(), 0), report);
    }
    for cycle in find_cycles(&[report]) {
        assert!(cycle.victim().is_none_or(|victim| victim.waiter.aborts_on_deadlock));
    }
}

fn check_lease_metadata(text: &str) {
    let Some(metadata) = LeaseMetadata::read(text) else { return };
    assert_eq!(LeaseMetadata::read(&metadata.write()), Some(metadata));
}

/// Checks the pub/sub messages. Only the Lua scripts encode them, so there is no round trip.
fn check_messages(text: &str) {
    if let Some(LockEvent { owner, key, .. }) = LockEvent::read(text) {
        assert!(text.ends_with(&format!("\n{owner}\n{key}")));
    }
    if let Some(WaiterWakeupMessage { sender, key }) = WaiterWakeupMessage::read(text) {
        assert_eq!(format!("{sender} {key}"), text);
    }
}
