//! The report section that lists failed operations by measurement and error category.

use crate::report::labels::failures;
use crate::results::ErrorCount;

use super::super::HtmlReport;
use super::super::markup::HtmlBuilder;
use super::super::numbers::format_integer;
use super::super::table;
use super::heading;

impl HtmlReport<'_> {
    pub(in super::super) fn errors(&self, page: &mut HtmlBuilder) {
        let rows: Vec<Vec<String>> = failures(self.results).into_iter().map(cells).collect();
        if rows.is_empty() {
            return;
        }

        heading(
            page,
            "Errors",
            "Failed operations by category, with the first error message of each category.",
        );
        page.tag("div", &[("class", &"words")], |page| {
            table::draw(page, &["measurement", "category", "count", "first error"], &rows)
        });
    }
}

fn cells((place, error): (String, &ErrorCount)) -> Vec<String> {
    vec![place, error.kind.clone(), format_integer(error.count as f64), error.example.clone()]
}
