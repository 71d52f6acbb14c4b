//! Formats benchmark results as Markdown tables that are also readable in a terminal.

use super::table::markdown;
use super::{sections, summary};
use crate::results::BenchResults;

/// Formats all results of a run as text, starting with the verdict.
pub fn text(results: &BenchResults) -> String {
    let mut parts = Vec::new();
    for paragraph in summary::paragraphs(results) {
        let items: String = paragraph.items.iter().map(|item| format!("- {item}\n")).collect();
        parts.push(format!("{}\n{items}", paragraph.text));
    }

    for section in sections::all(results) {
        parts.push(section.title + "\n");
        if !section.rows.is_empty() {
            parts.push(markdown(section.labels, &section.head, &section.rows));
        }
        if !section.notes.is_empty() {
            parts.push(section.notes.join("\n") + "\n");
        }
    }
    parts.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::*;

    fn sample() -> BenchResults {
        serde_json::from_str(include_str!("../../tests/sample-results.json")).unwrap()
    }

    #[test]
    fn report_has_all_sections_and_starts_with_the_verdict() {
        let text = text(&sample());
        assert!(text.starts_with("PASSED"), "{text}");
        for part in [
            "Performance goals",
            "- rslock: The rslock library",
            "| unary ",
            "| etcd ",
            "Saturation point: ",
            "1 node of 5",
            "during fault vs. healthy",
            "Checked: ",
            "deadline exceeded",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("VIOLATIONS"));
        for line in text.lines().filter(|line| line.starts_with('|')) {
            assert!(line.len() <= crate::output::MAX_WIDTH, "{line}");
        }
    }

    #[test]
    fn errors_from_every_test_type_are_listed() {
        let errors = |kind: &str| {
            vec![ErrorCount { kind: kind.to_owned(), count: 2, example: "this".to_owned() }]
        };
        let row = ClosedLoopResult {
            target: "unary".to_owned(),
            clients: 1,
            errors: errors("a"),
            ..ClosedLoopResult::default()
        };
        let step = RateStepResult {
            offered_per_s: 50.0,
            errors: errors("b"),
            ..RateStepResult::default()
        };
        let open = OpenLoopResult {
            target: "tonic".to_owned(),
            steps: vec![step],
            ..OpenLoopResult::default()
        };
        let during = FaultPhaseResult { errors: errors("c"), ..FaultPhaseResult::default() };
        let fault = FaultResult {
            target: "stream".to_owned(),
            clients: 8,
            what: "hung".to_owned(),
            during,
            ..FaultResult::default()
        };
        let results = BenchResults {
            rows: vec![row],
            open_loop: vec![open],
            faults: vec![fault],
            ..BenchResults::default()
        };
        let text = text(&results);
        for line in [
            "- unary, 1 client: 2 requests failed (a): this.",
            "- tonic at 50 cycles/s: 2 requests failed (b): this.",
            "- stream, 8 clients, during: hung: 2 requests failed (c): this.",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}: {text}");
        }
    }

    #[test]
    fn a_missed_rate_is_in_the_first_line_unless_a_search_or_an_outage_explains_it() {
        let has_notice = |results: &_| text(results).lines().next().unwrap().contains("--rate");
        let step = RateStepResult { saturated: Some("too slow".to_owned()), ..Default::default() };
        let open = OpenLoopResult { steps: vec![step], ..Default::default() };
        let mut results = BenchResults { open_loop: vec![open], ..Default::default() };
        assert!(has_notice(&results));
        assert!(has_notice(&BenchResults { problems: vec!["x".to_owned()], ..results.clone() }));

        let mut search = results.clone();
        search.open_loop[0].knee = Some(SaturationPoint::default());
        assert!(!has_notice(&search));

        results.open_loop[0].steps[0].disrupted = true;
        assert!(!has_notice(&results));
        let step = &mut results.open_loop[0].steps[0];
        (step.backlog, step.scheduled) = (2, 100);
        assert!(has_notice(&results));
    }

    #[test]
    fn safety_violations_come_first() {
        let mut results = sample();
        (results.checks.keys_left, results.checks.lies) = (2, vec!["2 keys".to_owned()]);
        assert!(text(&results).starts_with("FAILED, with 2 SAFETY VIOLATIONS:\n- 2 keys\n"));
    }

    #[test]
    fn goal_row_shows_thresholds_and_status() {
        let aim = |measured| PerformanceGoal {
            floor: Some(1.3),
            aim: Some(2.0),
            measured,
            ..PerformanceGoal::default()
        };
        let aims = [Some(1.9), None, Some(1.0)].map(aim).into();
        let text = text(&BenchResults { aims, ..BenchResults::default() });
        for row in
            [">= 1.3 | >= 2 |     1.90 | requirement met", "not measured", "1.00 |          MISSED"]
        {
            assert!(text.contains(row), "{text}");
        }
    }

    #[test]
    fn a_single_window_has_no_spread_and_no_ratio_without_rslock() {
        let mut results = BenchResults { rows: sample().rows, ..BenchResults::default() };
        assert!(["min..max", "vs. rslock"].iter().all(|column| text(&results).contains(column)));

        for row in &mut results.rows {
            (row.pairs_per_s_least, row.pairs_per_s_most) = (row.pairs_per_s, row.pairs_per_s);
            row.ratio_to_rslock = None;
        }
        let text = text(&results);
        assert!(!text.contains("min..max") && !text.contains("vs. rslock"), "{text}");
    }
}
