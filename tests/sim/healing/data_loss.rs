//! Incidents in which every server loses its data.

use futures::future::join_all;
use rand::seq::SliceRandom;
use redlockd_engine::membership::MembershipView;

use super::{HEAL_TIMEOUT, PROXIES, Run};
use crate::availability::{Job, require_all_votes};
use crate::deployments::pick;
use crate::faults::SurvivingData;

/// Restarts, cuts off or spares each proxy at random, and waits until all are back.
async fn disturb_proxies(run: &Run) {
    let shared = &run.world.shared;
    let disturbances = (0..PROXIES).map(async |proxy| match pick(&run.world, 5) {
        0 | 1 => run.world.replace_proxy(proxy, shared.span(0, 1_000)).await,
        2 | 3 => {
            let span = shared.span(1_000, 14_000);
            run.cut_off(proxy, span).await;
            shared.sleep(span).await;
        }
        _ => {}
    });
    join_all(disturbances).await;
}

/// Points each node's hostname at its server in `sites`. Every cached answer expires on its own.
async fn update_dns(run: &Run, sites: &[usize]) {
    let answers = (0..PROXIES).flat_map(|proxy| (0..sites.len()).map(move |node| (proxy, node)));
    let updates = answers.map(async |(proxy, node)| {
        run.sleep_ms(0, 4_000).await;
        run.world.point_hostname(proxy, node, sites[node]);
    });
    join_all(updates).await;
}

pub(super) async fn lose_all_data(run: &Run) {
    tokio::join!(biased; disturb_proxies(run), run.restart_servers(SurvivingData::Nothing));
}

pub(super) async fn move_to_new_addresses(run: &Run) {
    let sites = run.add_servers();
    // Under `wait`, a silent address can need an operator.
    let resumes = run.world.shared.state().resuming_proxies.contains(&0);
    for site in 0..sites.len() {
        if resumes && run.world.shared.one_in(2) {
            run.world.silence_server(site);
        } else {
            run.world.stop_server(site);
        }
    }
    tokio::join!(biased; disturb_proxies(run), update_dns(run, &sites));
}

pub(super) async fn swap_addresses(run: &Run) {
    let mut sites = Vec::from_iter(0..run.world.size.nodes);
    run.world.shared.with_rng(|rng| sites.shuffle(rng));
    tokio::join!(biased; lose_all_data(run), update_dns(run, &sites));
}

/// Restarts the servers after each grant. The last time, no proxy remembers the tokens.
pub(super) async fn crash_repeatedly(run: &Run) {
    for _ in 0..3 + pick(&run.world, 5) {
        run.restart_servers(SurvivingData::Nothing).await;
        Job::start(&run.world, 0, "job").await;
    }
    run.world.restart_all_empty();
    run.restart_proxies();
    Job::start(&run.world, 0, "job").await;
}

/// Restores a backup after the cluster has started afresh. The proxies cannot tell its older ID from
/// that of another cluster, so they need a restart.
pub(super) async fn restore_backup(run: &Run) {
    let sites = 0..=run.world.size.nodes;
    let backups =
        Vec::from_iter(sites.map(|it| run.world.shared.state().sites[it].server.snapshot()));
    run.world.restart_all_empty();
    run.restart_proxies();
    require_all_votes(&run.world, 0..PROXIES, HEAL_TIMEOUT).await;
    run.outlast_clock_offsets().await;

    let id = run.read_view(0, MembershipView::cluster_id);
    for (site, backup) in backups.into_iter().enumerate() {
        run.world.shared.state().sites[site].snapshot = Some(backup);
    }
    run.restart_servers(SurvivingData::Snapshot).await;
    run.sleep_ms(2_000, 12_000).await;

    let has_kept_id = run.read_view(0, MembershipView::cluster_id) == id;
    run.require(has_kept_id, "a proxy has followed an older cluster ID");
    run.restart_proxies();
}
