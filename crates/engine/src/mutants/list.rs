//! The list of deliberate protocol bugs.

/// The name and description of every deliberate bug (mutant) that mutation testing can enable.
pub const ALL: &[(&str, &str)] = &[
    ("drift-ignored", "validity does not subtract clock drift"),
    ("drift-of-the-wait-ignored", "validity ignores the clock drift during the time spent waiting"),
    ("elapsed-read-too-early", "the elapsed time is read before the votes and the token arrive"),
    ("too-late-is-granted", "a lease is granted although its validity has run out"),
    ("quorum-of-the-reachable", "unresponsive nodes are excluded when computing the quorum size"),
    ("quorum-of-one-less", "the quorum is one node too small"),
    (
        "configured-list-decides",
        "a proxy computes quorums from its configured node list instead of the list \
         stored on the nodes",
    ),
    (
        "stray-proxy-changes-the-list",
        "a proxy overwrites the stored node list with its own although other proxies still use it",
    ),
    (
        "previous-list-is-not-counted",
        "a proxy stops using the previous node list too early, as soon as a list change begins",
    ),
    (
        "renewal-ignores-the-previous-list",
        "a lease with a quorum only in the previous node list is not renewed",
    ),
    (
        "votes-count-for-any-list",
        "a node's vote is counted for a node list that its membership record does not allow",
    ),
    (
        "no-standby-records",
        "a spare node gets no membership record, so it looks like a node that lost its data",
    ),
    (
        "half-of-two-is-enough",
        "after a cluster shrinks from three nodes to two, one node is trusted to have all locks",
    ),
    (
        "max-ttl-is-lowered-at-once",
        "the stored max_ttl is lowered while leases with a longer TTL are still valid",
    ),
    (
        "later-block-fails-the-grant",
        "an acquire fails needlessly when a node reports a newer range of reserved fencing tokens",
    ),
    (
        "release-spares-the-next-version",
        "node recovery can restore a released lease from the value that a failed takeover left",
    ),
    (
        "first-quorum-denies",
        "Check reports a valid lease as lost because it is about to expire on one of the nodes",
    ),
    (
        "commit-without-a-counter",
        "a migration commits although the destination group's fencing counter is unreachable",
    ),
    (
        "any-table-is-accepted",
        "a node's vote counts for names that its routing table assigns to another group",
    ),
    (
        "moved-counter-is-not-raised",
        "a migration leaves the destination group's fencing counter below tokens already issued",
    ),
    (
        "moves-begin-anywhere",
        "a proxy starts a migration without the compare-and-swap that excludes concurrent ones",
    ),
    (
        "names-come-back-at-once",
        "locks migrate back to a node group before their stale copies in that group have expired",
    ),
    (
        "move-ends-early",
        "a migration stops consulting the source group while earlier leases are valid",
    ),
    (
        "moving-lease-stays-behind",
        "during a migration, a renewal fails to copy the lease to the destination group",
    ),
    (
        "checked-lease-stays-behind",
        "during a migration, Check reports a validity that only the source group guarantees",
    ),
    (
        "repeated-release-denies",
        "a release that is retried after a routing change reports the lease it deleted as lost",
    ),
    (
        "recovering-node-denies",
        "a lease is reported as lost because it is missing on a node that lost its data",
    ),
    (
        "recovering-node-counts-as-free",
        "a lock is reported as free because it is missing on a node that lost its data",
    ),
    ("error-is-yes", "a timeout or an error counts as a yes vote"),
    (
        "error-is-refusal",
        "a failed request to a node counts as a refusal, so a lock that it set is never released",
    ),
    (
        "clean-up-only-where-granted",
        "a failed acquire attempt does not release the lock on nodes that did not reply",
    ),
    ("unsent-set-is-sent", "a queued SET is still sent after its acquire attempt was abandoned"),
    (
        "lost-attempt-is-left",
        "a failed acquire attempt does not release the lock on the nodes that granted it",
    ),
    ("grant-without-receiver-is-left", "a lease is not released when its caller has disconnected"),
    (
        "batches-overlap-on-one-key",
        "operations on one key can be reordered, because a batch is sent before an \
         earlier one ends",
    ),
    (
        "token-retries-overlap",
        "overlapping fencing token requests are resent without reserving a new range of tokens",
    ),
    (
        "release-overtakes-its-set",
        "a release is sent ahead of the SET that it should undo in the same batch",
    ),
    ("release-is-not-sent-again", "a release is not resent after its connection breaks"),
    (
        "queued-release-is-not-answered",
        "a release queued behind a timed-out call gets no reply until the node recovers",
    ),
    ("release-without-compare", "a release deletes the key without comparing its value"),
    ("token-before-quorum", "the fencing token is taken before the quorum is reached"),
    (
        "token-handed-out-twice",
        "the fencing counter advances by one too few, so a token is issued twice",
    ),
    (
        "counter-begins-at-zero",
        "a fencing counter that lost its data restarts below the tokens already issued",
    ),
    (
        "run-id-of-the-counter-ignored",
        "a fencing counter restored from an old snapshot issues the same tokens again",
    ),
    (
        "blocks-overlap",
        "reserved ranges of fencing tokens can overlap, because they are not aligned to millions",
    ),
    (
        "a-block-needs-no-quorum",
        "a range of fencing tokens is reserved on a single node instead of a quorum",
    ),
    (
        "a-block-is-given-again",
        "a fencing counter that lost its data is given a range of tokens that it has already used",
    ),
    (
        "later-blocks-are-not-seen",
        "fencing tokens are still issued from a counter server that has been replaced",
    ),
    (
        "voters-need-not-know-the-block",
        "a fencing token is issued before the voting nodes have stored its range as reserved",
    ),
    (
        "recovered-node-lacks-the-block",
        "a recovered node votes without storing the latest reserved range of fencing tokens",
    ),
    (
        "missing-raise",
        "a fencing token is issued before a quorum of the nodes' counters has been raised to it",
    ),
    (
        "native-count-ignores-the-base",
        "a fencing counter incremented in a transaction can stay below the node's minimum value",
    ),
    (
        "counters-are-not-brought-up",
        "a node that lost its fencing counters rejoins without copying them from the other nodes",
    ),
    (
        "quarantine-ignored",
        "a node that might have lost data is allowed to vote without recovering",
    ),
    (
        "votes-need-not-agree",
        "votes cast before and after a node lost its data are counted in the same quorum",
    ),
    (
        "earlier-members-vote",
        "a Redis server is allowed to vote after another server has replaced it",
    ),
    (
        "resync-precedes-incarnation-id",
        "locks are copied to a recovering node before the other nodes have recorded its data loss",
    ),
    (
        "one-source-node-is-enough",
        "a recovering node copies the locks from a single node instead of a quorum",
    ),
    ("resync-copies-nothing", "a recovering node rejoins without copying any locks"),
    (
        "resync-copies-conflicting-values",
        "node recovery copies one of two conflicting lock values instead of blocking the key",
    ),
    (
        "replicas-are-trusted",
        "a promoted replica is allowed to vote although it might lack some locks",
    ),
    (
        "renewals-need-not-agree",
        "renewals confirmed before and after a node lost its data are counted in the same quorum",
    ),
    (
        "any-list-is-accepted",
        "nodes vote for a proxy whose node list conflicts with the one that they store",
    ),
    ("longest-ttl-is-not-read", "a proxy ignores the max_ttl that other proxies have recorded"),
    (
        "quarantine-ends-early",
        "a node that lost data votes again before all the leases that it lost have expired",
    ),
    ("clock-guard-ignored", "a node is allowed to vote although its clock has jumped forward"),
    (
        "locks-are-not-lengthened",
        "locks are not extended on a node whose clock has stepped forward",
    ),
    (
        "own-sleep-is-not-noticed",
        "a suspend of the proxy's host is mistaken for a clock jump on every node",
    ),
    (
        "every-waiter-attempts",
        "every waiter contacts the nodes, instead of only the first in the queue",
    ),
    (
        "handovers-without-limit",
        "a proxy passes a lock between its own waiters forever, which starves other proxies",
    ),
    (
        "handover-to-the-last-waiter",
        "a released lock is passed to the newest waiter instead of the oldest",
    ),
    (
        "handover-without-compare",
        "passing a lock to the next waiter overwrites the key without checking who holds it",
    ),
    (
        "handover-loses-its-release",
        "a lock is not released if the request that passes it to the next waiter cannot be sent",
    ),
    (
        "renewal-counts-healed-nodes",
        "a node that had lost the lock key counts towards the quorum of a renewal",
    ),
    ("renewal-shortens", "a renewal with a shorter TTL shortens the lease"),
    (
        "renewal-deletes-when-lost",
        "a failed renewal releases the lease although its holder might still rely on it",
    ),
    (
        "broken-stream-releases",
        "a broken session stream releases leases that the client might still be using",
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
    (
        "adoption-counts-missing-keys",
        "a node that has lost the lock key counts towards the quorum for taking over a lease",
    ),
    (
        "adoption-keeps-the-old-value",
        "a lease's old lock value stays valid after another proxy has taken over the lease",
    ),
    ("adoption-shortens", "taking over a lease with a shorter TTL makes the lease expire earlier"),
    ("revocation-shortens", "a revoked lease expires before its holder's validity ends"),
    ("revoked-lease-goes-on", "a revoked lease can still be renewed"),
    (
        "kept-without-drift",
        "a lock's minimum hold time is applied without an allowance for clock drift",
    ),
    ("kept-lock-is-free", "a release frees the lock before its minimum hold time has passed"),
    (
        "handover-beyond-the-slots",
        "a waiter gets a semaphore slot whose number exceeds the semaphore size that it requested",
    ),
    ("slot-is-called-like-its-semaphore", "the lock ID of every semaphore slot refers to slot 0"),
    ("no-writer-intent", "a steady stream of readers starves writers"),
    (
        "multi-key-skips-renewal",
        "a multi-key lease is granted although a key acquired earlier has expired",
    ),
    (
        "multi-key-token-is-not-stored",
        "after a multi-key lease, the next holder of one of its keys can get a lower fencing token",
    ),
    (
        "failed-multi-key-leaves-keys",
        "a failed multi-key acquire leaves its keys locked until they expire",
    ),
    ("subtree-ignores-descendants", "subtree locks do not conflict with locks on paths below them"),
    (
        "tree-is-shared",
        "an exclusive lock on a subtree is stored as shared, so conflicting locks are granted",
    ),
    (
        "shared-lease-outlives-its-key",
        "the key of a shared lock expires before its last holder's lease",
    ),
    ("lost-shared-lease-counts", "a node that had lost a shared lease counts towards its renewal"),
    (
        "shared-grants-are-not-counted",
        "shared grants do not increment the fencing counters, so the next holder can reuse a token",
    ),
    ("set-over-whatever-is-there", "a SET without NX overwrites any holder's value"),
    (
        "retry-replaces-higher-attempt",
        "a delayed SET from an earlier acquire attempt overwrites the lock value of \
         a later attempt",
    ),
    (
        "raise-ignores-incarnation",
        "a quorum for raising the fencing counters includes a node that has since lost its data",
    ),
    (
        "block-ack-ignores-incarnation",
        "a quorum for storing a range of fencing tokens includes a node that has \
         since lost its data",
    ),
    (
        "non-voters-confirm",
        "a node that is not allowed to vote counts towards the quorum that confirms a lease",
    ),
    (
        "list-counts-non-voters",
        "the List call trusts the replies of nodes that are not allowed to vote",
    ),
    (
        "guards-deny",
        "the placeholder that node recovery writes for a lease counts as proof that \
         the lease is lost",
    ),
    (
        "resync-ignores-mixed-values",
        "node recovery drops a valid lease if the healthy nodes store different values for it",
    ),
    (
        "resync-ignores-previous-list",
        "node recovery drops a lease that has a quorum only in the previous node list",
    ),
    (
        "no-counter-handoff",
        "the node list changes while only half of the nodes store the latest fencing token",
    ),
    ("no-batch-replication-check", "a Redis failover goes unnoticed until the next periodic probe"),
    (
        "counter-ignores-replication-id",
        "the fencing counter resumes from an outdated value after a failover and failback",
    ),
    (
        "later-version-denies",
        "a lease is reported as lost when a takeover has changed its value on only some nodes",
    ),
    (
        "resync-compares-whole-values",
        "node recovery treats a lease's values from before and after a takeover as \
         different leases",
    ),
    (
        "resync-copies-the-earlier-version",
        "node recovery restores a lease as it was before another session took it over, \
         so the old session can release it",
    ),
    (
        "no-tombstones",
        "the end of a lease is not recorded when its release reaches only some nodes",
    ),
    ("resync-ignores-tombstones", "node recovery restores a lease that is recorded as ended"),
    (
        "tombstones-are-not-copied",
        "node recovery does not copy the records of ended leases to the recovering node",
    ),
    (
        "closed-lease-is-dropped",
        "node recovery drops a revoked lease on which its holder might still rely",
    ),
    (
        "tombstone-overflow-ignored",
        "node recovery restores a lease although the record of its end might have been discarded",
    ),
    (
        "revocation-leaves-the-tree",
        "revoking a hierarchical lock leaves its subtree and ancestor keys locked",
    ),
    (
        "destination-gets-no-tombstone",
        "the node group that a lock is moving to does not record a release, so a \
         delayed write restores the lease",
    ),
    (
        "late-copy-is-accepted",
        "a delayed write from a finished migration between node groups restores a released lease",
    ),
    (
        "revocation-skips-the-destination",
        "a lease revoked during a migration becomes renewable again when the migration commits",
    ),
    (
        "outdated-verdict-is-final",
        "an operation is not repeated after its replies reveal a newer routing table",
    ),
    (
        "grant-ignores-the-freeze",
        "a lock is granted with a token that the source group issued after a \
         migration paused grants",
    ),
    (
        "abort-without-ballot",
        "a proxy aborts a migration on its own, although another proxy might have committed it",
    ),
    (
        "migration-never-aborts",
        "a migration to an unreachable group is never aborted, so its locks stay unavailable",
    ),
    (
        "ballot-is-not-resynced",
        "node recovery loses a migration's commit and abort counters, so it cannot be aborted",
    ),
    (
        "repair-ignores-tombstones",
        "a delayed write that repairs a lease on one node restores the lease after its release",
    ),
    (
        "retry-waits-in-queue",
        "a retried acquire queues behind callers that are blocked by its own earlier attempt",
    ),
    (
        "holder-waits-for-writer",
        "a shared holder that acquires the lock again deadlocks with a waiting writer",
    ),
    ("lost-table-is-not-restored", "configured prefixes stay unavailable after a total data loss"),
    (
        "either-half-commits",
        "two competing node removals both take effect, each on half of an even-sized node list",
    ),
    (
        "recovering-node-commits",
        "a node that lost its record of one node removal helps a competing removal to take effect",
    ),
    (
        "commit-awaits-recovery",
        "a node list change and the recovery of one of its nodes wait for each other forever",
    ),
    (
        "old-primary-is-not-excluded",
        "a promoted replica votes although the old primary can still be in a quorum",
    ),
    (
        "no-failover-margin",
        "a promoted replica starts waiting for old leases to expire while the old \
         primary renews them",
    ),
    (
        "record-is-read-only-afterwards",
        "a reply sent before a node's recovery counts as a vote, because \
         eligibility is checked later",
    ),
    (
        "recovery-covers-one-prefix",
        "node recovery ignores the locks of proxies that use another key prefix",
    ),
    (
        "response-precedes-tombstone",
        "a release reports success before all nodes have executed it or a quorum has recorded it",
    ),
    (
        "split-vote-is-contended",
        "a non-waiting acquire reports the lock as held when competing callers only \
         split the votes",
    ),
    (
        "rival-counts-as-holder",
        "while a node is down, a competing attempt on a single node is mistaken for \
         the lock's holder",
    ),
    (
        "split-keys-are-contended",
        "competing multi-key acquires that each got some of the keys all fail instead of retrying",
    ),
    (
        "hold-without-drift",
        "a lock kept beyond its lease (a long hold) expires early on nodes with fast clocks",
    ),
    (
        "hold-is-reported-as-validity",
        "Check reports a validity above max_ttl, which is not guaranteed if a node loses its data",
    ),
    (
        "hold-tombstone-expires",
        "the record that a long-held lock was cancelled expires early, so node \
         recovery restores the lock",
    ),
    (
        "hold-index-is-not-resynced",
        "node recovery does not copy the index of long-held locks, so a rolling restart loses it",
    ),
    (
        "holds-are-not-repaired",
        "a node that keeps a cancelled long-held lock, or lacks a current one, is never repaired",
    ),
    (
        "quarantine-drops-holds",
        "a long-held lock is lost when the nodes that lost their data outvote the one that kept it",
    ),
    (
        "list-change-drops-holds",
        "removing two nodes leaves a long-held lock on fewer nodes than a quorum",
    ),
    (
        "stale-copies-stay",
        "a node's outdated value of a long-held lock is never replaced with the current one",
    ),
    (
        "ended-hold-gets-no-tombstone",
        "a long-held lock that has expired on a quorum is restored from a node that \
         missed its release",
    ),
    (
        "quarantine-copies-holds-late",
        "long-held locks are copied to a restarted node too late, so a fast rolling \
         restart loses them",
    ),
    (
        "old-group-keeps-its-holds",
        "a node group keeps the long-held locks of a prefix that has migrated to another group",
    ),
    (
        "holds-stay-behind",
        "a migration commits without copying the long-held locks to the destination group",
    ),
    (
        "hold-skips-the-destination",
        "a long-held lock granted late in a migration never reaches the destination group",
    ),
    (
        "stale-holds-move-back",
        "a cancelled long-held lock reappears when its prefix migrates back to the earlier group",
    ),
];

/// The deliberate bugs in the Redis Cluster and Sentinel support, which the simulation does not
/// model. `make prove-cluster` checks that a test on real servers catches each one.
#[doc(hidden)]
pub const ON_REAL_SERVERS: &[(&str, &str)] = &[
    (
        "slot-scans-keep-the-prefix",
        "a scan of a hash slot returns keys with the slot's prefix, so they match \
         no other node's keys",
    ),
    (
        "migrating-slot-is-used",
        "a script runs on a hash slot that Redis Cluster is migrating, and sees \
         only some of its keys",
    ),
    (
        "migration-is-not-data-loss",
        "a hash slot still votes after an abandoned Redis Cluster migration has \
         moved a lock out of it",
    ),
    (
        "redirects-are-ignored",
        "a proxy ignores Redis Cluster redirects and keeps using a server that no \
         longer owns the slot",
    ),
    ("each-slot-votes", "a Redis Cluster primary that owns two configured hash slots votes twice"),
    (
        "lowest-slot-always-votes",
        "of a server's hash slots, a proxy uses the lowest even if only another can vote at once",
    ),
    (
        "slot-events-are-broadcast",
        "in Redis Cluster, an event published by one node is received as an event from every node",
    ),
    (
        "subscription-outlives-connection",
        "after a failover, a watch stays subscribed to the former primary and misses events",
    ),
    (
        "one-sentinel-decides",
        "a proxy uses a server that only a minority of the Sentinels reports as the primary",
    ),
    (
        "sentinel-answers-never-expire",
        "a proxy that cannot reach any Sentinel keeps using the old primary indefinitely",
    ),
    (
        "sentinels-are-counted-by-address",
        "a Sentinel that is listed under two addresses counts twice towards the majority",
    ),
];
