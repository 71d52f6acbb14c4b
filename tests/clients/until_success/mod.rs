//! Checks that each README's repeated job runs again after SIGKILL, but not after a success.

mod example;

use crate::readme::{Example, test_examples};
use crate::support::*;

test_examples!("until_success", "Repeating a job until it succeeds", kill_and_repeat);

async fn kill_and_repeat(mut example: Example) {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let node = &cluster.nodes[0];
    let until_free =
        |name| until(name, move || async move { node.pttl(name).is_none().then_some(()) });

    let (mut killed, _output) = example.run_until(&proxy, "working").await;
    killed.kill();
    until_free("report").await;

    for outcome in ["working", "skipped"] {
        until_free("report/guard").await;
        let (mut program, _output) = example.run_until(&proxy, outcome).await;
        assert!(program.wait_for_exit().await.success());
    }
    assert!(node.pttl("report").unwrap() > 21 * 3_600_000, "the period is stored");
}
