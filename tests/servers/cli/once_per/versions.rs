//! Tests machines that run the same job with this version and an earlier one.

use super::*;

#[tokio::test]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn machines_with_both_versions_run_each_period_once() {
    let program = old_version::program();

    for has_old_proxy in [true, false] {
        // The proxy initialises the nodes, so that its own version writes the first records.
        let cluster = Deployment::nodes(3).patient().without_bootstrap();
        let mut builder = cluster.proxy().flags(&BOOTSTRAP_NOW);
        if has_old_proxy {
            builder = builder.program(&program);
        }
        let proxy = builder.start().await;

        let new = Machine::new(&proxy);
        let old = Machine { program: program.clone(), ..Machine::new(&proxy) };

        for unit in ["minute", "hour", "day", "week", "month"] {
            let args = format!("{unit} --once-per {unit}");
            for (time, first, second) in
                [("2027-01-05 12:00:00", &old, &new), ("2027-02-05 12:00:00", &new, &old)]
            {
                let job = first.at(time).start(&args).await;
                assert_eq!(second.at(time).attempt(&args), "", "{unit} is running");

                finish(job).await;
                assert_eq!(second.at(time).attempt(&args), "", "{unit} is done");
                for machine in [&old, &new] {
                    let shown = objects(&machine.at(time).job(&format!("{args} -o json")));
                    assert_eq!(shown[0]["current"]["state"], "succeeded", "{unit}");
                }
            }

            let args = format!("-q -E 0 {args}");
            let time = "2027-03-05 12:00:00";
            let together = [&old, &new, &old, &new].map(|machine| {
                machine.at(time).command(&args, PRINT).stdout(Stdio::piped()).spawn().unwrap()
            });
            let outputs = together.map(|job| job.wait_with_output().unwrap());
            assert!(outputs.iter().all(|output| output.status.success()), "{unit}");
            assert_eq!(outputs.iter().filter(|output| !output.stdout.is_empty()).count(), 1);
        }
    }
}
