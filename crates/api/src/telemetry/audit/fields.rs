//! Encodes the fields of an audit entry directly as JSON.
//!
//! One buffer per entry avoids about a dozen allocations per lease.

use serde_json::Value;

use super::AuditFields;

/// Initial buffer size in bytes, enough for a lease entry with a typical lock name.
const INITIAL_CAPACITY: usize = 256;

/// The fields of an audit entry, encoded as JSON in the form `,"name":value`.
///
/// Field names are static and are not escaped.
#[derive(Clone, Debug, Default)]
pub(crate) struct JsonEncodedFields(Vec<u8>);

impl JsonEncodedFields {
    /// Returns a copy with spare capacity for more fields.
    pub(crate) fn clone_for_append(&self) -> Self {
        let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
        bytes.extend_from_slice(&self.0);
        Self(bytes)
    }

    /// Appends a string field.
    pub(crate) fn text(mut self, name: &'static str, text: &str) -> Self {
        // Writing to a `Vec` cannot fail.
        let _ = serde_json::to_writer(self.begin_field(name), text);
        self
    }

    /// Appends a field with any JSON value.
    pub(crate) fn value(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        let _ = serde_json::to_writer(self.begin_field(name), &value.into());
        self
    }

    fn begin_field(&mut self, name: &'static str) -> &mut Vec<u8> {
        for part in [",\"", name, "\":"] {
            self.0.extend_from_slice(part.as_bytes());
        }
        &mut self.0
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<AuditFields> for JsonEncodedFields {
    fn from(named_values: AuditFields) -> Self {
        named_values
            .into_iter()
            .fold(Self::default(), |fields, (name, value)| fields.value(name, value))
    }
}
