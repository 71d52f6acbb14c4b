//! Feeds stored membership records, token block ends and clock readings to a `MembershipView`.
//!
//! The first input byte selects the proxy's configuration. Each following line is a command, after
//! which the proxy polls all nodes. `NODES` is a list of node names such as `ac`.
//!
//! | Command | Effect |
//! | --- | --- |
//! | `record NODES TEXT` | Stores a membership record |
//! | `block NODES TEXT` | Stores a token block end |
//! | `clock NODES MICROSECONDS` | Sets the clock |
//! | `restart NODES RUN_ID` | Reconnects to a server process with this run ID |
//! | `wait MILLISECONDS` | Advances all clocks |
//! | Anything else | Only polls |

#![no_main]

use std::sync::Arc;
use std::time::Duration;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use redlockd_engine::fencing::next_block;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::membership::{
    ClusterConfig, FencingCounterKind, MembershipRecordChange, MembershipView, ReplicationInfo,
};
use redlockd_engine::nodes::clock_step::ClockSample;
use redlockd_engine::nodes::membership_record::MembershipRecord;
use redlockd_engine::quorum::{NodeIndex, Quorum};

const NODE_NAMES: [&str; 3] = ["a", "b", "c"];

/// The maximum number of commands per input, which keeps executions fast.
const MAX_COMMANDS: usize = 12;

fuzz_target!(init: redlockd_fuzz::write_seeds(seeds()), |input: &[u8]| {
    let Some((flags, commands)) = input.split_first() else { return };
    let mut cluster = Cluster::new(*flags);
    for command in String::from_utf8_lossy(commands).split('\n').take(MAX_COMMANDS) {
        cluster.run(command);
        (0..NODE_NAMES.len()).for_each(|node| cluster.poll(node));
        cluster.advance_recoveries();
    }
});
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    redlockd_fuzz::mutate_text(data, size, max_size, seed)
});

fn seeds() -> Vec<String> {
    let record = |fields: &str| {
        format!("record abc redlockd/1 run_id=r max_ttl_ms=10000 counter=designated {fields}\n")
    };
    let current = record(
        "listed_ms=0 id=5.0000000a seats=5.0000000a,5.0000000a,5.0000000a replid=p nodes=a,b,c",
    );
    let scenarios = [
        "\n\nwait 20000\n".to_owned(),
        format!("{current}block abc 2000000 r\nrestart a s\n\nwait 2000\n"),
        format!("{current}clock a 1700000005000000\n\nwait 9000\n"),
        format!("{current}{}", record("listed_ms=0 nodes=a,b,c")),
        record("listed_ms=1 nodes=a,b,c,d") + "\nwait 30000\n",
        record("listed_ms=1700000000000 before=a,b,c nodes=a,b") + "wait 30000\n",
        record(
            "listed_ms=1 before=a,b pinned_ttl_ms=1:5000 pinned_nodes=1:a,b,c uncommitted=1 \
             prefixes=lock:@1700000000 nodes=a,b,c",
        ) + "wait 30000\n",
        record("joining=m because=clock since_ms=5 seen_ms=6 ahead_ms=7 listed_ms=0 nodes=a,b,c"),
        record(
            "joining=m because=missing since_ms=5 listed_ms=0 routes=2;eu/>default!eu nodes=a,b,c",
        ),
    ];
    scenarios
        .iter()
        .flat_map(|commands| ['0', '1', '2'].map(|flags| format!("{flags}{commands}")))
        .collect()
}

/// The state of one simulated Redis server.
#[derive(Clone)]
struct Node {
    record: Arc<str>,
    block: Arc<str>,
    clock_us: u64,
}

/// Simulated nodes, and one proxy's view of them.
struct Cluster {
    view: MembershipView,
    nodes: Vec<Node>,
    now: Duration,
}

impl Cluster {
    fn new(flags: u8) -> Self {
        let config = ClusterConfig {
            nodes: NODE_NAMES.map(Arc::from).into(),
            counter: if flags & 4 == 0 {
                FencingCounterKind::Designated
            } else {
                FencingCounterKind::Quorum
            },
            max_ttl: Ttl::from_millis(10_000, Ttl::LONGEST).expect("the TTL is in range"),
            drift: DriftFactor::DEFAULT,
            bootstrap: flags & 2 != 0,
            can_resync: flags & 1 != 0,
            group: Default::default(),
        };
        let view = MembershipView::new(
            config,
            Quorum::of(NODE_NAMES.len()).expect("the cluster size is valid"),
            0,
        );
        let node = Node { record: "".into(), block: "".into(), clock_us: 1_700_000_000_000_000 };
        let mut cluster =
            Self { view, nodes: vec![node; NODE_NAMES.len()], now: Duration::from_secs(1) };
        cluster.view.on_counter(true);
        (0..NODE_NAMES.len()).for_each(|node| cluster.connect(node, "r"));
        cluster
    }

    fn connect(&mut self, node: NodeIndex, run_id: &str) {
        let replication = ReplicationInfo { replid: "p".into(), ..ReplicationInfo::default() };
        self.view.on_connected(node, run_id.into(), replication, self.now);
        self.view.on_node_counters(node, true);
    }

    fn run(&mut self, command: &str) {
        let mut words = command.splitn(3, ' ');
        let [verb, target, argument] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let elapsed_ms: u32 = if verb == "wait" { target.parse().unwrap_or(1) } else { 1 };
        self.now += Duration::from_millis(elapsed_ms.into());
        for (index, name) in NODE_NAMES.into_iter().enumerate() {
            let node = &mut self.nodes[index];
            node.clock_us = node.clock_us.saturating_add(u64::from(elapsed_ms) * 1_000);
            match verb {
                _ if !target.contains(name) => {}
                "record" => node.record = argument.into(),
                "block" => node.block = argument.into(),
                "clock" => node.clock_us = argument.parse().unwrap_or(node.clock_us),
                // A Redis run ID has no spaces.
                "restart" if !argument.contains(' ') => self.connect(index, argument),
                _ => {}
            }
        }
    }

    /// Processes one batch of replies from a node, as a node link does.
    fn poll(&mut self, node: NodeIndex) {
        let Node { record, block, clock_us } = &self.nodes[node];
        let sample = ClockSample { sent: self.now, received: self.now, node_us: *clock_us };
        if let Some(vote) = self.view.on_batch(node, record, block, sample) {
            assert!(
                next_block(vote.block_end, *clock_us) >= vote.block_end,
                "the token ceiling must never fall"
            );
        }
        drop(self.view.vote_status(node, self.now).to_string());
        if let Some(names) = self.view.served_names(node) {
            assert!(!names.includes("eu/a", false) || names.includes("eu/a", true));
        }
        if let Some(change) = self.view.due_change(node, self.now, || self.now.as_nanos()) {
            self.view.on_change(node, &change);
            self.apply(node, change);
        }
    }

    /// Completes every counter handoff and node recovery that the proxy can advance.
    fn advance_recoveries(&mut self) {
        self.view.review();
        if let Some(handoff) = self.view.begin_handoff() {
            self.view.complete_handoff(&handoff);
        }
        for recovering in self.view.recovering_nodes(self.now) {
            self.view.may_lack_leases(recovering.node, &recovering.recovery_id, self.now);
            if let Some(change) =
                self.view.admission_change(recovering.node, &recovering.recovery_id, None)
            {
                self.apply(recovering.node, change);
            }
        }
    }

    fn apply(&mut self, node: NodeIndex, change: MembershipRecordChange) {
        assert!(
            MembershipRecord::parse(&change.new).is_some(),
            "the proxy wrote an unreadable record: {}",
            change.new
        );
        if self.nodes[node].record == change.expected {
            self.nodes[node].record = change.new;
        }
    }
}
