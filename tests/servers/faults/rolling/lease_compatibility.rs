//! Tests that this version and an earlier one serve each other's leases, and that the simplest lock
//! costs the nodes no more commands than it did.

use std::assert_matches;
use std::collections::BTreeMap;

use redlockd::proto::check_response::Outcome as Checked;
use redlockd::proto::get_response::State;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::{
    AcquireRequest, LockMode, ReleaseOutcome, ReleaseRequest, RenewRequest, RevokeRequest,
    revoke_response,
};

use super::upgrade::empty_cluster;
use crate::api::session::client::RawSession;
use crate::support::*;

/// The TTL of a new lease in seconds. It outlasts every wait, so that no lock is freed by expiry.
const TTL: u64 = 150;
const RENEWED_TTL: u64 = 280;

/// A change to a lease between its grant and its renewal.
#[derive(Clone, Copy, Debug)]
enum Change {
    None,
    Downgrade,
    Adopt,
}

/// A lock request, and the names whose exclusive locks conflict with it.
struct LockType {
    request: AcquireRequest,
    blocks: Vec<String>,
}

fn exclusive(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(TTL), ..request_for(name) }
}

/// Returns one request of each type. The names contain `tag`, so that cases do not interfere.
fn lock_types(tag: &str) -> Vec<LockType> {
    let lock = |request, blocks: &[&str]| LockType {
        request,
        blocks: blocks.iter().map(ToString::to_string).collect(),
    };
    let [plain, retryable, shared, first, second, third, fourth] =
        ["plain", "retryable", "shared", "first", "second", "third", "fourth"]
            .map(|name| format!("{tag}/{name}"));
    let path = format!("//{tag}-path/a/b");
    let root = format!("//{tag}-tree/a");
    let below = format!("//{tag}-tree/a/b");
    let all = LockMode::All.into();
    let shared_mode = LockMode::Shared.into();

    vec![
        lock(exclusive(&plain), &[&plain]),
        lock(
            AcquireRequest { request_id: vec![7; 16].into(), attempt: 2, ..exclusive(&retryable) },
            &[&retryable],
        ),
        lock(AcquireRequest { mode: shared_mode, ..exclusive(&shared) }, &[&shared]),
        // The blocked name depends on the granted slot.
        lock(AcquireRequest { slots: 2, ..exclusive(&format!("{tag}/slots")) }, &[]),
        lock(
            AcquireRequest { mode: all, more_names: vec![second.clone()], ..exclusive(&first) },
            &[&first, &second],
        ),
        lock(
            AcquireRequest {
                mode: shared_mode,
                more_names: vec![fourth.clone()],
                ..exclusive(&third)
            },
            &[&third, &fourth],
        ),
        lock(exclusive(&path), &[&path]),
        lock(AcquireRequest { mode: all, subtree: true, ..exclusive(&root) }, &[&root, &below]),
    ]
}

/// One cluster with a proxy of each version.
struct MixedVersions {
    cluster: Cluster,
    old: Proxy,
    new: Proxy,
}

impl MixedVersions {
    async fn start() -> Self {
        let Deployment { cluster, proxy: old } = start_old().await;
        let new = cluster.proxy().start().await;
        Self { cluster, old, new }
    }

    /// Returns each ordered pair of different proxies, with a tag for lock names.
    fn directions(&self) -> [(&'static str, &Proxy, &Proxy); 2] {
        [("old-to-new", &self.old, &self.new), ("new-to-old", &self.new, &self.old)]
    }

    async fn wait_until_idle(&self) {
        self.old.idle().await;
        self.new.idle().await;
    }

    /// Acquires a lock and waits until every node stores it.
    async fn grant(&self, proxy: &Proxy, lock: &mut LockType) -> String {
        let mut client = proxy.client().await;
        // Occupy slot 0, which is a plain lock, so that the lease gets a numbered slot.
        let first_slot = if lock.request.slots > 1 {
            Some(granted(&mut client, exclusive(&lock.request.name)).await)
        } else {
            None
        };

        let lease = granted(&mut client, lock.request.clone()).await;
        if let Some(first_slot) = first_slot {
            lock.blocks = vec![format!("{}#{}", lock.request.name, lease.slot)];
            release(&mut client, &first_slot.lock_id).await;
        }

        self.wait_until_idle().await;
        lease.lock_id
    }

    async fn assert_blocked(&self, lock: &LockType) {
        for proxy in [&self.old, &self.new] {
            for name in &lock.blocks {
                contended(&mut proxy.client().await, exclusive(name)).await;
            }
        }
    }

    /// Asserts that the lease has ended at both proxies, and that its keys are gone from all nodes.
    async fn assert_free(&self, lock: &LockType, lock_id: &str) {
        self.cluster.wait_for_no_keys().await;
        for proxy in [&self.old, &self.new] {
            let mut client = proxy.client().await;
            assert!(!is_held(&mut client, lock_id).await, "{:?}", lock.request);
            for name in &lock.blocks {
                // Without a wait, a proxy can repeat the refusal that it has just cached.
                let request = AcquireRequest { wait: seconds(30), ..exclusive(name) };
                let next = granted(&mut client, request).await;
                assert_eq!(release(&mut client, &next.lock_id).await, ReleaseOutcome::Released);
                self.cluster.wait_for_no_keys().await;
            }
        }
    }
}

/// Starts three nodes and a proxy of the old version, which writes their first records.
async fn start_old() -> Deployment {
    let cluster = empty_cluster(Deployment::nodes(3));
    let builder = cluster.proxy().program(&old_version::program());

    let proxy = builder.spawn().await;
    proxy.ready().await;
    proxy.wait_for_voting(3).await;
    Deployment { proxy, cluster }
}

/// Applies `change` through `proxy`. Returns the lock ID afterwards, and the session that must stay
/// open for an adopted lease.
async fn apply(change: Change, proxy: &Proxy, lock_id: String) -> (String, Option<RawSession>) {
    match change {
        Change::None => (lock_id, None),
        Change::Downgrade => {
            let request =
                RenewRequest { lock_id: lock_id.clone(), ttl: seconds(TTL), downgrade: true };
            let outcome = proxy.client().await.renew(request).await.unwrap().into_inner().outcome;
            assert_matches!(outcome, Some(Renewed::Renewed(_)));
            (lock_id, None)
        }
        Change::Adopt => {
            let mut session = RawSession::open(proxy).await;
            let adopt = redlockd::proto::SessionAdopt {
                lock_id,
                ttl: seconds(TTL),
                attempt: 1,
                max_hold: None,
            };
            let lease = session.send(redlockd::proto::session_request::Message::Adopt(adopt));
            (session.granted(lease).await.0.lock_id, Some(session))
        }
    }
}

/// Grants each lock type at `granting` and changes it at `changing`. Then renews, checks and
/// releases it at `serving`.
async fn serve_every_type(
    versions: &MixedVersions,
    tag: &str,
    change: Change,
    [granting, changing, serving]: [&Proxy; 3],
) {
    let mut client = serving.client().await;
    for mut lock in lock_types(tag) {
        let is_downgrade = matches!(change, Change::Downgrade);
        if is_downgrade && (lock.request.subtree || lock.request.mode() == LockMode::Shared) {
            continue;
        }

        let case = format!("{change:?} {}", lock.request.name);
        let lock_id = versions.grant(granting, &mut lock).await;
        let (lock_id, _session) = apply(change, changing, lock_id).await;

        let renewal = renew(&mut client, &lock_id, seconds(RENEWED_TTL)).await;
        assert_matches!(renewal, Renewed::Renewed(_), "{case}: {renewal:?}");

        // A renewal returns after a quorum. A check that reaches the third node before the renewal
        // does reports that node's shorter validity.
        versions.wait_until_idle().await;
        for proxy in [serving, granting] {
            let checked = check(&mut proxy.client().await, &lock_id).await;
            let is_extended = matches!(&checked, Checked::Held(held) if std_duration(held.validity).as_secs() > TTL);
            assert!(is_extended, "{case}: {checked:?}");
        }

        if is_downgrade {
            let state = get(&mut client, &lock.blocks[0]).await.state;
            assert_matches!(&state, Some(State::Held(holder)) if holder.mode() == LockMode::Shared,
                "{case}: {state:?}");
        }

        versions.assert_blocked(&lock).await;
        assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released, "{case}");
        versions.assert_free(&lock, &lock_id).await;
    }
}

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn leases_of_every_type_renew_and_release_at_the_other_version() {
    let versions = MixedVersions::start().await;
    for (tag, from, to) in versions.directions() {
        serve_every_type(&versions, tag, Change::None, [from, from, to]).await;
        for change in [Change::Downgrade, Change::Adopt] {
            serve_every_type(
                &versions,
                &format!("{tag}-{change:?}-before"),
                change,
                [from, from, to],
            )
            .await;
            serve_every_type(&versions, &format!("{tag}-{change:?}-after"), change, [from, to, to])
                .await;
        }
    }
}

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn revoked_leases_are_released_at_the_other_version() {
    let versions = MixedVersions::start().await;
    for (tag, from, to) in versions.directions() {
        for (order, revoking, releasing) in [("a", from, to), ("b", to, to), ("c", to, from)] {
            for mut lock in lock_types(&format!("{tag}-{order}")) {
                let lock_id = versions.grant(from, &mut lock).await;

                let request = RevokeRequest {
                    name: lock.blocks[0].clone(),
                    reason: "test".to_owned(),
                    ..Default::default()
                };
                let revoked = OperatorServiceClient::new(revoking.channel().await)
                    .revoke(request)
                    .await
                    .unwrap()
                    .into_inner();
                assert_matches!(
                    revoked.outcome,
                    Some(revoke_response::Outcome::Ending(_)),
                    "{revoked:?}"
                );
                versions.wait_until_idle().await;

                let mut client = releasing.client().await;
                let renewal = renew(&mut client, &lock_id, seconds(TTL)).await;
                assert_matches!(renewal, Renewed::Lost(lost) if lost.revoked,
                    "{}: {renewal:?}",
                    lock.request.name);
                versions.assert_blocked(&lock).await;

                assert_eq!(
                    release(&mut client, &lock_id).await,
                    ReleaseOutcome::Released,
                    "{}",
                    lock.request.name
                );
                versions.assert_free(&lock, &lock_id).await;
            }
        }
    }
}

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn a_minimum_hold_applies_at_both_versions() {
    const KEEP_FOR: std::time::Duration = std::time::Duration::from_secs(1);
    let versions = MixedVersions::start().await;
    for (tag, from, to) in versions.directions() {
        let allows_hold = |lock: &LockType| lock.request.mode() == LockMode::Unspecified;
        for mut lock in lock_types(tag).into_iter().filter(allows_hold) {
            let lock_id = versions.grant(from, &mut lock).await;
            let request =
                ReleaseRequest { lock_id: lock_id.clone(), keep_for: KEEP_FOR.try_into().ok() };
            let sent = std::time::Instant::now();
            let released = to.client().await.release(request).await.unwrap().into_inner();
            assert_eq!(released.outcome(), ReleaseOutcome::Released);

            let mut client = from.client().await;
            let renewal = renew(&mut client, &lock_id, seconds(TTL)).await;
            assert_matches!(renewal, Renewed::Lost(_), "{}: {renewal:?}", lock.request.name);

            // The wait is shorter than the TTL, so a grant proves that the release took effect.
            let next = granted(
                &mut client,
                AcquireRequest { wait: seconds(60), ..exclusive(&lock.blocks[0]) },
            )
            .await;
            assert!(
                sent.elapsed() >= KEEP_FOR,
                "{} was granted after {:?}",
                lock.blocks[0],
                sent.elapsed()
            );

            release(&mut client, &next.lock_id).await;
            versions.assert_free(&lock, &lock_id).await;
        }
    }
}

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn a_long_hold_survives_the_upgrade() {
    let mut versions = MixedVersions::start().await;
    for (tag, from, to) in versions.directions() {
        assert_eq!(
            run(from, &["hold", tag, "--for", "4h", "-w", "1m", "--reason", "freeze"]).code,
            0
        );
        assert_eq!(run(&versions.new, &["hold", tag, "--for", "9h", "--replace"]).code, 0);
        assert_contains(&run(to, &["get", tag]).stdout, &["for another 9h", "reason: freeze"]);
    }
    assert_eq!(
        run(&versions.old, &["hold", "untouched", "--for", "9h", "--reason", "freeze"]).code,
        0
    );

    versions.old.process.kill();
    for node in &mut versions.cluster.nodes {
        node.restart_empty();
        until("the node to store the hold", || async {
            node.pttl("untouched").filter(|ms| *ms > 0)
        })
        .await;
        versions.new.wait_for_voting(3).await;
        until("the reason", || async {
            (node.cli(&["KEYS", "redlockd:about:*"]).lines().count() == 3).then_some(())
        })
        .await;
    }

    for name in ["old-to-new", "new-to-old", "untouched"] {
        assert_contains(
            &run(&versions.new, &["list", name]).stdout,
            &["hold until 20", ": freeze"],
        );
        assert_eq!(run(&versions.new, &["unhold", name]).code, 0);
    }
    versions.cluster.wait_for_no_keys().await;
}

/// Returns how often a node has run each command, including calls from scripts.
fn command_counts(node: &Redis) -> BTreeMap<String, u64> {
    let parse = |line: &str| {
        let (command, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        Some((command.to_owned(), rest.split(',').next()?.parse().ok()?))
    };
    node.cli(&["INFO", "commandstats"]).lines().filter_map(parse).collect()
}

/// Returns the commands that a node runs for one uncontended acquire/release cycle.
///
/// Periodic probes and script loading only add commands, so the result is the cheapest of many
/// cycles.
async fn commands_per_cycle(
    node: &Redis,
    proxy: &Proxy,
    request: &AcquireRequest,
) -> BTreeMap<String, u64> {
    let mut client = proxy.client().await;
    let mut cycles = Vec::new();
    for _ in 0..20 {
        let before = command_counts(node);
        let lease = granted(&mut client, request.clone()).await;
        // The response needs only a quorum, so this node may not have run its commands yet.
        proxy.idle().await;
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
        proxy.idle().await;

        let mut counts = command_counts(node);
        counts.iter_mut().for_each(|(command, count)| {
            *count -= before.get(command).copied().unwrap_or_default()
        });
        // One `INFO` is this test's own.
        counts.entry("info".to_owned()).and_modify(|count| *count -= 1);
        // `MULTI` and `EXEC` count as one call, like the `EVALSHA` that they replace.
        counts.remove("multi");
        counts.retain(|_, count| *count > 0);
        cycles.push(counts);
    }

    let complete = cycles
        .into_iter()
        .filter(|counts| counts.contains_key("set") && counts.contains_key("del"));
    complete
        .min_by_key(|counts| counts.values().sum::<u64>())
        .expect("a cycle in which the node set and deleted the key")
}

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn an_uncontended_cycle_needs_no_more_commands_than_before() {
    // Separate clusters keep one proxy's periodic commands out of the other's counts.
    let old = start_old().await;
    let new = Deployment::nodes(3).patient().start().await;

    for request in [
        exclusive("plain"),
        AcquireRequest { request_id: vec![7; 16].into(), ..exclusive("retryable") },
    ] {
        let before = commands_per_cycle(&old.cluster.nodes[0], &old.proxy, &request).await;
        let now = commands_per_cycle(&new.cluster.nodes[0], &new.proxy, &request).await;
        println!("{}: commands per cycle: old {before:?}, new {now:?}", request.name);

        // The check for data loss runs at most every 20 ms, so a slow cycle can include one.
        let total = |counts: &BTreeMap<String, u64>| {
            counts.values().sum::<u64>() - counts.get("info").map_or(0, |count| *count.min(&2))
        };
        assert!(total(&now) <= total(&before), "old {before:?}, new {now:?}");
    }
}
