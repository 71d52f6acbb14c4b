//! The `set-nx` benchmark target: the usual single-key lock, on a Redis Cluster or one plain node.
//!
//! It acquires with `SET NX PX` and releases with a compare-and-delete script. Like other cluster
//! clients, it follows `MOVED` and `ASK`, and reloads the slots after a failure.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, RedisError, RedisResult, Value};
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::servers::redis_access::RedisAccess;
use crate::servers::redis_cluster::topology::{ClusterUrl, member_address};
use crate::targets::client::{LockClient, LockOptions, ObservedLease, OperationError};

const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

const RENEW_SCRIPT: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then \
    return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0";

const SLOT_COUNT: usize = 16_384;
const MAX_REDIRECTS: usize = 16;

/// The timeout for connecting to Redis and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum interval between two reloads of the slots.
const RELOAD_INTERVAL: Duration = Duration::from_millis(100);

/// The longest random pause between two attempts on a held lock.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A benchmark client that stores each lock in one key on one server.
pub struct SetNxClient {
    router: Arc<Router>,
    options: LockOptions,
}

/// The key of a held lock, and the random value that identifies its holder.
pub struct HeldKey {
    key: String,
    value: String,
}

/// Creates `count` clients that share one connection to each primary of the cluster.
pub async fn cluster_clients(
    cluster: &ClusterUrl,
    count: usize,
    options: LockOptions,
) -> Result<Vec<SetNxClient>, Error> {
    let seed = cluster.seeds.first().ok_or("the cluster URL has no host")?;
    let router =
        Router::new(&cluster.member_url(&seed.to_string()), &cluster.access, Some(cluster.clone()));
    router.load_slots(cluster).await?;
    Ok(router.into_clients(count, options))
}

/// Creates `count` clients that share one connection to the plain server at `url`.
pub fn node_clients(
    url: &str,
    access: &RedisAccess,
    count: usize,
    options: LockOptions,
) -> Vec<SetNxClient> {
    Router::new(url, access, None).into_clients(count, options)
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
            let failure = match self.router.send(&key, &set).await {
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
        match self.router.send(&held.key, &call).await {
            Ok(Value::Int(1)) => Ok(()),
            Ok(_) => Err(OperationError::not_held(operation)),
            Err(error) => Err(unavailable(operation, &error)),
        }
    }
}

fn unavailable(operation: &'static str, error: &RedisError) -> OperationError {
    OperationError::from_code(operation, Code::Unavailable, &error.to_string())
}

/// The routing table that sends each command to the server of its key.
struct Router {
    /// The cluster, or `None` for a plain server.
    cluster: Option<ClusterUrl>,
    access: RedisAccess,
    routes: Mutex<Routes>,
}

struct Routes {
    by_slot: Vec<Arc<ServerLink>>,
    by_url: HashMap<String, Arc<ServerLink>>,
    loaded_at: Instant,
}

impl Routes {
    fn link(&mut self, url: String) -> Arc<ServerLink> {
        self.by_url.entry(url).or_insert_with_key(|url| ServerLink::new(url)).clone()
    }
}

impl Router {
    /// Creates a router that sends everything to the server at `url`.
    fn new(url: &str, access: &RedisAccess, cluster: Option<ClusterUrl>) -> Self {
        let by_slot = std::iter::repeat_n(ServerLink::new(url), SLOT_COUNT).collect();
        let routes = Routes { by_slot, by_url: HashMap::new(), loaded_at: Instant::now() };
        Self { cluster, access: access.clone(), routes: Mutex::new(routes) }
    }

    fn into_clients(self, count: usize, options: LockOptions) -> Vec<SetNxClient> {
        let router = Arc::new(self);
        (0..count).map(|_| SetNxClient { router: router.clone(), options }).collect()
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn load_slots(&self, cluster: &ClusterUrl) -> Result<(), Error> {
        let shards = cluster.shards().await?;
        let mut routes = self.routes();
        for shard in shards {
            let link = routes.link(cluster.member_url(&shard.primary));
            for slot in shard.slots.into_iter().flatten() {
                routes.by_slot[usize::from(slot) % SLOT_COUNT] = link.clone();
            }
        }
        Ok(())
    }

    /// Reloads the slots, unless another client has just done so.
    async fn reload_slots(&self, cluster: &ClusterUrl) {
        {
            let mut routes = self.routes();
            if routes.loaded_at.elapsed() < RELOAD_INTERVAL {
                return;
            }
            routes.loaded_at = Instant::now();
        }
        // The old routes stay in use, and the next failure causes another reload.
        drop(self.load_slots(cluster).await);
    }

    async fn send(&self, key: &str, command: &Cmd) -> RedisResult<Value> {
        let slot = key_slot(key);
        let link = self.routes().by_slot[slot].clone();
        let mut reply = link.send(&self.access, command, false).await;
        let Some(cluster) = &self.cluster else { return reply };

        for _ in 0..MAX_REDIRECTS {
            let Err(error) = &reply else { break };
            let Some(address) = redirect_address(error) else {
                self.reload_slots(cluster).await;
                break;
            };

            let link = self.routes().link(cluster.member_url(&address));
            let is_ask = error.code() == Some("ASK");
            if !is_ask {
                self.reload_slots(cluster).await;
                self.routes().by_slot[slot] = link.clone();
            }
            reply = link.send(&self.access, command, is_ask).await;
        }
        reply
    }
}

/// Returns the address in a `MOVED` or `ASK` error. Returns `None` for other errors, and if the
/// cluster announces no host.
fn redirect_address(error: &RedisError) -> Option<String> {
    let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
    if host.is_empty() {
        return None;
    }
    Some(member_address(host, port.parse().ok()?))
}

/// A shared connection to one server, which is opened again after it breaks.
struct ServerLink {
    url: String,
    connection: futures::lock::Mutex<Option<MultiplexedConnection>>,
}

impl ServerLink {
    fn new(url: &str) -> Arc<Self> {
        Arc::new(Self { url: url.to_owned(), connection: futures::lock::Mutex::default() })
    }

    async fn connection(&self, access: &RedisAccess) -> RedisResult<MultiplexedConnection> {
        let mut open = self.connection.lock().await;
        if let Some(connection) = &*open {
            return Ok(connection.clone());
        }
        Ok(open.insert(access.connect(&self.url, REQUEST_TIMEOUT).await?).clone())
    }

    /// Sends `command`, directly after `ASKING` if `is_ask` is set.
    async fn send(&self, access: &RedisAccess, command: &Cmd, is_ask: bool) -> RedisResult<Value> {
        let mut connection = self.connection(access).await?;
        let reply = if is_ask {
            let mut both = redis::pipe();
            both.cmd("ASKING").add_command(command.clone());
            let replies = connection.send_packed_commands(&both, 0, 2).await;
            replies.map(|mut replies| replies.pop().unwrap_or(Value::Nil))
        } else {
            connection.send_packed_command(command).await
        };

        if reply.as_ref().is_err_and(RedisError::is_unrecoverable_error) {
            *self.connection.lock().await = None;
        }
        reply?.extract_error()
    }
}

/// Returns the hash slot of a key without a hash tag, from its CRC-16/XMODEM checksum.
fn key_slot(key: &str) -> usize {
    let mut crc: u16 = 0;
    for byte in key.bytes() {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
        }
    }
    usize::from(crc) % SLOT_COUNT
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
        let client =
            &mut node_clients(&servers.nodes[0].url(), &RedisAccess::default(), 1, OPTIONS)[0];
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
        let client = &mut cluster_clients(&url, 1, OPTIONS).await.unwrap()[0];
        let (held, _) = client.acquire("a").await.unwrap();
        let slot = key_slot(&held.key) as u16;
        let expected = cluster.command(0, &["CLUSTER", "KEYSLOT", &held.key]).unwrap();
        assert_eq!(expected, [slot.to_string()]);

        let target = (cluster.primary_of(slot).unwrap() + 1) % 3;
        let source = cluster.begin_migration(slot, target).unwrap();
        cluster.migrate_keys(source, target, &[&held.key]).unwrap();
        assert_contended(client).await;
        cluster.finish_migration(slot, source, target).unwrap();
        client.release(held).await.unwrap();
        let errors = cluster.command(source, &["INFO", "errorstats"]).unwrap().concat();
        assert!(errors.contains("ASK:count=1") && errors.contains("MOVED:count=1"), "{errors}");
    }
}
