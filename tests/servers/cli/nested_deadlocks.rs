//! Tests that nested `redlockd run` commands break their deadlocks.

use std::process::Stdio;

use super::{DONE, TEMPORARY};
use crate::support::*;

#[tokio::test]
async fn a_deadlock_is_broken_after_the_outer_leases_have_moved() {
    let Deployment { cluster, mut proxy } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().start().await;
    let servers = format!("{},{}", proxy.url(), second.url());
    let directory = tempfile::tempdir().unwrap();
    let lock_id = |name: &str| std::fs::read_to_string(directory.path().join(name)).ok();

    // The nested run starts when its standard input closes.
    let mut jobs = [("a", "b"), ("b", "a")].map(|(outer, inner)| {
        let script = format!(
            r#"printf %s "$REDLOCK_LOCK_ID" > {outer}; cat; exec "$0" run {inner} -- true"#
        );
        let mut command = redlockd();
        command.args(["run", "--ttl", "4m", outer, "--", "sh", "-c", &script, PROGRAM]);
        command.env("REDLOCKD_SERVER", &servers).current_dir(&directory);
        Process::spawn(command.stdin(Stdio::piped()).stderr(Stdio::null()))
    });

    let mut old_ids = Vec::new();
    for name in ["a", "b"] {
        old_ids
            .push(until("the job", || async { lock_id(name).filter(|id| !id.is_empty()) }).await);
    }
    proxy.process.kill();
    for id in &old_ids {
        until("the move", || async {
            (!is_held(&mut second.client().await, id).await).then_some(())
        })
        .await;
    }

    jobs.iter_mut().for_each(|job| drop(job.stdin()));
    let mut codes = Vec::new();
    for job in &mut jobs {
        codes.push(job.wait_for_exit().await.code().unwrap());
    }
    codes.sort_unstable();
    assert_eq!(codes, [DONE, TEMPORARY]);
}
