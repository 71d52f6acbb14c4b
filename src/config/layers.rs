//! Collects raw configuration values from the file, environment variables and flags, and records
//! the source of each.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redlock_types::text;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::address::topology::join_url_entries;
use redlockd_engine::membership::FencingCounterKind;

use super::keys::{ConfigValueKind, KEYS, Key};
use super::trace_export::check_endpoint;
use redlockd_api::toml_syntax;

/// The source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The configuration file at this path.
    File(PathBuf),
    /// The environment variable with this name.
    Variable(String),
    /// The command-line flag with this name.
    Flag(String),
    /// A value set by `redlockd dev`.
    Dev,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "file {}", path.display()),
            Self::Variable(name) => write!(f, "environment {name}"),
            Self::Flag(name) => write!(f, "flag --{name}"),
            Self::Dev => f.write_str("redlockd dev"),
        }
    }
}

/// A configuration error message, which names the key, its value and source, and the expected form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError(pub(super) String);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An unvalidated configuration value: a string or a list of strings.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum RawConfigValue {
    Text(String),
    /// The entries of a TOML array.
    List(Vec<String>),
}

/// Omits the value, which may be a secret.
impl fmt::Debug for RawConfigValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RawValue(..)")
    }
}

impl RawConfigValue {
    pub(super) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => Cow::Borrowed(text),
            Self::List(entries) => Cow::Owned(entries.join(",")),
        }
    }

    pub(super) fn entries(&self) -> Vec<&str> {
        match self {
            Self::Text(text) => text::entries(text),
            Self::List(entries) => entries.iter().flat_map(|entry| text::entries(entry)).collect(),
        }
    }
}

/// Maximum size of the configuration file. Real files are only a few kilobytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Prefix of all redlockd environment variables.
const ENV_PREFIX: &str = "REDLOCKD_";

/// Valid `REDLOCKD_` variables that do not correspond to a configuration key.
const NON_KEY_VARIABLES: [&str; 7] = [
    "REDLOCKD_CONFIG",
    "REDLOCKD_SERVER",
    "REDLOCKD_CA_FILE",
    "REDLOCKD_CERT_FILE",
    "REDLOCKD_KEY_FILE",
    "REDLOCKD_SERVER_NAME",
    "REDLOCKD_TOKEN_FILE",
];

/// Unvalidated configuration values merged from the file, the environment and the flags.
#[derive(Clone, Debug, Default)]
pub struct Layers {
    pub(super) values: BTreeMap<&'static str, (RawConfigValue, Origin)>,
    /// Settings from the `[groups.NAME]` tables, by group name.
    pub(super) groups: BTreeMap<Arc<str>, RawGroupSettings>,
    pub(super) errors: Vec<ConfigError>,
    /// Whether the configuration file could not be read or parsed.
    ///
    /// Its contents are then unknown, so no key is reported as missing.
    pub(super) file_unreadable: bool,
    /// Warnings about ignored settings, such as invalid `OTEL_` variables.
    ///
    /// Unlike errors, they do not prevent startup.
    pub(super) ignored: Vec<String>,
}

/// Unvalidated settings of one `[groups.NAME]` table.
#[derive(Clone, Debug, Default)]
pub(super) struct RawGroupSettings {
    pub prefixes: Vec<String>,
    pub layers: Layers,
}

impl Layers {
    /// Adds the settings from a TOML file, overriding any values that were added earlier.
    pub fn add_file(&mut self, path: &Path) {
        let table = text::read_file(path, MAX_FILE_BYTES).and_then(|text| parse(&text));
        match table {
            Ok(table) => self.add_table("", &table, path),
            Err(why) => {
                self.file_unreadable = true;
                self.error(format!("{}: {why}", path.display()));
            }
        }
    }

    fn add_table(&mut self, prefix: &str, table: &toml::Table, file: &Path) {
        for (name, value) in table {
            let path = format!("{prefix}{name}");
            match value {
                toml::Value::Table(groups) if path == "groups" => self.add_groups(groups, file),
                toml::Value::Table(inner)
                    if KEYS.iter().any(|key| key.path.starts_with(&format!("{path}."))) =>
                {
                    self.add_table(&format!("{path}."), inner, file);
                }
                _ => self.add_toml(&path, value, file),
            }
        }
    }

    pub(super) fn add_toml(&mut self, path: &str, value: &toml::Value, file: &Path) {
        let Some(key) = KEYS.iter().find(|key| key.path == path) else {
            let shown = text::without_credentials(path);
            return self.error(format!(
                "{shown} (file {}) is not a known key; {}",
                file.display(),
                suggest_key(path)
            ));
        };
        match from_toml(value) {
            Some(written) => self.add(key, written, Origin::File(file.to_owned())),
            None => self.error(format!(
                "{path} (file {}): unsupported {} value; expected a string, number, boolean or list of strings",
                file.display(),
                value.type_str()
            )),
        }
    }

    /// Looks up the environment variable of each key with `get` and adds those that are set.
    pub fn add_environment(&mut self, get: impl Fn(&str) -> Option<String>) {
        let names = KEYS.iter().map(Key::variable);
        self.add_variables(
            names.filter_map(|name| Some((OsString::from(&name), get(&name)?.into()))),
        );
    }

    /// Adds the settings from `REDLOCKD_` environment variables. A variable that matches no
    /// configuration key is recorded as an error.
    ///
    /// Such a variable would otherwise silently have no effect.
    pub fn add_variables(&mut self, variables: impl IntoIterator<Item = (OsString, OsString)>) {
        for (name, value) in variables {
            let Some(name) = name.to_str().filter(|name| name.starts_with(ENV_PREFIX)) else {
                continue;
            };
            match (KEYS.iter().find(|key| key.variable() == name), value.into_string()) {
                (Some(key), Ok(value)) => {
                    self.add(key, RawConfigValue::Text(value), Origin::Variable(name.to_owned()))
                }
                (Some(key), Err(_)) => {
                    self.error(format!("{} (environment {name}) is not valid UTF-8", key.path))
                }
                (None, _) if NON_KEY_VARIABLES.contains(&name) || is_platform_variable(name) => {}
                (None, _) => {
                    let path = name[ENV_PREFIX.len()..].to_lowercase();
                    self.error(format!(
                        "environment variable {name} does not match a known key of the configuration; {}",
                        suggest_key(&path)
                    ));
                }
            }
        }
    }

    fn add(&mut self, key: &Key, written: RawConfigValue, origin: Origin) {
        let written = match written {
            RawConfigValue::Text(text) => RawConfigValue::Text(key.shape.clean(&text).to_owned()),
            list @ RawConfigValue::List(_) => list,
        };
        if key.accepts(&written.text()) {
            self.values.insert(key.path, (written, origin));
        }
    }

    /// Returns the unvalidated value of a key, or `None` if it is not set.
    pub fn value(&self, path: &str) -> Option<Cow<'_, str>> {
        self.values.get(path).map(|(written, _)| written.text())
    }

    /// Sets a key unless it is already set.
    pub fn set_default(&mut self, path: &'static str, value: String, origin: Origin) {
        self.values.entry(path).or_insert((RawConfigValue::Text(value), origin));
    }

    /// Sets a key, overriding any earlier value.
    pub fn set(&mut self, path: &'static str, value: String, origin: Origin) {
        KEYS.iter()
            .filter(|key| key.path == path)
            .for_each(|key| self.add(key, RawConfigValue::Text(value.clone()), origin.clone()));
    }

    /// Returns the configuration keys whose values differ between `self` and `others`.
    ///
    /// A difference in any node group is reported as the single key `groups`.
    pub fn changed<'a>(&'a self, others: &'a Self) -> impl Iterator<Item = &'static str> + 'a {
        let is_other = |path: &&str| {
            self.values.get(path).map(|(written, _)| written)
                != others.values.get(path).map(|(written, _)| written)
        };
        KEYS.iter()
            .map(|key| key.path)
            .filter(is_other)
            .chain(self.groups_differ(others).then_some("groups"))
    }

    pub(super) fn ignore(&mut self, text: String) {
        self.ignored.push(text);
    }

    pub(super) fn error(&mut self, text: String) {
        self.errors.push(ConfigError(text));
    }

    /// Returns a key's raw value and source, falling back to its default.
    pub(super) fn raw_value(&self, key: &Key) -> (RawConfigValue, Origin) {
        let has_counter_server = || self.value("fencing.url").is_some_and(|url| !url.is_empty());
        self.values.get(key.path).cloned().unwrap_or_else(|| {
            let default = match key.path {
                "fencing.counter" if has_counter_server() => {
                    FencingCounterKind::Designated.as_str()
                }
                _ => key.default(),
            };
            (RawConfigValue::Text(default.to_owned()), Origin::Default)
        })
    }

    /// Renders every key with its help text, value and source as loadable TOML. Secrets are masked.
    pub fn print(&self) -> String {
        let mut out = String::new();
        let mut table = "";
        for key in KEYS {
            let name = match key.path.split_once('.') {
                Some((new_table, name)) => {
                    if new_table != table {
                        table = new_table;
                        out.push_str(&format!("\n[{table}]\n"));
                    }
                    name
                }
                None => key.path,
            };
            let (mut written, origin) = self.raw_value(key);
            if let Some(max_ttl) =
                self.default_ttl_cap().filter(|_| key.path == "limits.default_ttl")
            {
                written = max_ttl.clone();
            }
            // An explicit empty value overrides a default or an `OTEL_` variable.
            let unset =
                if written.text().is_empty() && origin == Origin::Default { "# " } else { "" };
            out.push_str(&format!(
                "# {}\n{unset}{name} = {}  # {origin}\n",
                key.help,
                as_toml(key, &written, self)
            ));
        }
        out + &self.print_groups()
    }

    /// Returns `limits.max_ttl` if it must also serve as the default TTL.
    ///
    /// That is the case if `limits.default_ttl` is unset and its built-in default exceeds the
    /// maximum.
    fn default_ttl_cap(&self) -> Option<&RawConfigValue> {
        let key = KEYS
            .iter()
            .find(|key| key.path == "limits.default_ttl" && !self.values.contains_key(key.path))?;
        let (max_ttl, _) = self.values.get("limits.max_ttl")?;
        let parse = |text: &str| humantime::parse_duration(text).ok();
        (parse(&max_ttl.text())? < parse(key.default())?).then_some(max_ttl)
    }
}

/// Parses the text of a TOML configuration file. An error gives the line and column.
fn parse(text: &str) -> Result<toml::Table, String> {
    toml_syntax::parse(text)
        .map_err(|error| format!("line {}, column {}: {error}", error.line, error.column))
}

/// Names of `REDLOCKD_` environment variables that container tooling commonly sets. They are not
/// reported as unknown.
///
/// `docker-compose.yml` uses `REDLOCKD_IMAGE`.
const IMAGE_VARIABLES: [&str; 5] =
    ["REDLOCKD_IMAGE", "REDLOCKD_VERSION", "REDLOCKD_TAG", "REDLOCKD_HOME", "REDLOCKD_USER"];

/// Returns whether Kubernetes or Docker may have injected the environment variable `name`.
///
/// Both inject variables for neighbouring services, one of which may be named redlockd.
fn is_platform_variable(name: &str) -> bool {
    let is_port =
        |rest: &str| rest.is_empty() || rest.starts_with(|digit: char| digit.is_ascii_digit());
    ["_SERVICE_HOST", "_SERVICE_PORT"].iter().any(|part| name.contains(part))
        || name.ends_with("_PORT")
        || name.split_once("_PORT_").is_some_and(|(_, rest)| is_port(rest))
        || name == "REDLOCKD_NAME"
        || IMAGE_VARIABLES.contains(&name)
        || name.contains("_ENV_")
}

pub(super) fn from_toml(value: &toml::Value) -> Option<RawConfigValue> {
    match value {
        toml::Value::String(text) => Some(RawConfigValue::Text(text.clone())),
        toml::Value::Integer(number) => Some(RawConfigValue::Text(number.to_string())),
        toml::Value::Float(number) => Some(RawConfigValue::Text(number.to_string())),
        toml::Value::Boolean(yes) => Some(RawConfigValue::Text(yes.to_string())),
        toml::Value::Array(entries) => {
            let texts: Option<Vec<String>> =
                entries.iter().map(|entry| entry.as_str().map(str::to_owned)).collect();
            texts.map(RawConfigValue::List)
        }
        toml::Value::Datetime(_) | toml::Value::Table(_) => None,
    }
}

fn suggest_key(path: &str) -> String {
    // Compare with underscores, because a variable name does not separate the table from the key.
    let distance = |key: &&Key| {
        strsim::damerau_levenshtein(&key.path.replace('.', "_"), &path.replace('.', "_"))
    };
    match KEYS.iter().min_by_key(distance).filter(|key| distance(key) <= 1 + path.len() / 3) {
        Some(key) => format!("did you mean {}?", key.path),
        None => "run `redlockd serve --print-config` to list the known keys".to_owned(),
    }
}

/// Formats the configured value of `key` as TOML, with secrets masked.
pub(super) fn shown(key: &Key, layers: &Layers) -> String {
    as_toml(key, &layers.raw_value(key).0, layers)
}

/// Formats a list as a TOML array and masks credentials in every entry.
pub(super) fn format_list<'a>(entries: impl Iterator<Item = &'a str>) -> String {
    toml_array(entries.map(|entry| text::without_credentials(entry).into_owned()))
}

fn toml_array(entries: impl Iterator<Item = String>) -> String {
    let quoted: Vec<String> = entries.map(|entry| toml::Value::from(entry).to_string()).collect();
    format!("[{}]", quoted.join(", "))
}

fn as_toml(key: &Key, written: &RawConfigValue, layers: &Layers) -> String {
    let text = written.text();
    let table = key.path.split('.').next().unwrap_or_default();
    let is_set = |name| layers.value(&format!("{table}.{name}")).is_some_and(|it| !it.is_empty());
    let masked = |url: &str| without_password(url, is_set("password") || is_set("password_file"));
    match key.shape {
        // Forms such as `TRUE` and `.5` are valid here, but TOML accepts them only as strings.
        ConfigValueKind::Number if text.parse::<toml::Value>().is_ok() => text.into_owned(),
        ConfigValueKind::List => format_list(written.entries().into_iter()),
        ConfigValueKind::Urls => {
            toml_array(join_url_entries(written.entries()).iter().map(|url| masked(url)))
        }
        ConfigValueKind::Url if !text.is_empty() => toml::Value::from(masked(&text)).to_string(),
        ConfigValueKind::Secret if !text.is_empty() => "\"***\"".to_owned(),
        ConfigValueKind::Collector if !text.is_empty() && check_endpoint(&text).is_err() => {
            "\"***\"".to_owned()
        }
        _ => toml::Value::from(&*text).to_string(),
    }
}

/// Masks the password in a URL. An unparsable URL is masked entirely, because any part of it might
/// be a password. So is a lone user name, unless another key has its password.
fn without_password(url: &str, has_password_key: bool) -> String {
    let Ok(nodes) = RedisAddress::parse_nodes(url) else { return "***".to_owned() };
    let formatted = nodes[0].to_string();
    let has_secret =
        nodes[0].password.is_some() || (nodes[0].username.is_some() && !has_password_key);
    // The formatted URL masks a user name and has no percent-encoding, which a socket path can need.
    let keeps_meaning = RedisAddress::parse_nodes(&formatted) == Ok(nodes);
    if has_secret || keeps_meaning { formatted } else { url.to_owned() }
}
