//! Renders HTML tables with a label column followed by numeric columns.

use super::markup::HtmlBuilder;

/// Writes a table that scrolls horizontally if the screen is too narrow.
pub fn draw(page: &mut HtmlBuilder, columns: &[&str], rows: &[Vec<String>]) {
    page.tag("div", &[("class", &"scroll"), ("tabindex", &"0")], |page| {
        page.tag("table", &[], |table| {
            table.tag("thead", &[], |head| draw_row(head, "th", columns));
            table.tag("tbody", &[], |body| {
                for cells in rows {
                    draw_row(body, "td", cells);
                }
            });
        });
    });
}

fn draw_row(section: &mut HtmlBuilder, cell_tag: &'static str, cells: &[impl AsRef<str>]) {
    section.tag("tr", &[], |row| {
        for text in cells {
            row.leaf(cell_tag, &[], text.as_ref());
        }
    });
}
