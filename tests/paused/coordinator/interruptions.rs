//! Tests that the deadline and a shutdown end the pause of every retry loop.

use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::waiting::wait_report::HeldLease;

use super::multi_key::multi_key_spec;
use super::*;

/// The time until the interruption. It is shorter than any pause.
const BRIEFLY: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug)]
enum RetryLoop {
    SplitVote,
    Queue,
    AheadOfQueue,
    KeysAfterError,
    KeysAfterRefusal,
}

/// Returns a cluster, and a request whose first attempt fails there and enters `retry_loop`.
async fn failing_request(retry_loop: RetryLoop) -> (TestCluster, AcquireRequest) {
    let world = world(3).await;
    let fill =
        || world.nodes.iter().for_each(|node| node.with(|state| state.server.set_full(true)));
    let request = match retry_loop {
        RetryLoop::SplitVote => {
            split_votes::split(&world);
            spec(10_000)
        }
        RetryLoop::Queue => {
            world.nodes.iter().for_each(|node| node.hold("a"));
            waiting()
        }
        RetryLoop::AheadOfQueue => {
            let mut reader = AcquireRequest { mode: HoldMode::Shared, ..waiting() };
            let LockId { name, mode, value, .. } = hold(&world, reader.clone()).await;
            let lease = lease_id(value.as_str().as_bytes());
            Arc::make_mut(&mut reader.caller).holds.push(HeldLease { lease, name, mode });
            let _writer = world.start(waiting()).await;
            fill();
            reader
        }
        RetryLoop::KeysAfterError => {
            fill();
            multi_key_spec(&["a", "b"])
        }
        RetryLoop::KeysAfterRefusal => {
            world.nodes.iter().for_each(|node| node.hold("b"));
            AcquireRequest { wait: Duration::ZERO, ..multi_key_spec(&["a", "b"]) }
        }
    };
    (world, request)
}

#[tokio::test(start_paused = true)]
async fn the_deadline_and_a_shutdown_end_every_pause_at_once() {
    use RetryLoop::*;
    for retry_loop in [SplitVote, Queue, AheadOfQueue, KeysAfterError, KeysAfterRefusal] {
        for expected in [AcquireError::Deadline, AcquireError::Draining] {
            let (world, mut request) = failing_request(retry_loop).await;
            let start = Instant::now();
            request.deadline = (expected == AcquireError::Deadline).then_some(start + BRIEFLY);

            let shutdown = async {
                sleep(BRIEFLY).await;
                if expected == AcquireError::Draining {
                    world.router.drain();
                }
            };
            let (outcome, ()) = tokio::join!(world.acquire(request), shutdown);
            assert_eq!(
                (outcome.err(), start.elapsed()),
                (Some(expected), BRIEFLY),
                "{retry_loop:?}"
            );
        }
    }
}
