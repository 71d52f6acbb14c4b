//! A simulated operator who revokes leases and starts prefix migrations.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use rand::RngExt;
use redlock_proto as proto;
use redlock_proto::revoke_response::Outcome;
use redlockd_api::access::PeerCredentials;
use redlockd_api::access::authorization::Credentials;
use redlockd_cluster::coordinator::lease::revoke::RevokeMode;
use redlockd_cluster::groups::prefix_migration::MigrationStartError;
use redlockd_engine::keyspace::routing_table::{DEFAULT_GROUP, PrefixMigrationError};
use redlockd_engine::lease::identity::lease_id;

use super::{EU, World};
use crate::oracle::history::RunTime;

/// Revokes random locks through random proxies until `until`.
pub async fn revoke_randomly(world: Arc<World>, names: usize, until: RunTime) {
    let shared = &world.shared;
    loop {
        shared.sleep(shared.span(100, 1_500)).await;
        if shared.now() >= until {
            return;
        }
        let (name, proxy) = shared
            .with_rng(|rng| (rng.random_range(0..names), rng.random_range(0..world.size.proxies)));
        let name = format!("name-{name}");
        // A paused or killed proxy does not respond.
        tokio::select! {
            biased;
            _ = revoke(&world, proxy, &name, RevokeMode::AtExpiry) => {}
            () = shared.sleep(Duration::from_secs(4)) => {}
        }
    }
}

/// Calls `Revoke`. Returns whether there was a lease to revoke.
pub async fn revoke(world: &Arc<World>, proxy: usize, name: &str, mode: RevokeMode) -> bool {
    let shared = &world.shared;
    let proxy = world.proxy(proxy);
    proxy.gate.wait_until_running(shared.time).await;
    let request = proto::RevokeRequest {
        name: name.to_owned(),
        reason: "simulated".to_owned(),
        now: mode == RevokeMode::Now,
        ..Default::default()
    };
    let local = Arc::new(PeerCredentials { is_local: true, ..PeerCredentials::default() });
    let context =
        proxy.api.request_context(&HeaderMap::new(), None, Some(Credentials::new(local, None)));
    let revoked = proxy.api.revoke(request, context).await.map(|response| response.outcome);
    shared.note(format_args!("the operator revokes {name} at proxy {}: {revoked:?}", proxy.number));
    let lease = match revoked {
        Ok(Some(Outcome::Ending(ending))) => ending.lease,
        Ok(Some(Outcome::Deleted(deleted))) => deleted.lease,
        _ => return false,
    };

    let state = &mut *shared.state();
    let value = state.landed.keys().find(|value| lease_id(value.as_bytes()).to_string() == lease);
    state.ending.insert(super::lease_of(value.expect("a node has stored the lease")).to_owned());
    true
}

/// Migrates all names to the second group and then back in two steps, through random proxies.
/// Aborts some of these migrations.
pub async fn migrate_prefixes(world: Arc<World>, until: RunTime) {
    let shared = &world.shared;
    for (before, (prefix, to)) in
        [("name-", EU), ("name-0", DEFAULT_GROUP), ("name-", DEFAULT_GROUP)].into_iter().enumerate()
    {
        loop {
            shared.sleep(shared.span(50, 1_500)).await;
            if shared.now() >= until {
                return;
            }

            let proxy = world.proxy(shared.with_rng(|rng| rng.random_range(0..world.size.proxies)));
            // A paused or killed proxy does not respond.
            tokio::select! {
                biased;
                () = proxy.gate.wait_until_running(shared.time) => {}
                () = shared.sleep(Duration::from_millis(500)) => continue,
            }

            let begun = tokio::select! {
                biased;
                begun = proxy.router.start_migration(prefix, to) => begun,
                () = shared.sleep(Duration::from_secs(2)) => continue,
            };
            shared.note(format_args!(
                "migration of {prefix} to {to} requested through proxy {}: {:?}",
                proxy.number,
                begun.as_ref().map(ToString::to_string)
            ));

            if matches!(begun, Ok(_) | Err(MigrationStartError::TooSoon(_))) {
                // All earlier migrations have completed.
                shared.state().history.moved = before as u64;
            }

            if let Some(source) =
                begun.as_ref().ok().map(|table| table.placement_of_prefix(prefix).group().clone())
                && shared.one_in(4)
            {
                // The abort may race with the commit. Either way, the migration is requested again.
                shared
                    .sleep(
                        world.size.max_ttl.as_duration().min(Duration::from_secs(3))
                            + shared.span(0, 400),
                    )
                    .await;
                let aborted = tokio::time::timeout(
                    Duration::from_secs(2),
                    proxy.router.start_migration(prefix, &source),
                )
                .await;
                shared.note(format_args!("abort of the migration of {prefix}: {aborted:?}"));
                continue;
            }

            if matches!(
                begun,
                Ok(_) | Err(MigrationStartError::Refused(PrefixMigrationError::AlreadyInGroup))
            ) {
                break;
            }
        }
    }
}
