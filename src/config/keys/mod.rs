//! The types that describe a configuration key. [`settings`] declares the keys.

use std::ops::Deref;

use redlock_types::text;

pub(super) mod parse;
pub(crate) mod settings;

use parse::InvalidValue;
pub use settings::KEYS;

/// A configuration key whose value has the type `T`.
pub(crate) struct Setting<T> {
    pub key: Key,
    pub(super) parser: Parser<T>,
}

/// The function that validates and converts a value.
pub(super) enum Parser<T> {
    /// A parser for the whole value.
    Text(fn(&str) -> Result<T, InvalidValue>),
    /// A parser for the entries of a TOML array or a comma-separated list.
    Entries(fn(&[&str]) -> Result<T, InvalidValue>),
}

impl<T> Deref for Setting<T> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

/// Definition of one configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The key's dotted path in the TOML file, such as `nodes.timeout`.
    pub path: &'static str,
    /// The default value in text form, or empty if there is none.
    default: &'static str,
    pub(super) shape: ConfigValueKind,
    /// Description shown by `--help` and `--print-config`.
    pub help: &'static str,
    pub(super) group_rule: GroupRule,
    /// Whether a new value takes effect without a restart.
    pub(super) is_reloadable: bool,
}

/// The relation between a key's top-level value and its value in a node group.
///
/// A group can set only keys of the `nodes` and `fencing` tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupRule {
    /// The top-level value applies unless the group sets its own.
    Inherited,
    /// The top-level value applies only to the default group.
    NotInherited,
    /// The value must be the same for all groups.
    Global,
}

/// The kind of value that a key holds, which determines how it is trimmed, printed and masked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigValueKind {
    Text,
    Number,
    List,
    /// Text in which whitespace is significant and the empty string is a valid value.
    Verbatim,
    /// A Redis URL, which may contain a password.
    Url,
    /// A list of Redis URLs, each of which may contain a password.
    Urls,
    /// The URL of a trace collector.
    ///
    /// The URL must not contain credentials. If it does, they are masked when it is printed.
    Collector,
    /// A secret, which has no command-line flag and is never printed.
    Secret,
}

impl ConfigValueKind {
    /// Trims the whitespace that editors, shells and platforms often add around a configuration
    /// value.
    ///
    /// For secrets and verbatim values, only the line ending is removed.
    pub(super) fn clean(self, text: &str) -> &str {
        match self {
            Self::Verbatim | Self::Secret => text::without_line_end(text),
            _ => text::without_margin(text),
        }
    }

    /// Returns whether the raw value might contain a secret and must be left out of error messages.
    pub(super) fn is_secret(self) -> bool {
        matches!(self, Self::Url | Self::Urls | Self::Collector | Self::Secret)
    }
}

impl Key {
    /// The values of the fields that a declaration omits.
    const DEFAULTS: Self = Self {
        path: "",
        default: "",
        shape: ConfigValueKind::Text,
        help: "",
        group_rule: GroupRule::Inherited,
        is_reloadable: false,
    };

    /// Returns the key with this dotted path, or `None` if it is unknown.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.path == path)
    }

    /// Returns the flag name without leading dashes, such as `nodes-timeout`. Secrets have no flag,
    /// because arguments are visible in `ps`.
    pub fn flag(&self) -> Option<String> {
        if self.shape == ConfigValueKind::Secret {
            return None;
        }
        Some(self.path.replace(['.', '_'], "-"))
    }

    /// Returns whether `value` has a Redis URL with credentials.
    pub(crate) fn may_have_password(&self, value: &str) -> bool {
        matches!(self.shape, ConfigValueKind::Url | ConfigValueKind::Urls) && value.contains('@')
    }

    /// Returns the environment variable name, such as `REDLOCKD_NODES_TIMEOUT`.
    pub fn variable(&self) -> String {
        format!("REDLOCKD_{}", self.path.replace('.', "_").to_uppercase())
    }

    /// Returns whether `text` counts as a value for this key.
    ///
    /// An empty string is ignored if the key has a default, unless its kind is `Verbatim`.
    ///
    /// Platforms often set unused environment variables to the empty string, which must not
    /// override a value from the configuration file.
    pub(super) fn accepts(&self, text: &str) -> bool {
        !text.is_empty() || self.default.is_empty() || self.shape == ConfigValueKind::Verbatim
    }

    /// Returns the default value in text form, or an empty string if there is none.
    pub fn default(&self) -> &'static str {
        self.default
    }
}
