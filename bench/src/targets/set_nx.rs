//! The `set-nx` benchmark target: the usual single-key lock, on a Redis Cluster or one plain node.
//!
//! It acquires with `SET NX PX` and releases with a compare-and-delete script. On a cluster, it uses
//! the cluster client of the redis crate.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::lock::Mutex;
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster::ClusterClient;
use redis::cluster_async::{ClusterConnection, Connect};
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, IntoConnectionInfo, Pipeline, RedisError,
    RedisFuture, RedisResult, Value,
};
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::servers::BenchServers;
use crate::servers::redis_access::RedisAccess;
use crate::servers::redis_cluster::topology::{ClusterUrl, member_address};
use crate::targets::client::{LockClient, LockOptions, ObservedLease, OperationError};

const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

const RENEW_SCRIPT: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then \
    return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0";

/// The timeout for connecting to Redis and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of times that a command follows a redirect or is repeated. The crate's default would
/// hide an outage for minutes.
const MAX_RETRIES: u32 = 3;

/// The longest random pause between two attempts on a held lock.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The cluster of this run. The redis crate passes no context to [`Connect`].
static CLUSTER: OnceLock<ClusterUrl> = OnceLock::new();

/// A benchmark client that stores each lock in one key on one server. Clones share the connections.
#[derive(Clone)]
pub struct SetNxClient {
    router: Router,
    options: LockOptions,
}

/// The key of a held lock, and the random value that identifies its holder.
pub struct HeldKey {
    key: String,
    value: String,
}

/// Returns the key of a lock. Its prefix keeps a leftover from being attributed to the proxy.
pub fn key(name: &str) -> String {
    format!("set-nx:{name}")
}

impl LockClient for SetNxClient {
    type Held = HeldKey;

    async fn acquire(&mut self, name: &str) -> Result<(HeldKey, ObservedLease), OperationError> {
        let key = key(name);
        let value = format!("{:032x}", rand::random::<u128>());
        let mut set = redis::cmd("SET");
        set.arg(&key).arg(&value).arg("NX").arg("PX").arg(self.options.ttl.as_millis() as u64);

        let started = Instant::now();
        loop {
            // The TTL starts after this instant, so the key outlives the lease that is checked.
            let expires_at = Instant::now() + self.options.ttl;
            let failure = match self.router.send(&set).await {
                Ok(Value::Nil) => OperationError::contended(),
                Ok(_) => {
                    return Ok((HeldKey { key, value }, ObservedLease { expires_at, token: None }));
                }
                Err(error) => unavailable("acquire", &error),
            };

            if started.elapsed() >= self.options.wait {
                return Err(failure);
            }
            tokio::time::sleep(MAX_RETRY_PAUSE.mul_f64(rand::random())).await;
        }
    }

    async fn renew(&mut self, held: &HeldKey) -> Result<Option<Instant>, OperationError> {
        let expires_at = Instant::now() + self.options.ttl;
        self.run_if_held("renew", RENEW_SCRIPT, held).await.map(|()| Some(expires_at))
    }

    async fn release(&mut self, held: HeldKey) -> Result<(), OperationError> {
        self.run_if_held("release", RELEASE_SCRIPT, &held).await
    }
}

impl SetNxClient {
    /// Creates a client for the Redis Cluster of `servers`, or else for their first node.
    pub async fn connect(servers: &BenchServers, options: LockOptions) -> Result<Self, Error> {
        let router = match (servers.redis_cluster(), servers.urls().first()) {
            (Some(cluster), _) => Router::cluster(&cluster.url).await?,
            (None, Some(url)) => Router::node(url, servers.node_access()),
            (None, None) => return Err("target set-nx needs a Redis node".into()),
        };
        Ok(Self { router, options })
    }

    /// Runs a script with the holder's value and the TTL. The script returns 1 if the value matches.
    async fn run_if_held(
        &mut self,
        operation: &'static str,
        script: &str,
        held: &HeldKey,
    ) -> Result<(), OperationError> {
        let ttl_ms = self.options.ttl.as_millis() as u64;
        let mut call = redis::cmd("EVAL");
        call.arg(script).arg(1).arg(&held.key).arg(&held.value).arg(ttl_ms);
        match self.router.send(&call).await {
            Ok(Value::Int(1)) => Ok(()),
            Ok(_) => Err(OperationError::not_held(operation)),
            Err(error) => Err(unavailable(operation, &error)),
        }
    }
}

fn unavailable(operation: &'static str, error: &RedisError) -> OperationError {
    OperationError::from_code(operation, Code::Unavailable, &error.to_string())
}

/// The connections that carry each command to the server of its key.
#[derive(Clone)]
enum Router {
    Cluster(ClusterConnection<MemberLink>),
    Node(Arc<NodeLink>),
}

impl Router {
    async fn cluster(url: &ClusterUrl) -> Result<Self, Error> {
        CLUSTER.get_or_init(|| url.clone());
        let pause_ms = MAX_RETRY_PAUSE.as_millis() as u64;
        let client =
            ClusterClient::builder(url.seeds.iter().map(|seed| (seed.host.clone(), seed.port)))
                .retries(MAX_RETRIES)
                .min_retry_wait(pause_ms / 2)
                .max_retry_wait(pause_ms)
                .build()?;
        Ok(Self::Cluster(client.get_async_generic_connection().await?))
    }

    fn node(url: &str, access: &RedisAccess) -> Self {
        let link = NodeLink { url: url.to_owned(), access: access.clone(), open: Mutex::default() };
        Self::Node(Arc::new(link))
    }

    async fn send(&mut self, command: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Cluster(cluster) => command.query_async(cluster).await,
            Self::Node(node) => {
                let reply = command.query_async(&mut node.connection().await?).await;
                if reply.as_ref().is_err_and(RedisError::is_unrecoverable_error) {
                    *node.open.lock().await = None;
                }
                reply
            }
        }
    }
}

/// A shared connection to a plain server, which is opened again after it breaks.
struct NodeLink {
    url: String,
    access: RedisAccess,
    open: Mutex<Option<MultiplexedConnection>>,
}

impl NodeLink {
    async fn connection(&self) -> RedisResult<MultiplexedConnection> {
        let mut open = self.open.lock().await;
        if let Some(connection) = &*open {
            return Ok(connection.clone());
        }
        Ok(open.insert(self.access.connect(&self.url, REQUEST_TIMEOUT).await?).clone())
    }
}

/// A connection to a cluster member, with the TLS files and credentials that a proxy would use.
#[derive(Clone)]
struct MemberLink(MultiplexedConnection);

impl Connect for MemberLink {
    fn connect_with_config<'a, T>(info: T, _: AsyncConnectionConfig) -> RedisFuture<'a, Self>
    where
        T: IntoConnectionInfo + Send + 'a,
    {
        async move {
            let cluster = CLUSTER.get().expect("the cluster is set before its client connects");
            let address = match info.into_connection_info()?.addr() {
                ConnectionAddr::Tcp(host, port) => member_address(host, *port),
                other => other.to_string(),
            };
            cluster.access.connect(&cluster.member_url(&address), REQUEST_TIMEOUT).await.map(Self)
        }
        .boxed()
    }
}

impl ConnectionLike for MemberLink {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        self.0.req_packed_command(command)
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        commands: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.0.req_packed_commands(commands, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.0.get_db()
    }
}

#[cfg(test)]
mod tests {
    use redlockd::dev::redis_cluster::RedisCluster;

    use super::*;

    const OPTIONS: LockOptions =
        LockOptions { ttl: Duration::from_secs(600), wait: Duration::ZERO };

    async fn assert_contended(client: &mut SetNxClient) {
        assert_eq!(client.acquire("a").await.err().unwrap().kind, "acquire: contended");
    }

    #[tokio::test]
    async fn a_release_deletes_only_the_holders_own_key() {
        let servers = redlockd::dev::start(1, false, None).unwrap();
        let router = Router::node(&servers.nodes[0].url(), &RedisAccess::default());
        let client = &mut SetNxClient { router, options: OPTIONS };
        let (held, _) = client.acquire("a").await.unwrap();
        let stale = HeldKey { key: held.key.clone(), value: "another".to_owned() };
        assert_eq!(client.release(stale).await.unwrap_err().kind, "release: not held");
        assert_contended(client).await;
        client.release(held).await.unwrap();
        assert!(client.acquire("a").await.is_ok());
    }

    #[tokio::test]
    async fn a_lock_is_followed_through_a_slot_migration() {
        let cluster = RedisCluster::start(None, 3, 0, |_| vec![]).unwrap();
        let url = ClusterUrl::parse(&cluster.url(), RedisAccess::default()).unwrap();
        let client =
            &mut SetNxClient { router: Router::cluster(&url).await.unwrap(), options: OPTIONS };
        let (held, _) = client.acquire("a").await.unwrap();
        let slot = cluster.command(0, &["CLUSTER", "KEYSLOT", &held.key]).unwrap();
        let slot = slot[0].parse().unwrap();

        let target = (cluster.primary_of(slot).unwrap() + 1) % 3;
        let source = cluster.begin_migration(slot, target).unwrap();
        cluster.migrate_keys(source, target, &[&held.key]).unwrap();
        assert_contended(client).await;
        cluster.finish_migration(slot, source, target).unwrap();
        client.release(held).await.unwrap();
        let errors = cluster.command(source, &["INFO", "errorstats"]).unwrap().concat();
        assert!(errors.contains("ASK:count") && errors.contains("MOVED:count"), "{errors}");
    }
}
