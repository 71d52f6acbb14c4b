//! Renders HTML tables with a label column followed by numeric columns.

use super::markup::HtmlBuilder;

/// Writes a table that scrolls horizontally if the screen is too narrow.
pub fn draw(page: &mut HtmlBuilder, columns: &[&str], rows: &[Vec<String>]) {
    page.tag("div", &[("class", &"scroll"), ("tabindex", &"0")], |page| {
        page.tag("table", &[], |table| {
            table.tag("thead", &[], |head| {
                head.tag("tr", &[], |row| columns.iter().for_each(|text| row.leaf("th", &[], text)))
            });
            table.tag("tbody", &[], |body| {
                for cells in rows {
                    body.tag("tr", &[], |row| {
                        cells.iter().for_each(|text| row.leaf("td", &[], text))
                    });
                }
            });
        });
    });
}
