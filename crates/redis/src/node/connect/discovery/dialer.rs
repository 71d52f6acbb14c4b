//! Opens connections to servers that are found through Redis Cluster or Sentinel.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::node::LinkError;
use crate::node::address::ServerAddress;
use crate::node::address::topology::HostPort;
use crate::node::connect::socket::RedisConnection;
use crate::node::connect::stream::{self, TcpSettings};
use crate::node::wire::scripts::Scripts;
use crate::tls::nodes::NodeTls;

/// The address of a server, with the names that its TLS certificate might have.
#[derive(Clone, Debug)]
pub(super) struct ServerEndpoint {
    pub address: HostPort,
    /// The hostname that Redis Cluster reports for the server in addition to its IP address.
    hostname: Option<String>,
    /// The hostname of the configured seed server or Sentinel from which discovery started.
    seed_name: Option<String>,
}

impl ServerEndpoint {
    /// Creates the endpoint of a server that is listed in the node's configured URL.
    pub(super) fn configured(address: HostPort) -> Self {
        let seed_name = Some(address.host.clone()).filter(|host| !is_ip_address(host));
        Self { address, hostname: None, seed_name }
    }

    /// Creates the endpoint for an address that the server `self` has reported, such as a
    /// primary's.
    ///
    /// An empty `host` means the same host as `self`.
    pub(super) fn announced(&self, host: &str, port: u16, hostname: Option<&str>) -> Self {
        let host = if host.is_empty() { &self.address.host } else { host }.to_owned();
        Self {
            address: HostPort { host, port },
            hostname: hostname.filter(|name| !name.is_empty()).map(str::to_owned),
            seed_name: self.seed_name.clone(),
        }
    }

    /// Returns the error for a server that has not responded in time.
    pub(super) fn no_response(&self) -> LinkError {
        LinkError::other("no response").waiting_for(&self.address.host)
    }

    /// Returns the hostname to check the TLS certificate against when connecting by IP address.
    ///
    /// This name is tried before the IP address. `None` means that only the host in `address` is
    /// verified.
    fn certificate_name(&self) -> Option<&str> {
        if !is_ip_address(&self.address.host) {
            return None;
        }
        self.hostname.as_deref().or(self.seed_name.as_deref())
    }
}

fn is_ip_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

/// A connector for the servers of one node, with the TLS settings and timeouts that they share.
pub(in crate::node::connect) struct Dialer {
    pub tls: Option<Arc<NodeTls>>,
    pub connect_timeout: Duration,
    pub scripts: Arc<Scripts>,
}

impl Dialer {
    /// Returns the part of the connect timeout that is allowed for finding the server. The rest is
    /// for connecting to it.
    pub(super) fn discovery_timeout(&self) -> Duration {
        self.connect_timeout.mul_f32(0.7)
    }

    /// Connects to `server` and logs in.
    ///
    /// `login` is the node's configured address. It supplies the credentials, the database and
    /// whether to use TLS.
    pub(super) async fn open(
        &self,
        server: &ServerEndpoint,
        login: &ServerAddress,
    ) -> Result<RedisConnection, LinkError> {
        let host = &server.address.host;
        let name = server.certificate_name();
        let stream = match self.connect(&server.address, login, name.unwrap_or(host)).await {
            // The certificate can also be for the announced IP address.
            Err(error) if name.is_some() && error.kind() == ErrorKind::InvalidData => {
                self.connect(&server.address, login, host).await.or(Err(error))
            }
            stream => stream,
        };

        let stream = stream.map_err(|error| LinkError::from_io(&error))?;
        RedisConnection::over(stream, login, self.scripts.clone(), true).await
    }

    async fn connect(
        &self,
        address: &HostPort,
        login: &ServerAddress,
        certificate_name: &str,
    ) -> std::io::Result<Box<dyn stream::AsyncStream>> {
        // An attempt can need two lookups: of a cluster member, and of the primary that it names.
        let mut settings = TcpSettings::new(self.connect_timeout);
        settings.slow_lookup /= 2;

        let stream = stream::connect_tcp(&address.host, address.port, settings).await?;
        if !login.is_encrypted() {
            return Ok(stream::boxed(stream));
        }

        let tls = self.tls.as_ref().map(|tls| login.adapt_tls(tls.config()));
        stream::encrypt(stream, tls, certificate_name).await
    }
}
