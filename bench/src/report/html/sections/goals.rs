//! The report section that compares the measurements with the project's performance goals.

use crate::results::{GoalDirection, GoalStatus, PerformanceGoal};

use super::super::HtmlReport;
use super::super::markup::HtmlBuilder;
use super::super::numbers::{MISSING_VALUE, format_ratio, with_unit};
use super::heading;

impl HtmlReport<'_> {
    pub(in super::super) fn goals(&self, page: &mut HtmlBuilder) {
        let aims = &self.results.aims;
        if aims.is_empty() {
            return;
        }

        heading(
            page,
            "Performance goals",
            "Each metric with its required value, its stricter goal and the measured value.",
        );
        page.tag("div", &[("class", &"scroll aims"), ("tabindex", &"0")], |page| {
            page.tag("table", &[], |table| {
                table.tag("thead", &[], |head| {
                    head.tag("tr", &[], |row| {
                        for text in ["", "required", "goal", "measured", ""] {
                            row.leaf("th", &[], text);
                        }
                    });
                });
                table.tag("tbody", &[], |body| {
                    for goal in aims {
                        goal_row(body, goal);
                    }
                });
            });
        });
    }
}

fn value_text(goal: &PerformanceGoal, number: f64) -> String {
    if goal.unit.is_empty() { format_ratio(Some(number)) } else { with_unit(number, &goal.unit) }
}

fn bound_text(goal: &PerformanceGoal, bound: Option<f64>) -> String {
    let Some(bound) = bound else { return MISSING_VALUE.to_owned() };
    let operator = match goal.better {
        GoalDirection::Higher => "\u{2265}",
        GoalDirection::Lower => "\u{2264}",
    };
    format!("{operator} {}", value_text(goal, bound))
}

fn goal_row(body: &mut HtmlBuilder, goal: &PerformanceGoal) {
    let format_value = |number| value_text(goal, number);
    let (class, verdict) = match goal.verdict() {
        GoalStatus::GoalMet if goal.aim.is_none() => ("good-text", "\u{2713} met"),
        GoalStatus::GoalMet => ("good-text", "\u{2713} goal met"),
        GoalStatus::RequiredMet if goal.aim.is_none() => ("good-text", "\u{2713} met"),
        GoalStatus::RequiredMet => ("fair-text", "\u{2713} requirement met"),
        GoalStatus::Missed => ("bad-text", "\u{2717} missed"),
        GoalStatus::NotMeasured => ("no-text", "not measured"),
    };

    body.tag("tr", &[], |row| {
        row.leaf("td", &[], &goal.what);
        row.leaf("td", &[], bound_text(goal, goal.floor));
        row.leaf("td", &[], bound_text(goal, goal.aim));
        row.tag("td", &[], |cell| {
            cell.text(goal.measured.map_or_else(|| MISSING_VALUE.to_owned(), format_value));
            if let (Some(least), Some(most)) = (goal.least, goal.most) {
                cell.leaf(
                    "small",
                    &[],
                    format_args!("{} to {}", format_value(least), format_value(most)),
                );
            }
        });
        row.leaf("td", &[("class", &class)], verdict);
    });
}
