//! Runs the SIGTERM example of each README, and checks that another host can repeat its job.

mod example;

use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;

use crate::readme::{Example, test_examples};
use crate::support::*;

test_examples!("sigterm", "Shutting down", interrupt);

async fn interrupt(mut example: Example) {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut rival = deployment.proxy.client().await;

    let (mut program, _output) = example.run_until(&deployment.proxy, "working").await;
    contended(&mut rival, request_for("report")).await;

    program.signal(Signal::SIGTERM);
    program.wait_for_exit().await;
    granted(&mut rival, AcquireRequest { wait: seconds(30), ..request_for("report") }).await;
}
