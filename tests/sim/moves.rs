//! When a move may begin, and what holders hear meanwhile: protocol section 12.

use std::sync::Arc;
use std::time::Duration;

use redlockd::coordinator::lease::Released;
use redlockd::coordinator::revoke::Manner;
use redlockd::engine::lease::{LockName, Ttl};
use redlockd::engine::routes::DEFAULT;

use crate::stage::{SIZE, Stage, Story, boxed};
use crate::world::client::{Client, Outcome};
use crate::world::proxy::Want;
use crate::world::{EU, Size};

const LONGEST_MS: u64 = 3_000;

pub fn stories() -> Vec<Story> {
    let size = Size { moves: true, max_ttl: Ttl::from_millis(LONGEST_MS, Ttl::LONGEST).unwrap(), ..SIZE };
    vec![
        Story { name: "two moves at once", size, tell: |stage| boxed(two_moves_at_once(stage)) },
        Story { name: "there and back", size, tell: |stage| boxed(there_and_back(stage)) },
        Story { name: "released by two tables", size, tell: |stage| boxed(released_by_two_tables(stage)) },
        Story { name: "checked on its way", size, tell: |stage| boxed(checked_on_its_way(stage)) },
        Story { name: "adopted in part", size, tell: |stage| boxed(adopted_in_part(stage, false)) },
        Story { name: "adopted in part, in one group", size, tell: |stage| boxed(adopted_in_part(stage, true)) },
    ]
}

impl Stage {
    async fn begins(&self, proxy: usize, prefix: &str, to: &str) -> bool {
        self.world.proxy(proxy).coordinator.begin_to_move(prefix, to).await.is_ok()
    }
}

/// Two operators at two proxies: else there are two tables, and what was done by one of them is forgotten.
async fn two_moves_at_once(stage: Stage) {
    stage.votes(0, 3).await;
    let (one, other) = tokio::join!(biased; stage.begins(0, "orders/", EU), stage.begins(1, "jobs/", EU));
    stage.expects("one of two moves", one != other);
}

/// Ann's lease stands in both groups, and is given back in the new one only. Then the names are to go back.
async fn there_and_back(stage: Stage) {
    stage.votes(0, 3).await;
    stage.expects("the move", stage.begins(0, "orders/", EU).await);
    stage.wait(LONGEST_MS).await;
    let Some((ann, held)) = stage.takes("ann", 0, LONGEST_MS).await else { return stage.expects("ann's lock", false) };
    stage.wait(1_000).await;
    ann.release(&held).await;
    stage.begins(0, "orders/", DEFAULT).await;
    stage.expects("bob's lock", stage.takes("bob", 0, LONGEST_MS).await.is_some());
}

/// One of the two nodes with Ann's lease goes away under her release, whose other replies tell of a new table. A second look finds nothing.
async fn released_by_two_tables(stage: Stage) {
    stage.votes(0, 3).await;
    let Some((ann, held)) = stage.barely_takes("ann", LONGEST_MS).await else { return };
    stage.holds(0, &[0], 500);
    let meanwhile = async {
        stage.expects("the move", stage.begins(1, "jobs/", EU).await);
        stage.wait(100).await;
        // By its replies her proxy hears of it.
        drop(stage.asks_for("other", "bob", 0, LONGEST_MS));
        stage.wait(100).await;
        stage.forgets(0).await;
    };
    let (released, ()) = tokio::join!(biased; ann.release(&held), meanwhile);
    stage.expects("no denial of ann's lease", released != Some(Released::NotHeld));
}

/// Ann's renewal reaches the old group only, and a check tells her how long her lease lasts there: beyond the end of the move.
async fn checked_on_its_way(stage: Stage) {
    stage.votes(0, 3).await;
    let Some((_ann, held)) = stage.takes("ann", 0, LONGEST_MS).await else { return stage.expects("ann's lock", false) };
    let (proxy, ttl) = (stage.world.proxy(0), Ttl::from_millis(LONGEST_MS, Ttl::LONGEST).unwrap());
    stage.expects("the move", stage.begins(0, "orders/", EU).await);
    stage.wait(2_500).await;
    (4..7).for_each(|site| stage.is_full(site, true));
    stage.expects("half a renewal", proxy.renew(&held.granted.id, ttl).await.is_err());
    stage.wait(20).await;
    (4..7).for_each(|site| stage.is_full(site, false));
    let left = proxy.check(&held.granted.id).await.ok().and_then(|lease| lease.validity);
    stage.expects("time for ann", left.is_some_and(|left| left.as_millis() > 2_500));
    stage.wait(2_000).await;
    stage.expects("no lock for bob", stage.takes("bob", 1, LONGEST_MS).await.is_none());
}

/// One of Ann's two names was revoked, which she learns by an adoption, with the time that she has left. Then her old session ends, and the move.
async fn adopted_in_part(stage: Stage, new_group_is_full: bool) {
    stage.votes(0, 3).await;
    stage.expects("the move", stage.begins(0, "orders/", EU).await);
    stage.wait(2_500).await;
    let (ann, revoked) = (Arc::new(Client::new(&stage.world, "ann", 0)), LockName::new("orders/43").unwrap());
    let both = Want { more: vec![revoked.clone()], ..ann.want("orders/42", LONGEST_MS, Duration::ZERO) };
    let Outcome::Held(held) = ann.acquire(0, &both, Duration::from_secs(1), None).await else {
        return stage.expects("ann's locks", false);
    };
    let (groups, id) = (stage.world.proxy(0).coordinator.clone(), &held.granted.id);
    stage.expects("the revocation", groups.revoke(&revoked, None, Manner::RunsOut).await.is_ok());
    (4..7).for_each(|site| stage.is_full(site, new_group_is_full));
    let told = groups.adopt(&mut groups.adoption(id.clone(), both.ttl, 1), groups.now()).await;
    let has_time = told.ok().filter(|lease| !lease.held).map(|lease| lease.validity.is_some());
    stage.expects("time for ann if both groups keep it", has_time == Some(!new_group_is_full));
    if !new_group_is_full {
        drop(groups.release_what_stands(id).await);
        stage.wait(2_000).await;
        stage.expects("no lock for bob", stage.takes("bob", 1, LONGEST_MS).await.is_none());
    }
}
