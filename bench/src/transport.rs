//! Opens TCP, TLS and Unix connections to the servers under test.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::uri::{Authority, Scheme};
use http::{HeaderValue, Uri};
use redlockd::client::address::{Calls, Credentials, Proxy};
use redlockd::client::connection::OpenError;
use redlockd_cli::{CliError, connect_error};
use redlockd_redis::tls::nodes::{NodeTls, TlsFiles};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::Error;

/// The timeout for a connection to a proxy, including its handshakes.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A TCP, TLS or Unix byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Opens a TCP connection. `tls` is the TLS configuration with the name to verify, if any.
pub async fn connect_tcp(
    host: &str,
    port: u16,
    tls: Option<(ClientConfig, &str)>,
) -> io::Result<Box<dyn ByteStream>> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let Some((config, name)) = tls else { return Ok(Box::new(stream)) };

    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}

/// The address of a proxy or of etcd, with the credentials for it.
#[derive(Clone, Debug)]
pub struct ServerAddress {
    proxy: Proxy,
    credentials: Arc<Credentials>,
    pub scheme: Scheme,
    /// The host and port, or `localhost` for a Unix socket.
    pub authority: Authority,
}

impl ServerAddress {
    /// Parses an address as the `--server` flag of `redlockd` does.
    pub fn parse(text: &str, credentials: Credentials) -> Result<Self, Error> {
        let credentials = Arc::new(credentials);
        let proxy =
            Proxy::parse(text, &credentials).map_err(|error| connect_error(error).to_string())?;

        let uri = match proxy.socket() {
            Some(_) => Uri::from_static("http://localhost"),
            None => proxy.to_string().parse()?,
        };
        let parts = uri.into_parts();
        let scheme = parts.scheme.expect("a proxy's URL has a scheme");
        let authority = parts.authority.expect("a proxy's URL has a host");
        Ok(Self { proxy, credentials, scheme, authority })
    }

    /// Returns the address of a server without TLS or authentication.
    pub fn plain(address: SocketAddr) -> Self {
        Self::parse(&address.to_string(), Credentials::default())
            .expect("a socket address is valid")
    }

    /// Returns the host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        self.authority.host().trim_matches(['[', ']'])
    }

    /// Reads the token file. Returns `None` if there is no valid one.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let mut header = HeaderValue::from_bytes(self.proxy.token()?.as_encoded_bytes()).ok()?;
        header.set_sensitive(true);
        Some(header)
    }

    /// Connects a tonic channel, which reconnects by itself.
    pub async fn channel(&self) -> Result<Calls, Error> {
        let endpoint = self.proxy.endpoint()?.connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect().await.map_err(|error| {
            CliError::from(OpenError::default().and(self, OpenError::of(&error))).to_string()
        })?;
        Ok(self.proxy.calls(channel)?)
    }

    /// Opens a byte stream for HTTP/2.
    pub async fn open_stream(&self) -> Result<Box<dyn ByteStream>, Error> {
        if let Some(path) = self.proxy.socket() {
            return Ok(Box::new(UnixStream::connect(path).await?));
        }

        let port = self.authority.port_u16();
        if self.scheme == Scheme::HTTP {
            return Ok(connect_tcp(self.host(), port.unwrap_or(80), None).await?);
        }

        let files = TlsFiles {
            ca: self.credentials.ca_file.clone(),
            cert: self.credentials.cert_file.clone(),
            key: self.credentials.key_file.clone(),
        };
        let mut config = NodeTls::open(&files)?.config();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = self.credentials.server_name.as_deref().unwrap_or(self.host());
        Ok(connect_tcp(self.host(), port.unwrap_or(443), Some((config, name))).await?)
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.proxy.fmt(f)
    }
}
