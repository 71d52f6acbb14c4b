//! Tests that render the sample results as an HTML report and check the parsed document.

use roxmltree::{Document, ParsingOptions};

use super::*;
use crate::results::{
    ErrorCount, PerformanceGoal, Timeline, TimelineEvent, TimelineEventKind, TimelineSample,
};

fn sample() -> BenchResults {
    serde_json::from_str(include_str!("../../../tests/sample-results.json"))
        .expect("the sample results should parse")
}

/// Renders the report, parses it as XML and passes it to `inspect`. Panics if the markup is not
/// well-formed.
fn with_parsed_report<T>(results: &BenchResults, inspect: impl FnOnce(&Document<'_>) -> T) -> T {
    let page = page(results);
    let options = ParsingOptions { allow_dtd: true, ..ParsingOptions::default() };
    let document = Document::parse_with_options(&page, options)
        .unwrap_or_else(|error| panic!("{error}\n{page}"));
    inspect(&document)
}

/// Returns all text content of the document except the style sheet.
fn text_content(document: &Document<'_>) -> String {
    let texts = document.descendants().filter(|node| {
        node.is_text() && node.parent().is_none_or(|parent| !parent.has_tag_name("style"))
    });
    texts.filter_map(|node| node.text()).collect::<Vec<_>>().join("\n")
}

fn count(document: &Document<'_>, tag: &str) -> usize {
    document.descendants().filter(|node| node.has_tag_name(tag)).count()
}

#[test]
fn everything_in_the_sample_is_on_its_page() {
    let results = sample();
    with_parsed_report(&results, |document| {
        let words = text_content(document);
        let rows = results.rows.iter().map(|row| &row.target);
        let aims = results.aims.iter().map(|aim| &aim.what);
        let faults = results.faults.iter().map(|fault| &fault.what);
        let titles = results.timelines.iter().map(|timeline| &timeline.title);
        let mut seen = 0;
        for text in rows.chain(aims).chain(faults).chain(titles).chain([&results.run.command]) {
            assert!(words.contains(text.as_str()), "{text} is not on the page");
            seen += 1;
        }
        assert!(seen > 20, "the sample results contain too few entries for this test");
        let machine = &results.run.machine;
        for text in [
            &machine.cpu_model,
            &machine.kernel,
            "2026-11-23 14:02 UTC",
            "saturation",
            "\u{2713} No safety violations were detected",
            "bytes in/cycle",
        ] {
            assert!(words.contains(text), "{text} is not on the page");
        }
        assert!(
            count(document, "svg") > 15
                && count(document, "polyline") > 20
                && count(document, "table") > 2
        );
    });
}

#[test]
fn first_table_lists_the_goals() {
    let results = sample();
    with_parsed_report(&results, |document| {
        let table = document
            .descendants()
            .find(|node| node.has_tag_name("table"))
            .expect("the report should contain a table");
        let rows: Vec<_> =
            table.descendants().filter(|node| node.has_tag_name("tr")).skip(1).collect();
        assert_eq!(rows.len(), results.aims.len());
        let cells = |row: &roxmltree::Node<'_, '_>| {
            let cells = row.children().filter(|node| node.has_tag_name("td"));
            cells
                .map(|cell| {
                    cell.descendants()
                        .filter_map(|node| node.text().filter(|_| node.is_text()))
                        .collect::<String>()
                })
                .collect::<Vec<_>>()
        };
        let first = &results.aims[0];
        let figures = [first.floor, first.aim, first.measured].map(|figure| {
            format!(
                "{:.2}",
                figure.expect("the first sample goal has both thresholds and a measurement")
            )
        });
        let shown = cells(&rows[0]);
        assert_eq!(shown[0], first.what);
        assert!(
            figures.iter().zip(&shown[1..]).all(|(figure, cell)| cell.contains(figure)),
            "{shown:?}"
        );
        assert_eq!(shown[4], "\u{2713} requirement met");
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
fn ratio_to_rslock_appears_only_if_it_was_measured() {
    let mut results = BenchResults { rows: sample().rows, ..BenchResults::default() };
    assert!(page(&results).contains("vs. rslock"));

    results.rows.retain(|row| row.target != "rslock");
    for row in &mut results.rows {
        row.ratio_to_rslock = None;
    }
    assert!(!page(&results).contains("rslock"));
}

#[test]
fn report_is_self_contained() {
    let page = page(&sample());
    for outside in
        ["://", "src=", "href=", "url(", "@import", "<script", "<link", "<iframe", "<img"]
    {
        assert!(!page.contains(outside), "{outside}");
    }
    assert!(page.contains("prefers-color-scheme: dark") && page.contains("width=device-width"));
}

#[test]
fn result_strings_are_escaped() {
    let injection = "<script>alert(\"1\")</script>&amp;";
    let mut results = sample();
    let text = || injection.to_owned();
    (results.run.command, results.run.machine.cpu_model, results.run.started) =
        (text(), text(), text());
    results.aims.push(PerformanceGoal {
        what: text(),
        unit: text(),
        measured: Some(1.0),
        ..PerformanceGoal::default()
    });
    results.checks.lies.push(text());
    (results.checks.overlaps, results.rows[0].target) = (1, text());
    results.rows[0].errors.push(ErrorCount { kind: text(), count: 1, example: text() });
    (results.timelines[0].title, results.timelines[0].target) = (text(), text());
    results.timelines[0].marks.push(TimelineEvent {
        at_s: 4.0,
        kind: TimelineEventKind::FaultBegins,
        what: text(),
    });
    (results.faults[0].what, results.run.ended_early) = (text(), Some(text()));
    let knee =
        results.open_loop[0].knee.as_mut().expect("the sample results contain a saturation point");
    (knee.rule, results.open_loop[0].arrivals) = (text(), text());
    with_parsed_report(&results, |document| {
        assert_eq!(count(document, "script"), 0);
        let words = text_content(document);
        assert!(words.matches(injection).count() >= 10, "{}", words.matches(injection).count());
        assert!(words.contains("\u{2717} Safety violations detected: 1"));
    });
}

#[test]
fn report_handles_missing_and_non_finite_values() {
    with_parsed_report(&BenchResults::default(), |document| assert_eq!(count(document, "svg"), 0));
    // Remove optional measurements and insert non-finite values.
    let mut results = sample();
    results.aims.clear();
    results.rows.truncate(1);
    let row = &mut results.rows[0];
    (row.cpu_us_per_pair, row.ratio_to_rslock, row.redis, row.fairness) = (None, None, None, None);
    (row.pairs_per_s, row.pairs_per_s_most, row.latency.p50_ms) = (0.0, f64::NAN, f64::INFINITY);
    row.latency.curve.clear();
    results.open_loop[0].steps.truncate(1);
    results.open_loop[0].knee = None;
    results.faults[0].after = None;
    results.faults[0].ended_s = None;
    let sample = TimelineSample { at_s: 3.0, ..TimelineSample::default() };
    results.timelines =
        vec![Timeline { title: "one".to_owned(), samples: vec![sample], ..Timeline::default() }];
    let page = with_parsed_report(&results, |document| {
        document.descendants().for_each(|node| {
            for attribute in node.attributes() {
                assert!(
                    !attribute.value().contains("NaN") && !attribute.value().contains("inf"),
                    "{attribute:?}"
                );
            }
        });
        text_content(document)
    });
    assert!(!page.contains("NaN") && !page.contains("inf "), "{page}");
}

#[test]
fn fault_band_extends_to_fault_end_or_plot_end() {
    let rects = |results: &BenchResults| {
        with_parsed_report(results, |document| {
            let bands =
                document.descendants().filter(|node| node.attribute("class") == Some("band"));
            let rects = bands.flat_map(|band| {
                band.descendants().filter(|node| node.has_tag_name("rect")).collect::<Vec<_>>()
            });
            rects
                .map(|rect| {
                    rect.attribute("width")
                        .and_then(|width| width.parse::<f64>().ok())
                        .expect("a fault band has a numeric width")
                })
                .collect::<Vec<_>>()
        })
    };
    let mut results = sample();
    let marked = results
        .timelines
        .iter_mut()
        .find(|timeline| !timeline.marks.is_empty())
        .expect("the sample results contain a timeline with a fault");
    let ended = marked.marks.clone();
    let open =
        ended.iter().filter(|mark| mark.kind == TimelineEventKind::FaultBegins).cloned().collect();
    let with_end = rects(&results);
    let marked = results
        .timelines
        .iter_mut()
        .find(|timeline| !timeline.marks.is_empty())
        .expect("the sample results contain a timeline with a fault");
    marked.marks = open;
    let without_end = rects(&results);
    assert!(!with_end.is_empty() && with_end.len() == without_end.len());
    assert!(
        with_end.iter().zip(&without_end).all(|(with, without)| *with > 1.0 && without > with),
        "{with_end:?} {without_end:?}"
    );
}

/// Checks that etcd (no nodes) and rslock (no proxy) still appear in the main comparison.
#[test]
fn targets_without_nodes_or_proxies_join_the_main_comparison() {
    let mut results = sample();
    for row in &mut results.rows {
        match row.target.as_str() {
            "etcd" => (row.setup.nodes, row.setup.proxies) = (0, 0),
            "rslock" => row.setup.proxies = 0,
            _ => {}
        }
    }
    let bars = |results: &BenchResults| {
        with_parsed_report(results, |document| {
            document.descendants().filter(|node| node.attribute("class") == Some("bar")).count()
        })
    };
    assert_eq!(bars(&results), bars(&sample()));
    with_parsed_report(&results, |document| {
        assert!(!text_content(document).contains("Other setups"))
    });
}

#[test]
fn other_setups_get_their_own_charts() {
    let mut results = sample();
    let standard = results
        .rows
        .iter()
        .find(|row| row.target == "unary" && row.clients == 64)
        .expect("the sample results contain a unary row with 64 clients")
        .clone();
    for (nodes, held) in [(1, 0), (7, 0), (5, 1_000_000)] {
        let mut row = standard.clone();
        (row.setup.nodes, row.setup.held) = (nodes, held);
        results.rows.push(row);
    }
    with_parsed_report(&results, |document| {
        let words = text_content(document);
        for text in [
            "Other setups",
            "Throughput by nodes: unary, 64 clients",
            "Proxy CPU time by nodes",
            "Throughput by other locks held",
        ] {
            assert!(words.contains(text), "{text} is not on the page");
        }
        assert!(
            words.contains("1,000,000 other locks held"),
            "the setup description should include the number of held locks"
        );
        let of_the_comparison = words.matches("Comparison with").count();
        assert_eq!(of_the_comparison, 3, "expected one comparison chart per client count");
    });
}
