//! Tables for people, within 80 columns. Nothing is cut: who reads a name wants to copy it. What is longer than its column has the rest of its row on
//! the next line, and what stands in the last column is wrapped.

use crate::text;

/// What terminals have, and mails and tickets.
pub const WIDTH: usize = 80;

/// At which side of a column its cells stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Texts.
    Left,
    /// Numbers.
    Right,
}

/// The columns of a table, with their widths; a blank stands between them, and the last one has what is left.
#[derive(Clone, Copy, Debug)]
pub struct Table(pub &'static [(usize, Side)]);

impl Table {
    /// A row, as one line or more.
    pub fn row(self, cells: &[&str]) -> String {
        let (mut lines, mut line, mut used, mut start) = (Vec::new(), String::new(), 0, 0);
        for (number, cell) in cells.iter().enumerate() {
            let (width, side) = self.0.get(number).copied().unwrap_or((0, Side::Left));
            let cell = text::visible(cell);
            let length = cell.chars().count();
            if length > 0 {
                let begin = if side == Side::Right { start + width.saturating_sub(length) } else { start };
                let is_last = number >= self.0.len();
                let begin = if is_last { begin } else { fitting(begin, length) };
                if used > 0 && used >= begin {
                    lines.push(std::mem::take(&mut line));
                    used = 0;
                }
                line.extend(std::iter::repeat_n(' ', begin - used));
                line += &if is_last { wrapped(&cell, begin) } else { cell.into_owned() };
                used = begin + length;
            }
            start += width + 1;
        }
        lines.push(line);
        lines.iter().flat_map(|line| line.lines()).map(str::trim_end).collect::<Vec<_>>().join("\n")
    }
}

/// Where a text begins that is so long: further to the left, if there is too little room behind `begin`.
fn fitting(begin: usize, length: usize) -> usize {
    begin.min(WIDTH.saturating_sub(length))
}

/// A text whose first line begins at this column, and the others under it.
pub fn wrapped(text: &str, begin: usize) -> String {
    let (mut shown, mut used) = (String::new(), begin);
    for (number, word) in text.split(' ').enumerate() {
        let (length, blank) = (word.chars().count(), usize::from(number > 0));
        if used + blank + length > WIDTH {
            let begin = fitting(begin, length);
            shown.push('\n');
            shown.extend(std::iter::repeat_n(' ', begin));
            used = begin;
        } else {
            shown.extend(std::iter::repeat_n(' ', blank));
            used += blank;
        }
        shown += word;
        used += length;
    }
    shown
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TABLE: Table = Table(&[(9, Side::Left), (5, Side::Right)]);

    #[test]
    fn long_cells_have_the_rest_of_their_row_on_the_next_line() {
        assert_eq!(TABLE.row(&["orders/42", "7", "up"]), "orders/42     7 up");
        assert_eq!(TABLE.row(&["orders/4200", "7", "up"]), "orders/4200   7 up", "there is room");
        assert_eq!(TABLE.row(&["orders/42000000", "7", "up"]), "orders/42000000\n              7 up");
        assert_eq!(TABLE.row(&["orders/42000000", "", ""]), "orders/42000000");
        assert_eq!(TABLE.row(&["a", "1234567", "up"]), "a         1234567\n                up");
        assert_eq!(TABLE.row(&["a\n", "", "b"]), "a\\n             b");
    }

    proptest! {
        #[test]
        fn nothing_is_lost_and_lines_end_in_time(name in "[a-z/]{1,80}", number: u16, words in prop::collection::vec("[a-z:]{1,80}", 0..20)) {
            let row = TABLE.row(&[&name, &number.to_string(), &words.join(" ")]);
            prop_assert!(row.lines().all(|line| line.chars().count() <= WIDTH && line.trim_end() == line), "{row}");
            let all = [vec![name, number.to_string()], words].concat();
            prop_assert_eq!(row.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), all);
        }
    }
}
