//! Lays out Markdown tables that fit a terminal.

use crate::output::{MAX_WIDTH, wrap};

/// The width below which a column's cells are not wrapped.
const MIN_WRAPPED_WIDTH: usize = 24;

/// The cell for a value that was not measured.
pub const MISSING: &str = "-";

#[derive(Clone)]
struct Column<'a> {
    /// The heading, followed by one cell for each row.
    cells: Vec<&'a str>,
    width: usize,
}

impl<'a> Column<'a> {
    fn new(cells: Vec<&'a str>) -> Self {
        let width = cells.iter().map(|cell| cell.chars().count()).fold(3, usize::max);
        Self { cells, width }
    }
}

/// Formats a table whose first `labels` columns identify a row.
///
/// If the table is too wide, long cells are wrapped. Columns that still do not fit continue in
/// another table, which repeats the labels.
pub fn markdown(labels: usize, head: &[&str], rows: &[Vec<String>]) -> String {
    let mut tables = Vec::new();
    let mut columns = Vec::new();
    for (index, heading) in head.iter().enumerate() {
        let cells = rows.iter().map(|row| row.get(index).map_or("", String::as_str));
        let column = Column::new(std::iter::once(*heading).chain(cells).collect());

        let narrowest =
            columns.iter().chain([&column]).map(|column| column.width.min(MIN_WRAPPED_WIDTH));
        if table_width(narrowest) > MAX_WIDTH {
            tables.push(draw(columns.clone()));
            columns.truncate(labels);
        }
        columns.push(column);
    }

    tables.push(draw(columns));
    tables.join("\n")
}

fn table_width(column_widths: impl Iterator<Item = usize>) -> usize {
    column_widths.map(|width| width + " | ".len()).sum::<usize>() + 1
}

fn draw(mut columns: Vec<Column<'_>>) -> String {
    while table_width(columns.iter().map(|column| column.width)) > MAX_WIDTH
        && let Some(widest) = columns.iter_mut().max_by_key(|column| column.width)
    {
        widest.width -= 1;
    }

    let mut text = draw_row(&columns, 0);
    for (index, column) in columns.iter().enumerate() {
        let alignment = if index == 0 { '-' } else { ':' };
        text += &format!("| {}{alignment} ", "-".repeat(column.width - 1));
    }
    text += "|\n";

    for row in 1..columns[0].cells.len() {
        text += &draw_row(&columns, row);
    }
    text
}

/// Draws the lines of one row. The first column is left-aligned, and the others right-aligned.
fn draw_row(columns: &[Column<'_>], row: usize) -> String {
    let cells: Vec<_> =
        columns.iter().map(|column| wrap(column.cells[row], column.width)).collect();
    let height = cells.iter().map(Vec::len).max().unwrap_or_default();

    let mut text = String::new();
    for line in 0..height {
        for (index, (cell, column)) in cells.iter().zip(columns).enumerate() {
            let part = cell.get(line).unwrap_or(&"");
            let width = column.width;
            text += &match index {
                0 => format!("| {part:<width$} "),
                _ => format!("| {part:>width$} "),
            };
        }
        text += "|\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_table_keeps_every_value_and_repeats_its_label() {
        let values: Vec<String> = (0..12).map(|index| format!("value-{index:02}")).collect();
        let label = format!("label{}", " word".repeat(30));
        let row = [vec![label], values.clone()].concat();
        let head = [&["name"][..], &["figure"; 12]].concat();

        let text = markdown(1, &head, &[row]);
        assert!(text.lines().all(|line| line.len() <= MAX_WIDTH), "{text}");
        assert!(values.iter().all(|value| text.contains(value)), "{text}");
        assert_eq!(text.matches("| label").count(), 2, "{text}");
        assert_eq!(text.matches("word").count(), 60, "{text}");
    }
}
