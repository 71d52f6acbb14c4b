//! The resumption of a server that is out of memory.

use std::time::Duration;

use redlockd_engine::nodes::node_identity::DataLossPolicy;

use super::{MAX_TTL_MS, scenario};
use crate::availability::Job;
use crate::faults::{Fault, SurvivingData};
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![scenario("clean restart of a full server", 1, 1, |stage| boxed(clean_restart(stage)))]
}

async fn clean_restart(stage: ScenarioDriver) {
    stage.set_policy(DataLossPolicy::Resume).await;
    let job = Job::start(&stage.world, 0, "job").await;

    stage.set_out_of_memory(0, true);
    let down = Duration::from_millis(10);
    Fault::Crash { site: 0, down, keeps: SurvivingData::Everything }.inject(&stage.world).await;

    tokio::select! {
        biased;
        () = job.run(&stage.world) => stage.require("the job's lease", false),
        () = stage.wait(2 * MAX_TTL_MS) => {}
    }
}
