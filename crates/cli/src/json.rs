//! Builds the objects that the commands print with `--output json`.

use std::time::SystemTime;

use redlockd_format::job::RunResult;
use serde_json::{Map, Value};

/// A JSON object whose keys keep the order in which they were added.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct JsonObject(Map<String, Value>);

impl JsonObject {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Adds a field. A value of `None` becomes `null`.
    pub(crate) fn field(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    /// Adds a string field.
    pub(crate) fn text(self, key: &str, text: &str) -> Self {
        self.field(key, text)
    }

    /// Adds an array field.
    pub(crate) fn list(self, key: &str, items: impl IntoIterator<Item = impl Into<Value>>) -> Self {
        self.field(key, Value::from_iter(items))
    }

    /// Adds a duration in whole milliseconds. An absent or negative duration becomes 0.
    pub(crate) fn millis(self, key: &str, duration: Option<prost_types::Duration>) -> Self {
        self.field(key, duration.map_or(0, millis))
    }

    /// Adds a lease's `reason`. The reason of a job's marker is decoded, and may add
    /// `period_ends_at`.
    pub(crate) fn reason(self, reason: &str) -> Self {
        let result = RunResult::parse(reason).filter(|result| result.period_end.is_some());
        let Some(result) = result else { return self.text("reason", reason) };
        self.field("reason", result.to_string())
            .optional("period_ends_at", result.period_end.map(timestamp))
    }

    /// Adds a field unless `value` is `None`.
    pub(crate) fn optional(self, key: &str, value: Option<impl Into<Value>>) -> Self {
        match value {
            Some(value) => self.field(key, value),
            None => self,
        }
    }

    /// Adds a field unless it has the default value of its type, such as 0 or `false`.
    pub(crate) fn unless_default<T: Default + PartialEq + Into<Value>>(
        self,
        key: &str,
        value: T,
    ) -> Self {
        if value == T::default() { self } else { self.field(key, value) }
    }

    /// Adds all fields of `other`, if there is one.
    pub(crate) fn merge(mut self, other: Option<Self>) -> Self {
        self.0.extend(other.unwrap_or_default().0);
        self
    }
}

impl From<JsonObject> for Value {
    fn from(object: JsonObject) -> Self {
        Self::Object(object.0)
    }
}

/// Formats a time in UTC and in whole seconds, such as `2026-12-27T02:04:41Z`.
pub(crate) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Converts a protobuf duration to whole milliseconds, rounding down. Returns 0 if it is negative.
pub(crate) fn millis(duration: prost_types::Duration) -> u64 {
    u64::try_from(redlock_proto::duration(Some(duration)).as_millis()).unwrap_or(u64::MAX)
}
