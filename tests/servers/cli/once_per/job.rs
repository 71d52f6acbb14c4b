//! Tests `redlockd job`, and how long the markers last that it reads.

use super::*;

#[tokio::test]
async fn the_alerting_recipe_prints_only_while_the_period_that_was_last_due_is_not_done() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let machine = Machine::new(proxy);

    // The job is due at 05:00 UTC.
    let alert = |time: &str| {
        let checked = machine.at(time).job(&recipe("job"));
        assert_eq!(checked.code, if checked.stdout.is_empty() { DONE } else { CONFLICT });
        assert_eq!(checked.stderr, "");
        checked.stdout
    };

    machine.at("2026-12-27 02:00:00").attempt("report --once-per day --owner web-1");
    assert_eq!([alert("2026-12-27 05:00:00"), alert("2026-12-28 04:00:00")], ["", ""]);
    assert_contains(
        &alert("2026-12-28 05:00:00"),
        &["overdue: report, period 2026-12-28: missed", "succeeded at 2026-12-27T02:", " by web-1"],
    );
    assert_contains(&alert("2026-12-29 04:00:00"), &["period 2026-12-28: missed", "pending"]);

    machine.run("report --once-per day --also-after-failure", "exit 7");
    assert_contains(&alert("2026-12-29 05:00:00"), &["2026-12-29  failed with exit code 7"]);
    machine.attempt("report --once-per day --force");
    assert_eq!(alert("2026-12-29 05:00:00"), "");

    // A lease on the marker's name is no marker, but an operator's hold is.
    assert_eq!(run(proxy, &["acquire", "report@2026-12-30", "--ttl", "4m"]).code, DONE);
    assert_contains(&alert("2026-12-30 05:00:00"), &["period 2026-12-30: missed"]);
    assert_eq!(run(proxy, &["hold", "report@2026-12-31", "--for", "50h"]).code, DONE);
    assert_eq!(alert("2026-12-31 05:00:00"), "");
}

#[tokio::test]
async fn without_a_due_time_the_previous_period_is_checked() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let args = "report --once-per day";

    machine.at("2026-12-27 22:10:00").attempt(&format!("{args} --owner web-1"));
    assert_eq!(machine.job(args).code, CONFLICT, "a later success does not hide a missed day");

    assert_eq!(
        run(&deployment.proxy, &["hold", "report", "--for", "1h", "--reason", "audit"]).code,
        DONE
    );
    let checked = machine.at("2026-12-28 08:00:00").job(&format!("{args} -o json"));
    assert_eq!(checked.code, DONE);

    let object = &objects(&checked)[0];
    assert_eq!(
        crate::cli::fields(object),
        ["outcome", "name", "checked", "previous", "current", "holder"]
    );
    assert_eq!(object["outcome"], "ok");
    assert_eq!(object["checked"], "2026-12-27");
    assert_eq!(object["current"]["state"], "pending");

    let previous = &object["previous"];
    assert_eq!(previous["owner"], "web-1");
    assert!(previous["ended_at"].as_str().unwrap().starts_with("2026-12-27T22:1"), "{previous}");

    assert_contains(&machine.job(args).stdout, &["paused by", ": audit"]);
    assert_eq!(machine.attempt(args), "");
}

#[tokio::test]
async fn a_marker_lasts_a_further_period_as_far_as_max_hold_allows() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("public", "lock = [\"*\"]"), ("worker", "lock = [\"*\"]\nmax_hold = \"30h\"")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let machine = Machine::new(&proxy);
    let token = |caller| format!("--token-file {}", access.token(caller).display());

    for (caller, unit, hours) in [
        ("public", "hour", 3),
        ("public", "week", 14 * 24 + 1),
        ("public", "month", 35 * 24),
        ("worker", "day", 30),
    ] {
        let args = format!("report --once-per {unit} {}", token(caller));
        let marker = format!("report@{}", machine.at("2027-01-31 23:00:00").attempt(&args));
        let lock = access.run_as(&proxy, caller, &["get", &marker, "-o", "json"]);
        assert_eq!(hours_left(&lock), hours, "{unit}");
    }

    // The marker of 31 January would have lasted for 30 hours too.
    let check = |time| machine.at(time).job(&format!("report --once-per day {}", token("worker")));
    assert_eq!(check("2027-01-31 23:00:00").code, CONFLICT);
    let late = check("2027-02-01 12:00:00");
    assert_eq!(late.code, DONE);
    assert_contains(&late.stdout, &["2027-01-31  unknown: its marker may have expired"]);
}

#[tokio::test]
async fn a_marker_states_the_end_of_its_period_in_every_time_zone() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let machine = Machine::new(proxy);
    let args = "report --once-per day --time-zone Asia/Kolkata";
    let marker = format!("report@{}", machine.at("2026-12-27 02:00:00").attempt(args));
    let end = "2026-12-27T18:30:00Z";

    let job = format!("job {args}");
    for command in [job.as_str(), &format!("get {marker}"), "list"] {
        let output =
            |flags| machine.redlockd(&format!("{command} {flags}")).output().unwrap().into();
        let CommandOutput { stdout, .. } = output("");
        let words = Vec::from_iter(stdout.split_whitespace()).join(" ");
        assert_contains(&words, &[&format!("for the period that ends at {end}")]);

        let object = &objects(&output("-o json"))[0];
        let object = object.get("current").unwrap_or(object);
        assert_eq!(object["period_ends_at"], end, "{command}");
        let reason = object["reason"].as_str().unwrap();
        assert_eq!(reason.len(), "succeeded at 2026-12-27T02:00:00Z".len(), "{reason}");
    }
}

#[tokio::test]
async fn a_job_with_at_most_every_is_not_called_missed_or_paused() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);

    // Only the longer time needs a long hold.
    for (name, interval) in [("daily", "22h"), ("often", "4m")] {
        machine.attempt(&format!("{name} --at-most-every {interval} --owner web-1"));
        let CommandOutput { code, stdout, .. } = machine.job(&format!("{name} --once-per day"));
        assert_eq!(code, CONFLICT);
        assert_contains(
            &stdout,
            &["no marker", "hold by web-1 until", "only `redlockd run --once"],
        );
        assert!(!stdout.contains("missed") && !stdout.contains("paused"), "{stdout}");
    }
}

#[tokio::test]
async fn the_metrics_report_a_missed_run_and_the_last_success() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let gauges = |time| {
        let checked = machine.at(time).job("report --once-per day --due 06:00 --metrics");
        assert_succeeded(&checked);
        ["overdue", "last_success_timestamp_seconds"].map(|gauge| {
            let series = format!("redlock_job_{gauge}{{lock=\"report\"}} ");
            checked.stdout.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok())
        })
    };
    assert_eq!(gauges("2026-12-27 01:00:00"), [Some(1), None]);

    machine.at("2026-12-27 02:00:00").attempt("report --once-per day");
    let shown = objects(&machine.job("report --once-per day -o json"));
    let ended_at = humantime::parse_rfc3339(shown[0]["current"]["ended_at"].as_str().unwrap());
    let success = ended_at.unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    assert_eq!(gauges("2026-12-28 04:00:00"), [Some(0), Some(success)]);

    machine.run("report --once-per day --also-after-failure", "exit 7");
    assert_eq!(gauges("2026-12-28 05:00:00"), [Some(1), Some(success)]);
}
