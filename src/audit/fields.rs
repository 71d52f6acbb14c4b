//! What a line says, as it will stand in the file: one piece of memory, where a value for each fact would be a dozen for each lease.

use serde_json::Value;

use super::Facts;

/// Enough for the line of a lease with a usual name.
const ROOM: usize = 256;

/// Members of a JSON object, with a comma before each. Their names are words of ours, with nothing to escape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fields(Vec<u8>);

impl Fields {
    /// The same, with room for more.
    pub fn and(&self) -> Self {
        let mut bytes = Vec::with_capacity(ROOM);
        bytes.extend_from_slice(&self.0);
        Self(bytes)
    }

    /// With one more, a text.
    pub fn text(mut self, name: &'static str, text: &str) -> Self {
        // Memory takes everything.
        let _ = serde_json::to_writer(self.named(name), text);
        self
    }

    /// With one more of any kind.
    pub fn value(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        let _ = serde_json::to_writer(self.named(name), &value.into());
        self
    }

    fn named(&mut self, name: &'static str) -> &mut Vec<u8> {
        [",\"", name, "\":"].iter().for_each(|part| self.0.extend_from_slice(part.as_bytes()));
        &mut self.0
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<Facts> for Fields {
    fn from(facts: Facts) -> Self {
        facts.into_iter().fold(Self::default(), |fields, (name, value)| fields.value(name, value))
    }
}
