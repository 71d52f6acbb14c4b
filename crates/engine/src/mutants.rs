//! Deliberate protocol bugs for mutation testing. `make mutants` checks that the simulation catches
//! each one. Without the `mutants` feature, `mutant!` is always `false`.

/// Evaluates to whether the deliberate bug with this name is enabled for mutation testing.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::mutants::is_chosen($name)
    };
}

/// Evaluates to `false`, because this build excludes the deliberate bugs used for mutation testing.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {{
        let enabled = false;
        enabled
    }};
}

#[cfg(feature = "mutants")]
pub use chosen::{ALL, choose, in_lua, is_chosen};

#[cfg(feature = "mutants")]
mod chosen {
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// The name and description of every deliberate bug (mutant) that mutation testing can enable.
    pub const ALL: &[(&str, &str)] = &[
        ("drift-ignored", "validity does not subtract clock drift"),
        (
            "drift-of-the-wait-ignored",
            "validity ignores the clock drift during the time spent waiting",
        ),
        (
            "elapsed-read-too-early",
            "the elapsed time is read before the votes and the token arrive",
        ),
        ("too-late-is-granted", "a lease is granted although its validity has run out"),
        (
            "quorum-of-the-reachable",
            "unresponsive nodes are excluded when computing the quorum size",
        ),
        ("quorum-of-one-less", "the quorum is one node too small"),
        (
            "configured-list-decides",
            "a proxy counts over its configured node list and not over the stored one",
        ),
        (
            "stray-proxy-changes-the-list",
            "a proxy stores its configured list although other proxies use the stored one",
        ),
        (
            "previous-list-is-not-counted",
            "a proxy stops using the previous node list as soon as a change begins",
        ),
        (
            "renewal-ignores-the-previous-list",
            "a lease with a quorum only in the previous node list is not renewed",
        ),
        (
            "votes-count-for-any-list",
            "a vote counts for a node list that the node's record does not allow",
        ),
        ("no-standby-records", "a configured node outside the stored list stays empty"),
        (
            "half-of-two-is-enough",
            "one of two nodes resyncs the other although the previous list had three",
        ),
        (
            "max-ttl-is-lowered-at-once",
            "the stored max_ttl falls before the longer leases have expired",
        ),
        (
            "later-block-fails-the-grant",
            "a grant fails if a voter reports a later token block while it stores this one",
        ),
        (
            "release-spares-the-next-version",
            "a release's tombstone does not cover the value of a failed adoption",
        ),
        (
            "first-quorum-denies",
            "a check denies a lease because one copy in the first quorum is about to expire",
        ),
        (
            "commit-without-a-counter",
            "a migration commits although the destination's fencing counter is down",
        ),
        (
            "any-table-is-accepted",
            "a node's vote counts for names that its routing table assigns to another group",
        ),
        (
            "moved-counter-is-not-raised",
            "the destination group's counter is not raised above the source group's tokens",
        ),
        ("moves-begin-anywhere", "a proxy starts a migration without the deciding node's approval"),
        ("names-come-back-at-once", "names migrate back before their old copies have expired"),
        (
            "move-ends-early",
            "a migration stops consulting the source group while earlier leases are valid",
        ),
        ("moving-lease-stays-behind", "a renewal does not copy the lease to the destination group"),
        (
            "checked-lease-stays-behind",
            "Check reports validity that the lease has only in the source group",
        ),
        (
            "repeated-release-denies",
            "a release retried after a routing change reports its own deletion as a lost lease",
        ),
        (
            "recovering-node-denies",
            "a node that awaits resync counts as evidence that a lease is lost",
        ),
        (
            "recovering-node-counts-as-free",
            "a node that awaits resync counts as evidence that a lock is free",
        ),
        ("error-is-yes", "a timeout or an error counts as a yes vote"),
        ("error-is-refusal", "a failed call is treated as a refusal and is not cleaned up"),
        ("clean-up-only-where-granted", "a failed attempt is not cleaned up on unresponsive nodes"),
        ("unsent-set-is-sent", "a queued SET is sent after its attempt was abandoned"),
        ("lost-attempt-is-left", "a failed attempt is not cleaned up"),
        (
            "grant-without-receiver-is-left",
            "a lease is not released when its caller has disconnected",
        ),
        (
            "batches-overlap-on-one-key",
            "a batch is sent while an earlier call can still resend an operation on its key",
        ),
        (
            "token-retries-overlap",
            "overlapping token requests are resent without reserving a token block",
        ),
        ("release-overtakes-its-set", "a release moves ahead of its own SET within a batch"),
        ("release-is-not-sent-again", "a release is not resent after its connection breaks"),
        (
            "queued-release-is-not-answered",
            "a release queued behind a timed-out call gets no reply until the node recovers",
        ),
        ("release-without-compare", "a release deletes the key without comparing its value"),
        ("token-before-quorum", "the fencing token is taken before the quorum is reached"),
        (
            "token-handed-out-twice",
            "the counter advances by one less than the number of tokens issued",
        ),
        ("counter-begins-at-zero", "a counter that lost its data restarts with low tokens"),
        (
            "run-id-of-the-counter-ignored",
            "a counter restored from an old snapshot continues to issue tokens",
        ),
        ("blocks-overlap", "token blocks are not aligned to whole millions"),
        ("a-block-needs-no-quorum", "a single node is enough to reserve a token block"),
        (
            "a-block-is-given-again",
            "a counter that lost its token block receives the same block again",
        ),
        ("later-blocks-are-not-seen", "tokens from a superseded counter are issued"),
        (
            "voters-need-not-know-the-block",
            "the first token of a block is issued before the voting nodes store that block",
        ),
        ("recovered-node-lacks-the-block", "a recovered node votes without the latest token block"),
        (
            "missing-raise",
            "the quorum counter issues a token without raising the lower buckets to it",
        ),
        (
            "native-count-ignores-the-base",
            "a bucket that a transaction increments is not raised above the base",
        ),
        (
            "counters-are-not-brought-up",
            "a node that lost its buckets is not raised to the other nodes' values",
        ),
        ("quarantine-ignored", "a node that may have lost data can vote"),
        (
            "votes-need-not-agree",
            "votes form a quorum although the nodes disagree on incarnation IDs",
        ),
        ("earlier-members-vote", "a superseded node incarnation can vote"),
        (
            "resync-precedes-incarnation-id",
            "a node is resynced before the other nodes record its new incarnation ID",
        ),
        ("one-source-node-is-enough", "a single source node is enough for a resync"),
        ("resync-copies-nothing", "a recovering node rejoins without copying any locks"),
        ("resync-copies-conflicting-values", "resync copies either of two conflicting values"),
        ("replicas-are-trusted", "a node that has been a replica of another server can vote"),
        (
            "renewals-need-not-agree",
            "renewals form a quorum although the nodes disagree on incarnation IDs",
        ),
        ("any-list-is-accepted", "a proxy gets votes regardless of its node list"),
        ("longest-ttl-is-not-read", "a proxy ignores the max_ttl that other proxies have recorded"),
        (
            "quarantine-ends-early",
            "a quarantined node votes before all leases that it may have lost have expired",
        ),
        ("clock-guard-ignored", "a node can vote after its clock has stepped"),
        (
            "locks-are-not-lengthened",
            "locks are not extended on a node whose clock has stepped forward",
        ),
        (
            "own-sleep-is-not-noticed",
            "a suspend of the proxy's host is treated as a clock step on every node",
        ),
        (
            "every-waiter-attempts",
            "every waiter contacts the nodes, instead of only the first in the queue",
        ),
        ("handovers-without-limit", "one proxy hands a lock over to its own waiters without limit"),
        ("handover-to-the-last-waiter", "a lock is handed over to the newest waiter"),
        ("handover-without-compare", "a handover replaces any holder's value"),
        (
            "handover-loses-its-release",
            "a handover that cannot be sent is dropped together with its release",
        ),
        ("renewal-counts-healed-nodes", "a node that had lost the key counts towards a renewal"),
        ("renewal-shortens", "a renewal with a shorter TTL shortens the lease"),
        ("renewal-deletes-when-lost", "a failed renewal releases the lease"),
        (
            "broken-stream-releases",
            "a session with a broken stream releases leases that its client may still use",
        ),
        ("broken-stream-is-renewed", "a session keeps renewing after its client has disconnected"),
        ("silent-client-is-renewed", "a client that sends no keep-alives keeps its leases"),
        ("failed-renewal-counts", "a session treats a renewal without a quorum as successful"),
        ("max-hold-ignored", "a session renews a lease beyond max_hold"),
        ("grant-outlasts-max-hold", "a lease is granted for longer than max_hold"),
        ("close-does-not-release", "closing a session does not release its leases"),
        ("lost-lease-is-kept", "a session keeps a lease that it has reported as lost"),
        ("loss-is-reported-too-late", "a lost lease is reported only when its validity ends"),
        ("risk-is-not-reported", "a lease at risk is not reported until it is lost"),
        ("adoption-counts-missing-keys", "a node that has lost the key counts towards an adoption"),
        ("adoption-keeps-the-old-value", "the old value of an adopted lease stays valid"),
        ("adoption-shortens", "an adoption with a shorter TTL shortens the lease"),
        ("revocation-shortens", "a revoked lease expires before its holder's validity ends"),
        ("revoked-lease-goes-on", "a revoked lease can still be renewed"),
        ("kept-without-drift", "the minimum hold does not allow for clock drift"),
        ("kept-lock-is-free", "a release ignores the minimum hold"),
        (
            "handover-beyond-the-slots",
            "a waiter is handed a semaphore slot beyond the count that it requested",
        ),
        (
            "slot-is-called-like-its-semaphore",
            "the lock ID of every semaphore slot refers to slot 0",
        ),
        ("no-writer-intent", "a steady stream of readers starves writers"),
        (
            "multi-key-skips-renewal",
            "a multi-key lease is granted although a key acquired earlier has expired",
        ),
        (
            "multi-key-token-is-not-stored",
            "the next holder of one key of a multi-key lease can get a lower token",
        ),
        (
            "failed-multi-key-leaves-keys",
            "a failed multi-key acquire leaves its keys locked until they expire",
        ),
        (
            "subtree-ignores-descendants",
            "subtree locks do not conflict with locks on paths below them",
        ),
        (
            "tree-is-shared",
            "a subtree lock takes its tree key in shared mode, so conflicting locks are granted",
        ),
        (
            "shared-lease-outlives-its-key",
            "the key of a shared lock expires before its last holder's lease",
        ),
        (
            "lost-shared-lease-counts",
            "a node that had lost a shared lease counts towards its renewal",
        ),
        (
            "shared-grants-are-not-counted",
            "shared grants do not increment the quorum counter, so the next holder can reuse a token",
        ),
        ("set-over-whatever-is-there", "a SET without NX overwrites any holder's value"),
        (
            "retry-replaces-higher-attempt",
            "a late SET of an earlier attempt replaces a later attempt",
        ),
        (
            "raise-ignores-incarnation",
            "a raised bucket adds up with the vote of a node that has since restarted",
        ),
        (
            "block-ack-ignores-incarnation",
            "a stored token block adds up with the vote of a node that has since restarted",
        ),
        ("non-voters-confirm", "a node without a vote confirms a lease"),
        ("list-counts-non-voters", "List trusts nodes that have no vote"),
        ("guards-deny", "a guard counts against the lease that it protects"),
        (
            "resync-ignores-mixed-values",
            "resync drops a lease that the sources store as different values",
        ),
        (
            "resync-ignores-previous-list",
            "resync drops a lease that has a quorum only in the previous node list",
        ),
        (
            "no-counter-handoff",
            "the node list changes again while only half of it stores the latest token",
        ),
        ("no-batch-replication-check", "only the periodic probe detects a failover"),
        (
            "counter-ignores-replication-id",
            "the counter continues from an older count after a failback",
        ),
        ("later-version-denies", "a partly adopted lease is reported as lost"),
        ("resync-compares-whole-values", "resync treats the versions of one lease as rivals"),
        (
            "resync-copies-the-earlier-version",
            "resync copies the value that the previous session can still release",
        ),
        ("no-tombstones", "a lease that ends on only some nodes gets no tombstone"),
        ("resync-ignores-tombstones", "resync restores a lease that has a tombstone"),
        ("tombstones-are-not-copied", "a resynced node lacks the tombstones of the other nodes"),
        (
            "closed-lease-is-dropped",
            "resync drops a revoked lease on which its holder may still rely",
        ),
        (
            "tombstone-overflow-ignored",
            "resync copies a lease whose tombstone may have been dropped",
        ),
        (
            "revocation-leaves-the-tree",
            "revoking a path leaves its subtree and ancestor keys locked",
        ),
        (
            "destination-gets-no-tombstone",
            "a delayed copy restores a released lease in the destination group",
        ),
        ("late-copy-is-accepted", "a delayed copy restores a released lease after the migration"),
        (
            "revocation-skips-the-destination",
            "a revocation during a migration is forgotten at the commit",
        ),
        (
            "outdated-verdict-is-final",
            "an operation is not repeated after its replies reveal a newer routing table",
        ),
        (
            "grant-ignores-the-freeze",
            "a token that the source group issued after the freeze is granted",
        ),
        ("abort-without-ballot", "a migration is aborted although its commit may have won"),
        ("migration-never-aborts", "a dead destination group blocks its prefix"),
        (
            "ballot-is-not-resynced",
            "restarts of the source nodes make a migration impossible to abort",
        ),
        ("repair-ignores-tombstones", "a delayed repair restores a released lease on one node"),
        (
            "retry-waits-in-queue",
            "a retry waits behind callers that wait for its own earlier attempt",
        ),
        (
            "holder-waits-for-writer",
            "a caller that shares a key waits for a writer that waits for it",
        ),
        (
            "lost-table-is-not-restored",
            "configured prefixes stay unavailable after a total data loss",
        ),
        ("either-half-commits", "two competing removals each commit on half of an even-sized list"),
        (
            "recovering-node-commits",
            "a node that stored a competing removal completes the commit of the other one",
        ),
        (
            "commit-awaits-recovery",
            "a list change and the recovery of one of its nodes wait for each other",
        ),
        (
            "old-primary-is-not-excluded",
            "a promoted replica votes although the old primary can still be in a quorum",
        ),
        (
            "no-failover-margin",
            "the quarantine of a promoted replica starts while the old primary renews leases",
        ),
        (
            "record-is-read-only-afterwards",
            "a reply from before a resync counts with the record from after it",
        ),
        (
            "recovery-covers-one-prefix",
            "a recovery ignores the locks of proxies with another key prefix",
        ),
        (
            "response-precedes-tombstone",
            "a release succeeds before every node has executed it or a quorum has its tombstone",
        ),
        (
            "split-vote-is-contended",
            "a caller that does not wait reports a split vote as a held lock",
        ),
        (
            "rival-counts-as-holder",
            "a competing attempt on one node counts as a holder while another node is down",
        ),
        ("split-keys-are-contended", "callers that each acquired some of their keys all give up"),
        ("hold-without-drift", "a long hold ends early on nodes with fast clocks"),
        ("hold-is-reported-as-validity", "a check promises more time than a quarantine covers"),
        (
            "hold-tombstone-expires",
            "a resync restores a cancelled hold after its lease's tombstone has expired",
        ),
        ("hold-index-is-not-resynced", "a rolling restart makes a hold invisible to later copies"),
        ("holds-are-not-repaired", "a node keeps a cancelled hold, or lacks a current one"),
        ("quarantine-drops-holds", "nodes that lost their data outvote the one that kept a hold"),
        ("list-change-drops-holds", "two removals leave a hold without a quorum"),
        ("stale-copies-stay", "a node keeps an earlier version or form of a hold"),
        (
            "ended-hold-gets-no-tombstone",
            "a hold that has expired on a quorum returns from a node that missed its release",
        ),
        (
            "quarantine-copies-holds-late",
            "a quick rolling restart loses a hold before the first quarantine ends",
        ),
        ("old-group-keeps-its-holds", "a group keeps the holds of a prefix that has moved away"),
        ("holds-stay-behind", "a migration commits without the holds of its prefix"),
        (
            "hold-skips-the-destination",
            "a hold that is granted late in a migration is missing after it",
        ),
        ("stale-holds-move-back", "a cancelled hold returns when its prefix moves back"),
    ];

    fn names() -> impl Iterator<Item = &'static str> {
        ALL.iter().map(|(name, _)| *name)
    }

    const NONE: usize = usize::MAX;
    const NOT_READ: usize = usize::MAX - 1;
    static CHOSEN: AtomicUsize = AtomicUsize::new(NOT_READ);

    fn index(name: &str) -> usize {
        names().position(|known| known == name).unwrap_or_else(|| panic!("unknown mutant: {name}"))
    }

    /// Enables the deliberate bug with this name for mutation testing, or disables all for `None`.
    /// Panics if the name is unknown.
    pub fn choose(name: Option<&str>) {
        CHOSEN.store(name.map_or(NONE, index), Ordering::Relaxed);
    }

    /// Returns whether the deliberate bug with this name is enabled. Until [`choose`] is called,
    /// the `MUTANT` environment variable selects the bug.
    pub fn is_chosen(name: &str) -> bool {
        if CHOSEN.load(Ordering::Relaxed) == NOT_READ {
            choose(std::env::var("MUTANT").ok().as_deref());
        }
        debug_assert!(names().any(|known| known == name), "mutant {name} is missing from ALL");
        ALL.get(CHOSEN.load(Ordering::Relaxed)).is_some_and(|(chosen, _)| *chosen == name)
    }

    /// Injects the enabled deliberate bug into the Lua scripts by text replacement, for mutation
    /// testing.
    pub fn in_lua<const N: usize>(texts: [&'static str; N]) -> [&'static str; N] {
        let changes = [
            (
                "release-without-compare",
                "if read(key) ~= value then return false end",
                "if not read(key) then return false end",
            ),
            ("release-without-compare", "if found[i] ~= args[i + 2] then", "if not found[i] then"),
            ("release-without-compare", "found[i] == args[i + 2] and 1", "found[i] and 1"),
            ("run-id-of-the-counter-ignored", "if owner == run_id and last", "if owner and last"),
            // A restart also changes the replication ID, which would reveal the stale data.
            (
                "run-id-of-the-counter-ignored",
                "if replid and try('GET', replid_key) ~= replid then return nil end",
                "",
            ),
            (
                "handover-without-compare",
                "if stored ~= nil and stored ~= old then",
                "if stored == false then",
            ),
            (
                "adoption-counts-missing-keys",
                "if stored == nil then return 0 end\n  if stored ~= old and",
                "if stored == nil then call('SET', key, value, 'PX', ttl) return {tonumber(ttl)} end\n  if stored ~= old and",
            ),
            ("adoption-shortens", "math.max(tonumber(ttl), left)", "ttl"),
            (
                "revocation-shortens",
                "call('SET', key, value, 'KEEPTTL')",
                "call('SET', key, value, 'PX', 10)",
            ),
            ("revoked-lease-goes-on", "call('SET', key, value, 'KEEPTTL')", ""),
            (
                "kept-lock-is-free",
                "even_if_full(call, 'SET', key, keeper, 'PX', ms)",
                "call('DEL', key)",
            ),
            (
                "shared-lease-outlives-its-key",
                "call('PEXPIREAT', key, ends)",
                "call('PEXPIREAT', key, now + (ends - now) / 2)",
            ),
            (
                "lost-shared-lease-counts",
                "if not before then return guard_or_absent(key, stored) end\n  if before < tonumber(ttl)",
                "before = before or tonumber(ttl) - 1\n  if before < tonumber(ttl)",
            ),
            (
                "shared-grants-are-not-counted",
                "return least and {count(bucket, least)} or 1",
                "return least and {tonumber(call('HGET', counters, bucket) or least + 1)} or 1",
            ),
            ("renewal-shortens", "if left >= 0 and left < tonumber(ttl) then", "if left >= 0 then"),
            ("repair-ignores-tombstones", "if not has_ended(key, value) and call", "if call"),
            ("late-copy-is-accepted", "not is_migrating() or ", ""),
            ("hold-tombstone-expires", "if hold_ms then", "if false then"),
            (
                "retry-replaces-higher-attempt",
                "attempt > stored_attempt",
                "attempt ~= stored_attempt",
            ),
        ];
        let mut changed = texts;
        for (name, from, to) in changes.iter().filter(|(name, ..)| is_chosen(name)) {
            assert!(
                changed.iter().any(|text| text.contains(from)),
                "mutant {name}: no Lua script contains {from:?}"
            );
            // The leak is harmless, because mutants run only in tests.
            changed = changed
                .map(|text| if text.contains(from) { text.replace(from, to).leak() } else { text });
        }
        changed
    }
}
