//! Incidents in which one proxy has a wrong flag, list or DNS answer.

use std::time::Duration;

use redlockd_engine::membership::MembershipView;
use redlockd_engine::nodes::node_identity::DataLossPolicy;

use super::{HEAL_TIMEOUT, LAST_PROXY, LOCAL_LOCK, PROXIES, Run};
use crate::availability::{Job, require_all_votes};
use crate::deployments::pick;
use crate::faults::SurvivingData;
use crate::world::proxy::Proxy;

/// The time within which `resume` takes effect once every running proxy asks for it.
const ROLLOUT_TIME: Duration = Duration::from_secs(20);

fn resumes(run: &Run) -> bool {
    run.read_view(LAST_PROXY, MembershipView::data_loss_policy) == DataLossPolicy::Resume
}

/// Stops every proxy but the last for `span`.
async fn leave_last_proxy_alone(run: &Run, span: Duration) {
    for proxy in 0..LAST_PROXY {
        run.world.proxy(proxy).kill();
    }
    run.world.shared.sleep(span).await;
    for proxy in 0..LAST_PROXY {
        run.restart_proxy(proxy, false);
    }
}

pub(super) async fn bootstrap_late(run: &Run) {
    Job::start(&run.world, 0, "job").await;
    run.restart_servers(SurvivingData::Nothing).await;
    run.sleep_ms(2_000, 4_000).await;

    run.restart_proxy(LAST_PROXY, true);
    Job::start(&run.world, LAST_PROXY, "job").await;
}

/// Nothing can stop this first start. The other proxies must still protect their own leases.
pub(super) async fn start_afresh(run: &Run) {
    let resumes = pick(&run.world, 2) == 0;
    if resumes {
        run.world.shared.state().resuming_proxies.insert(LAST_PROXY);
    }

    Job::start(&run.world, 0, LOCAL_LOCK).await;
    // Under `resume`, the others may return before the new cluster ID exists.
    let (from, to) = if resumes { (1_500, 3_500) } else { (3_000, 10_000) };
    for proxy in 0..LAST_PROXY {
        run.cut_off(proxy, run.world.shared.span(from, to)).await;
    }
    run.world.proxy(LAST_PROXY).kill();
    run.restart_servers(SurvivingData::Nothing).await;

    run.restart_proxy(LAST_PROXY, !resumes);
    Job::start(&run.world, 0, LOCAL_LOCK).await;
}

pub(super) async fn ask_for_wait(run: &Run) {
    run.world.shared.state().resuming_proxies.remove(&LAST_PROXY);
    run.restart_proxy(LAST_PROXY, false);
    run.sleep_ms(1_000, 3_000).await;

    let job = Job::try_start(&run.world, LAST_PROXY, "job").await;
    run.require(job.is_none(), "a proxy with `wait` has granted a lock under `resume`");
    run.require(resumes(run), "one proxy has replaced the policy of the first start");

    choose_wait(run, LAST_PROXY).await;
}

async fn choose_wait(run: &Run, proxy: usize) {
    let groups = run.world.proxy(proxy).router.clone();
    let remedy = groups.weakest().set_data_loss_policy(DataLossPolicy::Wait).await;
    run.require(remedy.is_ok(), "the unready proxy cannot change the policy");
}

pub(super) async fn resume_at_one_proxy(run: &Run) {
    run.world.shared.state().resuming_proxies.insert(LAST_PROXY);
    run.restart_proxy(LAST_PROXY, false);
    let until = run.world.shared.now() + ROLLOUT_TIME;
    let nodes = 0..run.world.size.nodes;
    let set_full = |is_full| {
        nodes
            .clone()
            .for_each(|site| run.world.shared.state().sites[site].server.set_full(is_full));
    };

    set_full(run.world.shared.one_in(3));
    while run.world.shared.now() < until && !resumes(run) {
        run.sleep_ms(10, 50).await;
        if run.world.shared.one_in(200) {
            nodes.clone().for_each(|site| run.world.delete_keys(site, "redlockd:in-use:"));
        }
    }
    set_full(false);
    run.require(!resumes(run), "one proxy has stored `resume` beside the others");

    leave_last_proxy_alone(run, ROLLOUT_TIME).await;
    run.sleep_ms(2_000, 3_000).await;
    if resumes(run) {
        let job = Job::try_start(&run.world, 0, "job").await;
        run.require(job.is_none(), "a proxy with `wait` has granted a lock under `resume`");
    }

    choose_wait(run, 0).await;
    run.sleep_ms(1_500, 2_000).await;
    Job::start(&run.world, 0, "job").await;
    run.restart_servers(SurvivingData::Nothing).await;
    Job::start(&run.world, LAST_PROXY, "job").await;
}

pub(super) async fn resume_at_every_proxy(run: &Run) {
    for proxy in 0..PROXIES {
        run.sleep_ms(0, 3_000).await;
        run.world.shared.state().resuming_proxies.insert(proxy);
        run.restart_proxy(proxy, false);
    }
    run.world.shared.sleep(ROLLOUT_TIME).await;
    run.require(resumes(run), "`wait` is in effect although every proxy asks for `resume`");
}

/// Lets a proxy with a permuted list run alone, so that no in-use entry protects the servers.
pub(super) async fn permute_one_list(run: &Run) {
    let world = &run.world;
    let mut sites = Vec::from_iter(0..world.size.nodes);
    sites.rotate_left(1);
    world.proxy(LAST_PROXY).kill();
    let config = world.size.cluster(LAST_PROXY, false);
    world.install_proxy(Proxy::start_with(world, LAST_PROXY, config, &sites));

    let before = world.record_at(0).map(|record| record.id);
    leave_last_proxy_alone(run, world.shared.span(13_000, 16_000)).await;
    let is_unchanged = world.record_at(0).map(|record| record.id) == before;
    run.require(is_unchanged, "a proxy with a permuted list has renamed a server");
    run.restart_proxy(LAST_PROXY, false);
}

/// Creates a second cluster while proxy 0 is cut off, and then leads that proxy to it.
pub(super) async fn reach_new_cluster(run: &Run) {
    let world = &run.world;
    let id = run.read_view(0, MembershipView::cluster_id);
    run.cut_off(0, Duration::from_secs(5)).await;
    run.sleep_ms(500, 1_000).await;

    for hostname in 0..=world.size.nodes {
        world.repoint_hostname(LAST_PROXY, hostname);
    }
    run.restart_proxy(LAST_PROXY, true);
    require_all_votes(world, LAST_PROXY..PROXIES, HEAL_TIMEOUT).await;
    for hostname in 0..world.size.nodes {
        world.repoint_hostname(0, hostname);
    }
    run.sleep_ms(10_000, 12_000).await;

    let has_kept_id = run.read_view(0, MembershipView::cluster_id) == id;
    run.require(has_kept_id, "a proxy has left servers that still run");
    for hostname in 0..=world.size.nodes {
        world.point_hostname(0, hostname, hostname);
        world.point_hostname(LAST_PROXY, hostname, hostname);
    }
    run.restart_proxy(LAST_PROXY, false);
}
