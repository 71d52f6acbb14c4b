//! Parses TOML files and describes their syntax errors.

use std::fmt;

/// The position and cause of a TOML syntax error. It never quotes the file, which may contain
/// secrets.
#[derive(Debug)]
pub struct TomlError {
    /// The line number, starting at 1.
    pub line: usize,
    /// The position in the line in characters, starting at 1.
    pub column: usize,
    message: String,
    /// The name of a character in the line that looks like valid syntax but is not.
    lookalike: Option<&'static str>,
}

/// Parses the text of a TOML file.
pub fn parse(text: &str) -> Result<toml::Table, TomlError> {
    text.parse().map_err(|error: toml::de::Error| {
        let before = &text[..error.span().map_or(0, |span| span.start.min(text.len()))];
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        let line = text[line_start..].lines().next().unwrap_or_default();
        TomlError {
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
            message: error.message().to_owned(),
            lookalike: line.chars().find_map(lookalike_name),
        }
    })
}

/// Names the characters that web pages and word processors put into copied text.
fn lookalike_name(character: char) -> Option<&'static str> {
    match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a no-break space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => Some("an invisible character"),
        '\u{2018}'..='\u{201f}' => Some("a typographic quotation mark"),
        _ if character.is_whitespace() && !character.is_ascii() => Some("a non-ASCII space"),
        _ => None,
    }
}

/// Formats the cause without the position.
impl fmt::Display for TomlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(name) = self.lookalike {
            write!(f, "; the line contains {name}, so retype it")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_lookalike_characters_in_their_own_line() {
        for (line, name) in [
            ("password\u{a0}= \"hush\"", "no-break space"),
            ("\u{a0}\u{a0}password = \"hush\"", "no-break space"),
            ("password = \"hush\"\u{200b}", "invisible character"),
            ("password = \u{201c}hush\u{201d}", "typographic quotation mark"),
            ("password =\u{3000}\"hush\"", "non-ASCII space"),
        ] {
            let error = parse(&format!("[nodes]\n{line}\n")).unwrap_err();
            let message = error.to_string();
            assert!(message.contains(name) && !message.contains("hush"), "{line}: {message}");
            assert_eq!(error.line, 2, "{line}");
        }
        assert_eq!(parse("a = \"\u{a0}\"\nb = hush\n").unwrap_err().lookalike, None);
    }
}
