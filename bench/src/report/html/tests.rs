//! Tests that render the sample results as an HTML report and check the parsed document.

use roxmltree::Document;

use crate::results::*;

fn sample() -> BenchResults {
    serde_json::from_str(include_str!("../../../tests/sample-results.json")).unwrap()
}

fn page(results: &BenchResults) -> String {
    super::page(results).unwrap()
}

/// Parses the body of the report as XML, and passes it to `inspect`.
fn with_body<T>(results: &BenchResults, inspect: impl FnOnce(&Document<'_>) -> T) -> T {
    let page = page(results);
    let body = &page[page.find("<body>").unwrap()..page.find("</html>").unwrap()];
    inspect(&Document::parse(body).unwrap())
}

fn text_content(body: &Document<'_>) -> String {
    body.descendants().filter(|node| node.is_text()).filter_map(|node| node.text()).collect()
}

fn count(body: &Document<'_>, tag: &str) -> usize {
    body.descendants().filter(|node| node.tag_name().name() == tag).count()
}

#[test]
fn everything_in_the_sample_is_on_its_page() {
    let results = sample();
    with_body(&results, |body| {
        let words = text_content(body);
        let rows = results.rows.iter().map(|row| &row.target);
        let aims = results.aims.iter().map(|aim| &aim.what);
        let faults = results.faults.iter().map(|fault| &fault.what);
        let titles = results.timelines.iter().map(|timeline| &timeline.title);
        let run = [&results.run.command, &results.run.started, &results.run.machine.cpu_model];
        for text in rows.chain(aims).chain(faults).chain(titles).chain(run) {
            assert!(words.contains(text.as_str()), "{text} is not on the page");
        }
        for text in ["PASSED", "Saturation point", "requirement met", "bytes in"] {
            assert!(words.contains(text), "{text} is not on the page");
        }
        assert!(count(body, "svg") > 12 && count(body, "circle") > 50 && count(body, "table") > 5);
    });
}

#[test]
fn safety_summary_states_if_no_lock_was_shared() {
    for (names, clients, is_shared) in [
        ("distinct", 64, false),
        ("new", 64, false),
        ("one", 1, false),
        ("one", 64, true),
        ("uniform over 4", 64, true),
    ] {
        let mut results = BenchResults { open_loop: vec![], faults: vec![], ..sample() };
        results.run.load.names = names.to_owned();
        results.rows.retain(|row| row.clients == clients);

        let has_note = page(&results).contains("No two clients shared a lock");
        assert_eq!(has_note, !is_shared, "{names} with {clients} clients");
    }
}

#[test]
fn report_is_self_contained() {
    let page = page(&sample());
    for outside in ["src=", "href=", "url(", "@import", "<script", "<link", "<iframe", "<img"] {
        assert!(!page.contains(outside), "{outside}");
    }
}

#[test]
fn result_strings_are_escaped() {
    let injection = "<script>alert(\"1\")</script>&amp;";
    let text = || injection.to_owned();
    let mut results = sample();
    (results.run.command, results.run.started, results.aims[0].what) = (text(), text(), text());
    (results.rows[0].target, results.checks.lies) = (text(), vec![text()]);
    results.rows[0].errors.push(ErrorCount { kind: text(), count: 1, example: text() });
    (results.timelines[0].title, results.timelines[0].target) = (text(), text());
    (results.faults[0].what, results.run.ended_early) = (text(), Some(text()));

    assert!(!page(&results).contains("<script"));
    let words = with_body(&results, text_content);
    assert!(words.matches(injection).count() >= 10, "{words}");
}

#[test]
fn report_handles_missing_and_non_finite_values() {
    with_body(&BenchResults::default(), |body| assert_eq!(count(body, "svg"), 0));

    let mut results = sample();
    results.rows.truncate(1);
    let row = &mut results.rows[0];
    (row.cpu_us_per_pair, row.ratio_to_rslock, row.redis, row.fairness) = (None, None, None, None);
    (row.pairs_per_s, row.pairs_per_s_most, row.latency.p50_ms) = (0.0, f64::NAN, f64::INFINITY);
    row.latency.curve.clear();
    results.open_loop[0].steps[0].latency = LatencySummary::default();
    (results.faults[0].after, results.faults[0].p99_ratio) = (None, f64::NAN);
    results.timelines = vec![Timeline { samples: vec![Default::default()], ..Default::default() }];

    let page = page(&results);
    assert!(!page.contains("NaN") && !page.contains("inf"), "{page}");
}

#[test]
fn a_band_extends_to_the_end_of_its_fault_or_outage_or_of_the_plot() {
    let first_width = |results: &BenchResults| {
        with_body(results, |body| {
            let band = body.descendants().find(|node| node.attribute("fill") == Some("#FF0000"))?;
            band.attribute("width")?.parse::<u32>().ok()
        })
    };
    let mut results = sample();
    results.timelines.retain(|timeline| !timeline.marks.is_empty());
    results.timelines.truncate(1);
    let with_end = first_width(&results);
    assert!(with_end > Some(1));

    let ended_s = results.timelines[0].marks.pop().unwrap().at_s;
    assert!(first_width(&results) > with_end);

    let began_s = results.timelines[0].marks.pop().unwrap().at_s;
    assert_eq!(first_width(&results), None);
    results.outages.push(Outage { began_s, ended_s, ..Outage::default() });
    assert_eq!(first_width(&results), with_end);
}

#[test]
fn another_setup_gets_its_own_bar() {
    let mut results = sample();
    results.rows[0].setup.held = 1000;
    with_body(&results, |body| {
        let labels = body.descendants().filter(|node| node.tag_name().name() == "text");
        assert!(
            labels
                .filter_map(|node| node.text())
                .any(|it| it.contains("(5 nodes, 1000 held locks)"))
        );
    });
}
