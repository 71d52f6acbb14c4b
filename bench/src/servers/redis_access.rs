//! Connects to Redis with the credentials and TLS files that a proxy would use.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisResult};
use redlock_types::tls_error::{self, TlsOptionNames, TlsProblem};
use redlockd::config::Layers;
use redlockd_redis::node::address::{Password, ServerAddress, Transport};
use redlockd_redis::tls::nodes::{NodeTls, TlsFiles};
use tokio::net::UnixStream;

use crate::transport::{ByteStream, connect_tcp};

const TLS_FLAGS: TlsOptionNames = TlsOptionNames {
    ca: "`-- --nodes-tls-ca-file`",
    identity: "`-- --nodes-tls-cert-file` and --nodes-tls-key-file",
    server_name: "the host of the Redis URL",
    plaintext_scheme: "redis://",
};

/// The settings for a Redis connection that its URL does not contain.
#[derive(Clone, Default)]
pub struct RedisAccess {
    username: Option<String>,
    password: Option<Password>,
    tls: TlsFiles,
    /// The hosts in a cluster's URL. A member that announces only its IP address may have a
    /// certificate for one of them.
    pub seed_hosts: Vec<String>,
}

impl RedisAccess {
    /// Reads the `nodes` or the `fencing` section of a proxy's settings.
    pub fn from_settings(settings: &Layers, section: &str) -> Self {
        let get = |key: &str| settings.value(key).map(String::from);
        let password = match get(&format!("{section}.password_file")) {
            Some(file) => Some(Password::File(Path::new(&file).into())),
            None => get(&format!("{section}.password")).map(Arc::from).map(Password::Text),
        };
        let tls = TlsFiles {
            ca: get("nodes.tls_ca_file").map(PathBuf::from),
            cert: get("nodes.tls_cert_file").map(PathBuf::from),
            key: get("nodes.tls_key_file").map(PathBuf::from),
        };
        Self { username: get(&format!("{section}.username")), password, tls, seed_hosts: vec![] }
    }

    /// Returns whether `url` alone suffices for a connection, without TLS.
    pub fn is_plain(&self, url: &str) -> bool {
        let scheme = url.split_once("://").map(|(scheme, _)| scheme);
        self.password.is_none()
            && matches!(scheme, Some("redis" | "valkey" | "redis+cluster" | "valkey+cluster"))
    }

    /// Connects and logs in. `timeout` applies to that, and to each response.
    pub async fn connect(
        &self,
        url: &str,
        timeout: Duration,
    ) -> RedisResult<MultiplexedConnection> {
        let address = ServerAddress::parse(url).map_err(io::Error::other)?;
        let login = self.login(&address)?;
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(timeout));

        let opening = async {
            let stream = self.open_stream(&address).await.map_err(with_remedy)?;
            MultiplexedConnection::new_with_config(&login, stream, config).await
        };
        let (connection, driver) =
            tokio::time::timeout(timeout, opening).await.map_err(io::Error::from)??;
        tokio::spawn(driver);
        Ok(connection)
    }

    fn login(&self, address: &ServerAddress) -> io::Result<RedisConnectionInfo> {
        // The proxy's ACL does not allow `CLIENT SETINFO`.
        let mut login = RedisConnectionInfo::default().set_skip_set_lib_name();

        let has_credentials = address.username.is_some() || address.password.is_some();
        let username = if has_credentials { &address.username } else { &self.username };
        if let Some(username) = username {
            login = login.set_username(username);
        }
        if let Some(password) = address.password.as_ref().or(self.password.as_ref()) {
            login = login.set_password(password.read().map_err(io::Error::other)?);
        }
        Ok(login.set_db(address.database.into()))
    }

    async fn open_stream(&self, address: &ServerAddress) -> io::Result<Box<dyn ByteStream>> {
        match address.transport()? {
            Transport::Unix { path } => Ok(Box::new(UnixStream::connect(path).await?)),
            Transport::Tcp { host, port, tls: false } => connect_tcp(host, *port, None).await,
            Transport::Tcp { host, port, tls: true } => self.open_tls(address, host, *port).await,
        }
    }

    async fn open_tls(
        &self,
        address: &ServerAddress,
        host: &str,
        port: u16,
    ) -> io::Result<Box<dyn ByteStream>> {
        let tls = NodeTls::open(&self.tls).map_err(io::Error::other)?;
        let is_ip_address = host.parse::<std::net::IpAddr>().is_ok();
        let rejection =
            match connect_tcp(host, port, Some((address.adapt_tls(tls.config()), host))).await {
                Err(error) if is_ip_address && error.kind() == ErrorKind::InvalidData => error,
                outcome => return outcome,
            };

        for name in &self.seed_hosts {
            if let Ok(stream) = connect_tcp(host, port, Some((tls.config(), name))).await {
                return Ok(stream);
            }
        }
        Err(rejection)
    }
}

fn with_remedy(error: io::Error) -> io::Error {
    let text = error.to_string();
    let Some(problem) = TlsProblem::of(&text) else { return error };
    io::Error::other(format!("{}; {}", tls_error::describe(&text), problem.remedy(&TLS_FLAGS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valkey_urls_are_plain_unless_they_use_tls() {
        let access = RedisAccess::default();
        for url in ["valkey://h", "valkey+cluster://a,b"] {
            assert!(access.is_plain(url), "{url}");
        }
        for url in ["valkeys://h?ssl_cert_reqs=none", "valkeys+cluster://a,b"] {
            assert!(!access.is_plain(url), "{url}");
        }
    }
}
