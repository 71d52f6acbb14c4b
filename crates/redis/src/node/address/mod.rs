//! Parses Redis URLs into a location, a database number and credentials.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use redlock_types::text;
use rustls::ClientConfig;
use url::{Host, Url};

use crate::tls::unverified::skip_verification;

mod mistakes;
mod options;
pub mod topology;

pub use options::UrlOptions;
use topology::Topology;

/// The size limit of a password file. A larger file is assumed to be the wrong file.
const MAX_PASSWORD_BYTES: u64 = 64 * 1024;

/// A Redis password, which is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// A password given directly in the configuration.
    Text(Arc<str>),
    /// A password file. It is reread for each connection, so that the password can be rotated.
    File(Arc<Path>),
}

impl Password {
    /// Returns the password, rereading its file if it has one. Never log the result.
    pub fn read(&self) -> Result<Arc<str>, String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => match text::read_file(path, MAX_PASSWORD_BYTES) {
                Ok(password) => Ok(text::without_line_end(&password).into()),
                Err(why) => Err(format!("{}: {why}", path.display())),
            },
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(secret)")
    }
}

/// The network endpoint of a Redis server: TCP or a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A TCP endpoint, written `redis://host:port`, or `rediss://host:port` with TLS.
    Tcp {
        /// The hostname or IP address.
        host: String,
        /// The TCP port, 6379 by default.
        port: u16,
        /// Whether the connection uses TLS.
        tls: bool,
    },
    /// A Unix socket, written `redis+unix:///path`.
    Unix {
        /// The path of the socket file.
        path: PathBuf,
    },
}

/// The way in which a configured Redis server is found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// The URL names the server itself.
    Fixed(Transport),
    /// Redis Cluster or the Sentinels announce the server.
    Discovered {
        /// The members or Sentinels to ask.
        topology: Topology,
        /// `true` if the discovery and the server use TLS.
        tls: bool,
    },
}

/// The location, database and credentials of one configured Redis server.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerAddress {
    /// The server's address, or the source of that address.
    pub location: Location,
    /// The database number, 0 to 255.
    pub database: u8,
    /// The ACL user name, or `None` for the server's default user.
    pub username: Option<String>,
    /// The password for `AUTH`, if one is configured.
    pub password: Option<Password>,
    /// The options in the URL's query.
    pub options: UrlOptions,
}

impl ServerAddress {
    /// Appends the database number to `server`, unless it is 0.
    pub(super) fn with_database(&self, server: String) -> Arc<str> {
        match self.database {
            0 => server.into(),
            database => format!("{server}/{database}").into(),
        }
    }

    /// Parses a `redis://`, `rediss://` or `redis+unix://` URL.
    ///
    /// The accepted forms are `redis://[user[:password]@]host[:port][/database]`, the same with
    /// `rediss://`, and `redis+unix://[user[:password]@]/path/to/socket[?db=database]`. `valkey`
    /// can replace `redis`, and `?ssl_cert_reqs=none` turns certificate verification off.
    ///
    /// Errors never quote the input, because any part of a malformed URL might belong to the
    /// password.
    pub fn parse(text: &str) -> Result<Self, String> {
        if topology::is_topology_url(text) {
            return Err("a cluster or Sentinel URL is allowed only in nodes.urls".to_owned());
        }

        let address = Self::parse_nodes(text)?.remove(0);
        if address.options.slot.is_some() {
            return Err("?slots= is allowed only in nodes.urls".to_owned());
        }
        Ok(address)
    }

    /// Parses one URL of the `nodes.urls` setting. A Redis Cluster URL yields one address per
    /// configured hash slot.
    ///
    /// Errors never quote the input, as in [`Self::parse`].
    pub fn parse_nodes(url: &str) -> Result<Vec<Self>, String> {
        let (url, skips_verification) = options::normalize(url)?;
        let mut nodes = if topology::is_topology_url(&url) {
            topology::parse(&url)?
        } else {
            vec![Self::parse_fixed(&url)?]
        };

        for node in &mut nodes {
            node.options.skips_verification = skips_verification;
        }
        Ok(nodes)
    }

    fn parse_fixed(url: &str) -> Result<Self, String> {
        if url.starts_with(UNIX_SCHEME) {
            return Self::parse_socket(url).map_err(|why| mistakes::explain(&why, url));
        }

        let (url, slot) = split_slot(url)?;
        let address = Self::parse_tcp(&mistakes::normalize_credentials(url)?);
        let mut address = address.map_err(|why| mistakes::explain(&why, url))?;
        address.options.slot = slot;
        Ok(address)
    }

    fn parse_tcp(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| {
            format!("the Redis address is not a valid URL ({error}); {EXPECTED_FORMS}")
        })?;
        if !["redis", "rediss"].contains(&url.scheme()) {
            return Err(format!(
                "the Redis URL has a missing or unsupported scheme; {EXPECTED_FORMS}"
            ));
        }
        if url.query().is_some() || url.fragment().is_some() {
            return Err("the Redis URL has an unsupported query (?) or fragment (#); only ssl_cert_reqs and slots \
                 are supported. Select a database with the path, as in redis://host:6379/3"
                .into());
        }

        Ok(Self {
            location: Location::Fixed(Transport::Tcp {
                host: host(&url)?,
                port: url.port().unwrap_or(6379),
                tls: url.scheme() == "rediss",
            }),
            database: database(url.path().trim_start_matches('/'))?,
            username: user(url.username())?,
            password: url.password().map(password).transpose()?,
            options: UrlOptions::default(),
        })
    }

    /// Parses a `redis+unix://` URL. The credentials are split off manually, because the `url`
    /// crate rejects credentials without a host.
    fn parse_socket(text: &str) -> Result<Self, String> {
        let rest = text.strip_prefix(UNIX_SCHEME).unwrap_or_default();
        let (authority, _) = rest
            .split_once('/')
            .ok_or_else(|| format!("the redis+unix:// URL has no socket path; {EXPECTED_FORMS}"))?;
        let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if !["", "localhost"].contains(&host) {
            return Err("a Unix socket URL must not have a host; start the socket path after three slashes, as in \
                 redis+unix:///run/redis.sock"
                .to_owned());
        }

        let url =
            Url::parse(&format!("{UNIX_SCHEME}{}", &rest[authority.len()..])).map_err(|error| {
                format!("the Redis address is not a valid URL ({error}); {EXPECTED_FORMS}")
            })?;
        let path = percent_decode(url.path())?;
        if path.len() < 2 {
            return Err(format!("the redis+unix:// URL has no socket path; {EXPECTED_FORMS}"));
        }

        let settings: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        let number =
            match settings.as_slice() {
                [] => "",
                [(key, number)] if key == "db" => number,
                _ => return Err(
                    "the Redis URL has unsupported query parameters; only a single ?db= is allowed"
                        .to_owned(),
                ),
            };
        if url.fragment().is_some() {
            return Err(
                "the Redis URL has an unsupported fragment; remove the part that starts with #"
                    .to_owned(),
            );
        }

        let (name, secret) = match credentials.split_once(':') {
            Some((name, secret)) => (name, Some(secret)),
            None => (credentials, None),
        };
        Ok(Self {
            location: Location::Fixed(Transport::Unix { path: PathBuf::from(path) }),
            database: database(number)?,
            username: user(name)?,
            password: secret.map(password).transpose()?,
            options: UrlOptions::default(),
        })
    }

    /// Returns the endpoint to connect to. Fails for a cluster or Sentinel URL, which has none.
    pub fn transport(&self) -> io::Result<&Transport> {
        match &self.location {
            Location::Fixed(transport) => Ok(transport),
            Location::Discovered { .. } => {
                Err(io::Error::other(format!("{self} has no fixed address")))
            }
        }
    }

    /// Returns how the node's server is found, or `None` if the node has a fixed address.
    pub fn topology(&self) -> Option<&Topology> {
        match &self.location {
            Location::Fixed(_) => None,
            Location::Discovered { topology, .. } => Some(topology),
        }
    }

    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        match self.location {
            Location::Fixed(Transport::Tcp { tls, .. }) | Location::Discovered { tls, .. } => tls,
            Location::Fixed(Transport::Unix { .. }) => false,
        }
    }

    /// Applies the URL's TLS options to `config`.
    pub fn adapt_tls(&self, mut config: ClientConfig) -> ClientConfig {
        if self.options.skips_verification {
            skip_verification(&mut config);
        }
        config
    }

    /// Returns a label for logs: `host:port` or the socket path, without credentials.
    ///
    /// For a cluster or Sentinel URL, the label is the hash slot (`slot-5000`) or the service name.
    pub fn label(&self) -> String {
        let transport = match &self.location {
            Location::Fixed(transport) => transport,
            Location::Discovered { topology, .. } => return topology.node_name(),
        };
        match transport {
            Transport::Tcp { host, port, .. } if host.contains(':') => format!("[{host}]:{port}"),
            Transport::Tcp { host, port, .. } => format!("{host}:{port}"),
            Transport::Unix { path } => path.display().to_string(),
        }
    }
}

impl fmt::Debug for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServerAddress({self})")
    }
}

/// Formats the URL with the password masked.
impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = match (&self.username, &self.password) {
            (Some(user), Some(_)) => format!("{user}:***@"),
            // `redis-cli` reads `redis://PASSWORD@host` as a password.
            (Some(_), None) => "***@".to_owned(),
            (None, Some(_)) => ":***@".to_owned(),
            (None, None) => String::new(),
        };

        match &self.location {
            Location::Fixed(Transport::Tcp { tls, .. }) | Location::Discovered { tls, .. } => {
                let scheme = if *tls { "rediss" } else { "redis" };
                let (kind, mut location) = match self.topology().map(Topology::url_parts) {
                    Some((kind, location)) => (format!("+{kind}"), location),
                    None => (String::new(), self.label()),
                };

                if self.database > 0 {
                    location += &format!("/{}", self.database);
                }
                if let Some(slot) = self.options.slot {
                    location += &format!("?slots={slot}");
                }
                if self.options.skips_verification {
                    location.push(if location.contains('?') { '&' } else { '?' });
                    location += "ssl_cert_reqs=none";
                }
                write!(f, "{scheme}{kind}://{user}{location}")
            }
            Location::Fixed(Transport::Unix { .. }) => {
                write!(f, "redis+unix://{user}{}", self.label())?;
                if self.database > 0 { write!(f, "?db={}", self.database) } else { Ok(()) }
            }
        }
    }
}

const UNIX_SCHEME: &str = "redis+unix://";

const EXPECTED_FORMS: &str = "expected redis://host:6379, rediss://host:6379 or \
    redis+unix:///path/to/socket; nodes.urls also accepts redis+cluster:// and redis+sentinel://";

/// Removes a query of the form `?slots=N` from `url`.
fn split_slot(url: &str) -> Result<(&str, Option<u16>), String> {
    let Some((server, query)) = options::split_query(url) else { return Ok((url, None)) };
    let Some(slots) = query.strip_prefix("slots=").filter(|slots| !slots.contains('&')) else {
        return Ok((url, None));
    };

    match topology::slot_list(slots)?[..] {
        [slot] => Ok((server, Some(slot))),
        _ => Err("one endpoint is one node, so it takes one slot, as in ?slots=16383".to_owned()),
    }
}

fn host(url: &Url) -> Result<String, String> {
    // For unknown schemes, `url` treats every host as a domain, except IPv6 addresses. Those are
    // stored without brackets.
    match url.host() {
        Some(Host::Ipv6(address)) => Ok(address.to_string()),
        Some(Host::Domain("")) | None => {
            Err(format!("the Redis URL has no host; {EXPECTED_FORMS}"))
        }
        // Other clients' connection strings list options such as `password=..` beside the hosts.
        Some(Host::Domain(name)) if !name.chars().all(is_hostname_character) => {
            Err("the host is neither a hostname nor an IP address".to_owned())
        }
        Some(host) => Ok(host.to_string()),
    }
}

fn is_hostname_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-._".contains(character)
}

fn database(text: &str) -> Result<u8, String> {
    if text.is_empty() {
        return Ok(0);
    }
    text.parse()
        .map_err(|_| "the Redis URL has an invalid database number; expected 0 to 255".to_owned())
}

fn user(text: &str) -> Result<Option<String>, String> {
    Some(text).filter(|user| !user.is_empty()).map(percent_decode).transpose()
}

fn password(text: &str) -> Result<Password, String> {
    Ok(Password::Text(percent_decode(text)?.into()))
}

fn percent_decode(text: &str) -> Result<String, String> {
    // The library keeps a stray `%`, which is more likely a mistake in a password.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err("the Redis URL has a `%` that is not followed by two hexadecimal digits".into());
    }

    String::from_utf8(percent_encoding::percent_decode_str(text).collect())
        .map_err(|_| "the Redis URL is not valid UTF-8 after percent-decoding".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_tcp_and_unix_urls() {
        let full = ServerAddress::parse("rediss://ann:s%40cret@r1.example:7000/3").unwrap();
        assert_eq!(
            full.location,
            Location::Fixed(Transport::Tcp { host: "r1.example".into(), port: 7000, tls: true })
        );
        assert_eq!((full.database, full.username.as_deref()), (3, Some("ann")));
        assert_eq!(full.password, Some(Password::Text("s@cret".into())));
        assert_eq!(full.to_string(), "rediss://ann:***@r1.example:7000/3");
        assert_eq!(full.label(), "r1.example:7000");

        let plain = ServerAddress::parse("redis://127.0.0.1").unwrap();
        assert_eq!(plain.label(), "127.0.0.1:6379");
        assert_eq!(ServerAddress::parse("redis://[::1]:7001").unwrap().label(), "[::1]:7001");

        let socket = ServerAddress::parse("redis+unix:///run/redis%201.sock?db=2").unwrap();
        assert_eq!(
            socket.location,
            Location::Fixed(Transport::Unix { path: "/run/redis 1.sock".into() })
        );
        assert_eq!(socket.database, 2);
        for (credentials, user, password) in [
            ("", None, None),
            ("ann@", Some("ann"), None),
            ("ann:s%2Fx@", Some("ann"), Some("s/x")),
            (":x@", None, Some("x")),
        ] {
            let read =
                ServerAddress::parse(&format!("redis+unix://{credentials}/run/redis@1.sock"))
                    .unwrap();
            let password = password.map(|password| Password::Text(password.into()));
            assert_eq!(
                (read.username.as_deref(), read.password),
                (user, password),
                "{credentials}"
            );
            assert_eq!(
                read.location,
                Location::Fixed(Transport::Unix { path: "/run/redis@1.sock".into() })
            );
        }
    }

    #[test]
    fn errors_are_descriptive_and_omit_the_password() {
        for bad in [
            "",
            "r1:6379",
            "pa55",
            "user:pa55@r1:6379",
            "pa55:user@r1",
            "http://r1",
            "redis://",
            "redis://:pa55@r1/x",
            "redis://r1?db=3",
            "redis://r1/3#pa55",
            // Passwords with characters that should have been percent-encoded.
            "redis://user:pa55/word@r1",
            "redis://user:12/pa55@r1",
            "redis://user:12?pa55@r1",
            "redis://user:12#pa55@r1",
            "redis://u:%zzpa55@h",
            "redis+unix://",
            "redis+unix://h/p",
            "redis+unix://user:pa55@h/p",
            "redis+unix:///run/redis.sock?db=1&db=2",
            "redis+unix:///run/redis.sock?insecure=1",
            "redis+unix:///run/redis.sock?db=pa55",
        ] {
            let error = ServerAddress::parse(bad).unwrap_err();
            assert!(!error.contains("pa55"), "{error}");
            assert!(error.len() > 20, "{error}");
        }
    }

    #[test]
    fn debug_output_omits_the_password() {
        let address = ServerAddress::parse("redis://u:pa55@h").unwrap();
        assert!(!format!("{address:?}").contains("pa55"));
    }
}
