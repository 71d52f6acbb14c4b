//! Parses TOML files and describes their syntax errors.

use std::fmt;

/// The position and cause of a TOML syntax error. It never quotes the file, which may contain
/// secrets.
#[derive(Debug)]
pub struct TomlError {
    /// The line number, starting at 1.
    line: usize,
    /// The position in the line in characters, starting at 1.
    column: usize,
    message: String,
}

/// Parses the text of a TOML file.
pub fn parse(text: &str) -> Result<toml::Table, TomlError> {
    text.parse().map_err(|error: toml::de::Error| {
        let before = &text[..error.span().map_or(0, |span| span.start.min(text.len()))];
        TomlError {
            line: before.matches('\n').count() + 1,
            column: before.chars().rev().take_while(|character| *character != '\n').count() + 1,
            message: error.message().to_owned(),
        }
    })
}

impl fmt::Display for TomlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}: {}", self.line, self.column, self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_locate_a_pasted_character_without_quoting_the_line() {
        for (line, column) in [
            ("\u{a0}\u{a0}password = \"hush\"", 1),
            ("password = \"hush\"\u{200b}", 18),
            ("password = \u{201c}hush\u{201d}", 12),
            ("password = hush", 12),
        ] {
            let message = parse(&format!("[nodes] # é\n{line}\n")).unwrap_err().to_string();
            assert!(message.starts_with(&format!("line 2, column {column}: ")), "{message}");
            assert!(!message.contains("hush"), "{message}");
        }
    }
}
