//! Formats the results of the contention benchmarks as Markdown tables.

use std::fmt;

use crate::driver::contenders::ContentionStats;
pub use crate::report::labels::number;
use crate::report::table::markdown;

/// The maximum number of failure messages in the report.
const MAX_FAILURE_EXAMPLES: usize = 10;

/// The tables, goal metrics and failures collected from the contention benchmarks.
#[derive(Debug, Default)]
pub struct ContentionReport {
    tables: Vec<ResultTable>,
    figures: Vec<GoalMetric>,
    /// The number of failed requests, safety violations and checks that found leftover keys.
    pub failures: u64,
    failure_examples: Vec<String>,
}

/// A titled table of benchmark results.
#[derive(Debug)]
pub struct ResultTable {
    pub title: String,
    pub head: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
}

/// A measured value and the goal that it should meet.
#[derive(Debug)]
pub struct GoalMetric {
    pub description: String,
    pub goal: GoalThreshold,
    pub measured: f64,
}

/// The threshold that a measured value must satisfy to meet its goal.
#[derive(Clone, Copy, Debug)]
pub enum GoalThreshold {
    AtLeast(f64),
    AtMost(f64),
    Below(f64),
}

impl GoalThreshold {
    fn is_met_by(self, measured: f64) -> bool {
        match self {
            Self::AtLeast(bound) => measured >= bound,
            Self::AtMost(bound) => measured <= bound,
            Self::Below(bound) => measured < bound,
        }
    }
}

impl fmt::Display for GoalThreshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(f, "at least {bound}"),
            Self::AtMost(bound) => write!(f, "at most {bound}"),
            Self::Below(bound) => write!(f, "below {bound}"),
        }
    }
}

impl ContentionReport {
    /// Adds a result table and the goal metrics calculated from it.
    pub fn add(&mut self, table: ResultTable, figures: impl IntoIterator<Item = GoalMetric>) {
        self.tables.push(table);
        self.figures.extend(figures);
    }

    /// Adds the failures from one measurement window.
    pub fn count_failures(&mut self, stats: &ContentionStats) {
        self.failures += stats.failures;
        self.keep_examples(&stats.failure_examples);
    }

    /// Records one failure with its message.
    pub fn record_failure(&mut self, message: String) {
        self.failures += 1;
        self.keep_examples(&[message]);
    }

    fn keep_examples(&mut self, failures: &[String]) {
        let remaining = MAX_FAILURE_EXAMPLES.saturating_sub(self.failure_examples.len());
        self.failure_examples.extend(failures.iter().take(remaining).cloned());
    }

    /// Renders the report as Markdown.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for table in &self.tables {
            text += &format!("{}\n\n{}\n", table.title, markdown(1, &table.head, &table.rows));
        }

        if !self.figures.is_empty() {
            let rows: Vec<Vec<String>> = self.figures.iter().map(GoalMetric::cells).collect();
            text +=
                &format!("Goals\n\n{}", markdown(1, &["metric", "goal", "measured", ""], &rows));
        }

        if self.failures > 0 {
            text += &format!("\n{} FAILURES, including:\n", self.failures);
            for example in &self.failure_examples {
                text += &format!("  {example}\n");
            }
        }
        text
    }
}

impl GoalMetric {
    fn cells(&self) -> Vec<String> {
        let met = if self.goal.is_met_by(self.measured) { "met" } else { "missed" };
        vec![self.description.clone(), self.goal.to_string(), number(self.measured), met.to_owned()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_below_thresholds_exclude_their_bound() {
        assert!(
            GoalThreshold::AtLeast(3.0).is_met_by(3.0)
                && !GoalThreshold::AtLeast(3.0).is_met_by(2.9)
        );
        assert!(
            GoalThreshold::AtMost(1.1).is_met_by(1.1) && !GoalThreshold::AtMost(1.1).is_met_by(1.2)
        );
        assert!(
            GoalThreshold::Below(100.0).is_met_by(99.9)
                && !GoalThreshold::Below(100.0).is_met_by(100.0)
        );
        for aim in
            [GoalThreshold::AtLeast(1.0), GoalThreshold::AtMost(1.0), GoalThreshold::Below(1.0)]
        {
            assert!(!aim.is_met_by(f64::NAN), "NaN never meets a goal");
        }
    }

    #[test]
    fn report_shows_goal_and_measured_value() {
        let mut report = ContentionReport::default();
        let table = ResultTable {
            title: "T".to_owned(),
            head: vec!["a", "b"],
            rows: vec![vec!["long".to_owned(), "1".to_owned()]],
        };
        let figure = GoalMetric {
            description: "ratio".to_owned(),
            goal: GoalThreshold::AtMost(1.5),
            measured: 1.234,
        };
        report.add(table, [figure]);
        let text = "T\n\n\
                    | a    |   b |\n\
                    | ---- | --: |\n\
                    | long |   1 |\n\
                    \nGoals\n\n\
                    | metric |        goal | measured |     |\n\
                    | ------ | ----------: | -------: | --: |\n\
                    | ratio  | at most 1.5 |     1.23 | met |\n";
        assert_eq!(report.text(), text);
        report.record_failure("violation".to_owned());
        assert!(report.text().ends_with("\n1 FAILURES, including:\n  violation\n"));
    }
}
