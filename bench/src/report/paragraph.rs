//! The unit of text from which both reports build their summary.

/// A sentence, followed by a list of details.
pub struct Paragraph {
    pub text: String,
    pub items: Vec<String>,
}

impl Paragraph {
    pub(super) fn new(text: impl Into<String>, items: Vec<String>) -> Self {
        Self { text: text.into(), items }
    }
}
