//! Measures, pads and truncates text in terminal columns.
//!
//! A character count is not a width: East Asian characters take two columns, combining marks take
//! none, and unprintable characters are printed as escape sequences.

use redlock_types::text;
use unicode_width::UnicodeWidthStr;

/// Suffix that marks truncated text.
const ELLIPSIS: &str = "..";

/// Returns the number of terminal columns that `text` takes once unprintable characters are
/// escaped.
pub(crate) fn display_width(text: &str) -> usize {
    text::visible(text).width()
}

/// Appends spaces until `text` takes at least `width` columns.
pub fn pad(text: &str, width: usize) -> String {
    text.to_owned() + &" ".repeat(width.saturating_sub(display_width(text)))
}

/// Escapes unprintable characters in `text` and truncates it to at most `width` terminal columns.
///
/// Truncated text ends in `..`, so `width` must be at least 2. Combining marks stay with their base
/// character.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    let text = text::visible(text);
    if text.width() <= width {
        return text.into_owned();
    }
    // Measure whole prefixes, because a variation selector changes the width of its base character.
    let prefixes = text.char_indices().map(|(end, _)| &text[..end]);
    let kept = prefixes
        .take_while(|prefix| prefix.width() + ELLIPSIS.len() <= width)
        .last()
        .unwrap_or_default();
    format!("{kept}{ELLIPSIS}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn width_counts_terminal_columns() {
        assert_eq!(
            ["abc", "注文/1", "e\u{301}", "🔒", "a\n", "\u{202e}"].map(display_width),
            [3, 6, 1, 2, 3, 8]
        );
    }

    #[test]
    fn padding_counts_terminal_columns() {
        assert_eq!(
            ["注文", "e\u{301}", "too long"].map(|text| pad(text, 5)),
            ["注文 ", "e\u{301}    ", "too long"]
        );
    }

    #[test]
    fn truncation_keeps_characters_whole() {
        assert_eq!(truncate("東京倉庫", 8), "東京倉庫");
        assert_eq!(truncate("東京倉庫", 7), "東京..");
        assert_eq!(truncate(&"e\u{301}".repeat(5), 4), "e\u{301}e\u{301}..");
        assert_eq!(truncate("a\nb", 4), "a\\nb");
    }

    proptest! {
        #[test]
        fn truncated_text_is_a_prefix_that_fits(text in "(.|[注🔒❤\u{301}\u{fe0f}]){0,40}", width in 2..60_usize) {
            let (whole, short) = (text::visible(&text), truncate(&text, width));
            prop_assert!(display_width(&short) <= width, "{short}");
            prop_assert!(short == whole || whole.starts_with(short.strip_suffix(ELLIPSIS).unwrap()), "{short}");
        }
    }
}
