//! The released methods that take or return a [`RedisAddress`]. They convert it, and call the
//! method for [`ServerAddress`].

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use crate::node::ConnectionError;
use crate::node::address::topology::Topology;
use crate::node::address::{RedisAddress, ServerAddress, Transport, UrlOptions};
use crate::node::connect::redis::RedisNode;
use crate::node::connect::socket::RedisConnection;
use crate::node::connect::stream::TcpSettings;
use crate::node::wire::scripts::Scripts;
use crate::tls::nodes::NodeTls;

impl RedisAddress {
    /// Parses a `redis://`, `rediss://` or `redis+unix://` URL.
    ///
    /// The accepted forms are `redis://[user[:password]@]host[:port][/database]`, the same with
    /// `rediss://`, and `redis+unix://[user[:password]@]/path/to/socket[?db=database]`. `valkey`
    /// can replace `redis`, and `?ssl_cert_reqs=none` turns certificate verification off.
    ///
    /// Errors never quote the input, because any part of a malformed URL might belong to the
    /// password.
    pub fn parse(text: &str) -> Result<Self, String> {
        ServerAddress::parse(text).map(Self::from)
    }

    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        ServerAddress::from(self).is_encrypted()
    }

    /// Returns a label for logs, without credentials: `host:port`, the socket path, the hash slot
    /// (`slot-5000`) or the name of the Sentinel service.
    pub fn label(&self) -> String {
        ServerAddress::from(self).label()
    }

    #[doc(hidden)]
    pub fn parse_nodes(url: &str) -> Result<Vec<Self>, String> {
        Ok(ServerAddress::parse_nodes(url)?.into_iter().map(Self::from).collect())
    }

    #[doc(hidden)]
    pub fn topology(&self) -> Option<Topology> {
        ServerAddress::from(self).topology().cloned()
    }

    #[doc(hidden)]
    pub fn options(&self) -> UrlOptions {
        ServerAddress::from(self).options
    }

    #[doc(hidden)]
    pub fn endpoint(&self) -> Transport {
        ServerAddress::from(self).location.into_transport()
    }

    #[doc(hidden)]
    pub fn adapt_tls(&self, config: ClientConfig) -> ClientConfig {
        ServerAddress::from(self).adapt_tls(config)
    }

    #[doc(hidden)]
    pub fn set_sentinel_login(&mut self, username: Option<String>, password_file: Option<PathBuf>) {
        let mut address = ServerAddress::from(&*self);
        address.set_sentinel_login(username, password_file);
        *self = address.into();
    }
}

impl fmt::Debug for RedisAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RedisAddress({self})")
    }
}

/// Formats the URL with the password masked.
impl fmt::Display for RedisAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", ServerAddress::from(self))
    }
}

impl RedisNode {
    /// Creates a connection factory for a Redis server, without connecting yet.
    ///
    /// `tls` is required only for `rediss://` addresses. `is_lock_node` is false for the counter
    /// server.
    pub fn new(
        address: &RedisAddress,
        tls: Option<Arc<NodeTls>>,
        connect_timeout: Duration,
        is_lock_node: bool,
    ) -> Self {
        Self::for_address(&address.into(), tls, connect_timeout, is_lock_node)
    }
}

impl RedisConnection {
    /// Connects to a Redis server, authenticates and selects the database.
    ///
    /// The kernel closes a TCP connection whose data stays unacknowledged for `tcp_user_timeout`.
    pub async fn open(
        address: &RedisAddress,
        tls: Option<ClientConfig>,
        tcp_user_timeout: Duration,
        scripts: Arc<Scripts>,
        is_lock_node: bool,
    ) -> Result<Self, ConnectionError> {
        let settings =
            TcpSettings { user_timeout: tcp_user_timeout, ..TcpSettings::new(tcp_user_timeout) };
        Ok(Self::connect(&address.into(), tls, settings, scripts, is_lock_node).await?)
    }
}
