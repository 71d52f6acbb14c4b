//! A builder for HTML and SVG that closes every element and escapes all text and attribute values.

use std::fmt::{Display, Write};

/// The attributes of an element, as name and value pairs.
pub type Attributes<'a> = [(&'a str, &'a dyn Display)];

/// An HTML document being built.
#[derive(Debug, Default)]
pub struct HtmlBuilder(String);

impl HtmlBuilder {
    /// Appends an element whose children are written by `inside`.
    pub fn tag(&mut self, name: &str, attributes: &Attributes<'_>, inside: impl FnOnce(&mut Self)) {
        self.begin(name, attributes);
        self.0.push('>');
        inside(self);
        // Writing to a `String` cannot fail.
        let _ = write!(self.0, "</{name}>");
    }

    /// Appends an element that contains only text.
    pub fn leaf(&mut self, name: &str, attributes: &Attributes<'_>, text: impl Display) {
        self.tag(name, attributes, |inside| inside.text(text));
    }

    /// Appends a self-closing element, such as `input`.
    pub fn void(&mut self, name: &str, attributes: &Attributes<'_>) {
        self.begin(name, attributes);
        self.0.push_str("/>");
    }

    /// Appends text, escaping it.
    pub fn text(&mut self, text: impl Display) {
        let _ = write!(EscapingWriter(&mut self.0), "{text}");
    }

    /// Appends a `style` element. The CSS is not escaped and must not contain `<` or `&`.
    pub fn style(&mut self, css: &'static str) {
        self.verbatim("style", css);
    }

    /// Appends a `script` element. The script is not escaped and must not contain `<` or `&`.
    pub fn script(&mut self, script: &'static str) {
        self.verbatim("script", script);
    }

    fn verbatim(&mut self, name: &str, text: &'static str) {
        debug_assert!(
            !text.contains(['<', '&']),
            "inline CSS and scripts must not contain `<` or `&`"
        );
        let _ = write!(self.0, "<{name}>{text}</{name}>");
    }

    /// Returns the finished document, with its doctype.
    pub fn finish(self) -> String {
        format!("<!DOCTYPE html>\n{}\n", self.0)
    }

    fn begin(&mut self, name: &str, attributes: &Attributes<'_>) {
        let _ = write!(self.0, "<{name}");
        for (name, value) in attributes {
            let _ = write!(self.0, " {name}=\"");
            let _ = write!(EscapingWriter(&mut self.0), "{value}");
            self.0.push('"');
        }
    }
}

/// A writer that HTML-escapes text as it appends it to a string.
struct EscapingWriter<'a>(&'a mut String);

impl Write for EscapingWriter<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for character in text.chars() {
            match character {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                // These control characters are not allowed in a document, even as character
                // references.
                '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' => self.0.push('\u{fffd}'),
                other => self.0.push(other),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_attributes_are_escaped() {
        let mut markup = HtmlBuilder::default();
        markup.tag("p", &[("title", &"a \"b\" & c")], |p| p.text("<script>\u{1}1 > 0 & more"));
        markup.void("br", &[]);
        assert_eq!(
            markup.finish(),
            "<!DOCTYPE html>\n<p title=\"a &quot;b&quot; &amp; c\">&lt;script&gt;\u{fffd}1 &gt; 0 \
             &amp; more</p><br/>\n"
        );
    }
}
