//! Plain-text tables that wrap or truncate their rows to fit an 80-column terminal where possible.

use redlock_types::text;
use textwrap::{Options, WordSplitter};

use crate::text_width::{display_width, truncate};

/// Maximum line width, chosen to fit terminals, emails and tickets.
pub(crate) const WIDTH: usize = 80;

/// Horizontal alignment of the cells in a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alignment {
    /// Left-aligned, for text.
    Left,
    /// Right-aligned, for numbers.
    Right,
}

/// How to display a table cell that is wider than its column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CellOverflow {
    Wrap,
    Truncate,
}

/// A table layout: the width and alignment of each column. Columns are separated by one space, and
/// an implicit last column takes the remaining width.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Table<'a> {
    columns: &'a [(usize, Alignment)],
    overflow: CellOverflow,
}

impl<'a> Table<'a> {
    /// Creates a table layout that wraps long rows onto more lines instead of truncating them.
    ///
    /// Lock names therefore stay complete and can be copied. If a cell overflows its column, the
    /// rest of the row moves to the next line. The last column is word-wrapped.
    pub(crate) const fn wrapping(columns: &'a [(usize, Alignment)]) -> Self {
        Self { columns, overflow: CellOverflow::Wrap }
    }

    /// Creates a table that truncates each cell to its column, so that every row is one line.
    pub(crate) const fn truncating(columns: &'a [(usize, Alignment)]) -> Self {
        Self { columns, overflow: CellOverflow::Truncate }
    }

    /// Formats a row and escapes its unprintable characters.
    pub(crate) fn row(self, cells: &[&str]) -> String {
        let mut lines = Vec::new();
        let mut line = String::new();
        let mut used = 0;
        let mut start = 0;

        for (number, cell) in cells.iter().enumerate() {
            let (width, alignment) = match self.columns.get(number) {
                Some(column) => *column,
                None => (WIDTH.saturating_sub(start), Alignment::Left),
            };
            let cell = match self.overflow {
                CellOverflow::Wrap => text::visible(cell).into_owned(),
                CellOverflow::Truncate => truncate(cell, width),
            };
            let length = display_width(&cell);

            if !cell.is_empty() {
                let is_last = number >= self.columns.len();
                let mut begin = match alignment {
                    Alignment::Left => start,
                    Alignment::Right => start + width.saturating_sub(length),
                };
                if !is_last && self.overflow == CellOverflow::Wrap {
                    begin = fit_start_column(begin, length, WIDTH);
                }

                if used > 0 && used >= begin {
                    lines.push(std::mem::take(&mut line));
                    used = 0;
                }

                line.extend(std::iter::repeat_n(' ', begin - used));
                line += &if is_last { wrapped(&cell, begin) } else { cell };
                used = begin + length;
            }
            start += width + 1;
        }

        lines.push(line);
        lines.iter().flat_map(|line| line.lines()).map(str::trim_end).collect::<Vec<_>>().join("\n")
    }
}

/// Returns the indent at which text that is `length` columns wide still fits on the line.
///
/// This is `begin`, unless the text must start further left to fit in `width` columns.
fn fit_start_column(begin: usize, length: usize, width: usize) -> usize {
    begin.min(width.saturating_sub(length))
}

/// Word-wraps text that starts at column `begin`, indenting continuation lines to that column.
pub(crate) fn wrapped(text: &str, begin: usize) -> String {
    wrapped_to(text, begin, WIDTH)
}

/// Word-wraps text like [`wrapped`], for lines of `width` columns.
pub(crate) fn wrapped_to(text: &str, begin: usize, width: usize) -> String {
    // Names and addresses stay whole, so that they can be copied.
    let options = Options::new(width.saturating_sub(begin))
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation);

    let mut shown = String::new();
    for (number, line) in textwrap::wrap(text, options).iter().enumerate() {
        let indent = fit_start_column(begin, display_width(line), width);
        if number > 0 || indent < begin {
            shown += &format!("\n{:indent$}", "");
        }
        shown += line;
    }
    shown
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TABLE: Table = Table::wrapping(&[(9, Alignment::Left), (5, Alignment::Right)]);
    const TRUNCATING: Table = Table::truncating(TABLE.columns);

    /// Pattern for a word of narrow, wide and combining characters, at most 80 columns wide.
    const MIXED_WORD: &str = "([a-z注文🔒]\u{301}?){1,40}";

    #[test]
    fn long_cell_moves_rest_of_row_to_next_line() {
        assert_eq!(TABLE.row(&["orders/42", "7", "up"]), "orders/42     7 up");
        assert_eq!(
            TABLE.row(&["orders/4200", "7", "up"]),
            "orders/4200   7 up",
            "the cell fits into the padding of the next one"
        );
        assert_eq!(
            TABLE.row(&["orders/42000000", "7", "up"]),
            "orders/42000000\n              7 up"
        );
        assert_eq!(TABLE.row(&["orders/42000000", "", ""]), "orders/42000000");
        assert_eq!(TABLE.row(&["a", "1234567", "up"]), "a         1234567\n                up");
        assert_eq!(TABLE.row(&["a\n", "", "b"]), "a\\n             b");
    }

    #[test]
    fn wide_and_combining_characters_keep_columns_aligned() {
        for table in [TABLE, TRUNCATING] {
            assert_eq!(table.row(&["注文/42", "七", "up"]), "注文/42      七 up");
            assert_eq!(table.row(&["cafe\u{301}", "7", "up"]), "cafe\u{301}          7 up");
        }
    }

    #[test]
    fn truncating_table_shortens_long_cells() {
        assert_eq!(TRUNCATING.row(&["orders/42000000", "1234567", "up"]), "orders/.. 123.. up");
        assert_eq!(TRUNCATING.row(&["注文東京倉庫", "7", "up"]), "注文東..      7 up");
    }

    #[test]
    fn text_wraps_at_terminal_columns() {
        let (wide, long) = ("注".repeat(20), "a".repeat(90));
        assert_eq!(wrapped(&format!("{wide} {wide}"), 2), format!("{wide}\n  {wide}"));
        assert_eq!(wrapped(&long, 0), long, "a long first word must not leave an empty line");
    }

    proptest! {
        #[test]
        fn wrapping_keeps_wide_text_and_fits_the_width(name in MIXED_WORD, words in prop::collection::vec(MIXED_WORD, 0..10)) {
            let row = TABLE.row(&[&name, "7", &words.join(" ")]);
            prop_assert!(row.lines().all(|line| display_width(line) <= WIDTH), "{row}");
            let all = [vec![name, "7".to_owned()], words].concat();
            prop_assert_eq!(row.split_whitespace().collect::<Vec<_>>(), all);
        }

        #[test]
        fn truncated_rows_are_one_aligned_line(name in MIXED_WORD, count in MIXED_WORD, rest in MIXED_WORD) {
            let row = TRUNCATING.row(&[&name, &count, &format!("|{rest}")]);
            prop_assert!(!row.contains('\n') && display_width(&row) <= WIDTH, "{row}");
            prop_assert_eq!(display_width(row.split_once('|').unwrap().0), 16, "{}", row);
        }

        #[test]
        fn rows_keep_all_text_and_fit_the_width(name in "[a-z/]{1,80}", number: u16, words in prop::collection::vec("[a-z:]{1,80}", 0..20)) {
            let row = TABLE.row(&[&name, &number.to_string(), &words.join(" ")]);
            prop_assert!(row.lines().all(|line| display_width(line) <= WIDTH && line.trim_end() == line), "{row}");
            let all = [vec![name, number.to_string()], words].concat();
            prop_assert_eq!(row.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), all);
        }
    }
}
