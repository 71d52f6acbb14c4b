//! Queries Redis servers directly, bypassing the proxy, for statistics and keys.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, InfoDict, Pipeline, Value};

use super::redis_access::RedisAccess;
use crate::Error;

/// The timeout for connecting to Redis and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for a short query to a server that may be down, including the connection.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The `COUNT` for each `SCAN` call.
const SCAN_COUNT: u32 = 1000;

/// The number of keys in one `MGET` or `DEL`. Small enough not to block a server.
const KEYS_PER_COMMAND: usize = 500;

/// The number of keys in one pipeline of such commands.
const KEYS_PER_ROUND_TRIP: usize = 20_000;

/// A direct connection to a Redis server for statistics and administrative commands.
pub struct RedisAdminClient {
    url: String,
    connection: MultiplexedConnection,
}

/// Cumulative command and traffic counters from the Redis `INFO` command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisCounters {
    /// The number of executed commands, including commands inside Lua scripts.
    pub commands: u64,
    /// The number of `EVAL` and `EVALSHA` calls.
    pub scripts: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// The cumulative statistics of several Redis servers.
#[derive(Debug, Default)]
pub struct RedisSnapshot {
    /// The sum over all servers.
    pub counters: RedisCounters,
    /// The CPU time of each server by its URL. Some managed services do not report it.
    cpu_times: BTreeMap<String, Option<Duration>>,
}

impl RedisSnapshot {
    /// Queries all `servers`.
    pub async fn read(servers: &mut [RedisAdminClient]) -> Result<Self, Error> {
        let mut snapshot = Self::default();
        for server in servers {
            snapshot.counters = snapshot.counters.plus(server.counters().await?);
            let info = server.query(redis::cmd("INFO").arg("cpu")).await.ok();
            snapshot.cpu_times.insert(server.url.clone(), info.as_ref().and_then(main_thread_time));
        }
        Ok(snapshot)
    }

    /// Returns the most CPU time that one server has used since `earlier`. Returns `None` if the
    /// time of any server is unknown, as after a failover.
    pub fn busiest_cpu_since(&self, earlier: &Self) -> Option<Duration> {
        let mut busiest = Duration::ZERO;
        for (url, now) in &self.cpu_times {
            busiest = busiest.max((*now)?.checked_sub((*earlier.cpu_times.get(url)?)?)?);
        }
        Some(busiest)
    }
}

/// Returns the CPU time of the thread that executes commands, from `INFO cpu`. Redis before 6.2,
/// and Redis outside Linux, report only the total of all threads.
fn main_thread_time(info: &InfoDict) -> Option<Duration> {
    let seconds = |mode: &str| {
        let of_thread = info.get::<f64>(&format!("used_cpu_{mode}_main_thread"));
        of_thread.or_else(|| info.get(&format!("used_cpu_{mode}")))
    };
    Duration::try_from_secs_f64(seconds("user")? + seconds("sys")?).ok()
}

/// The role of a Redis server, and its work since it started.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerUsage {
    /// The ID that changes when the server restarts.
    pub run_id: String,
    pub is_primary: bool,
    pub commands: u64,
    /// The user and system CPU time in seconds.
    pub cpu_s: f64,
}

impl ServerUsage {
    fn from_info(info: &InfoDict) -> Option<Self> {
        Some(Self {
            run_id: info.get("run_id")?,
            is_primary: info.get::<String>("role")? == "master",
            commands: info.get("total_commands_processed")?,
            cpu_s: info.get::<f64>("used_cpu_user")? + info.get::<f64>("used_cpu_sys")?,
        })
    }
}

impl RedisCounters {
    /// Returns the sum of two sets of counters.
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Returns the increase of each counter since the `earlier` snapshot.
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            commands: operation(self.commands, other.commands),
            scripts: operation(self.scripts, other.scripts),
            bytes_in: operation(self.bytes_in, other.bytes_in),
            bytes_out: operation(self.bytes_out, other.bytes_out),
        }
    }

    /// Parses the combined output of `INFO stats` and `INFO commandstats`.
    fn from_info(info: &str) -> Option<Self> {
        let dictionary = InfoDict::new(info);
        Some(Self {
            commands: counter(&dictionary, "total_commands_processed")?,
            scripts: call_count(&dictionary, "eval").unwrap_or(0)
                + call_count(&dictionary, "evalsha").unwrap_or(0),
            bytes_in: counter(&dictionary, "total_net_input_bytes")?,
            bytes_out: counter(&dictionary, "total_net_output_bytes")?,
        })
    }
}

fn counter(dictionary: &InfoDict, key: &str) -> Option<u64> {
    dictionary.get::<String>(key)?.trim().parse().ok()
}

fn call_count(dictionary: &InfoDict, command: &str) -> Option<u64> {
    let stats = dictionary.get::<String>(&format!("cmdstat_{command}"))?;
    stats.strip_prefix("calls=")?.split(',').next()?.parse::<u64>().ok()
}

impl RedisAdminClient {
    /// Connects to the Redis server at `url`.
    pub async fn open(url: &str, access: &RedisAccess) -> Result<Self, Error> {
        let connection = access
            .connect(url, REQUEST_TIMEOUT)
            .await
            .map_err(|error| format!("{}: cannot connect: {error}", mask_passwords(url)))?;
        Ok(Self { url: mask_passwords(url), connection })
    }

    async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Error> {
        command
            .query_async(&mut self.connection)
            .await
            .map_err(|error| format!("{}: {error}", self.url).into())
    }

    async fn query_all<T: FromRedisValue>(&mut self, commands: &Pipeline) -> Result<Vec<T>, Error> {
        let replies = commands.query_async(&mut self.connection).await;
        replies.map_err(|error| format!("{}: {error}", self.url).into())
    }

    /// Sends the command `name` for all `keys` in parts, and returns the reply to each part.
    async fn query_in_parts<T: FromRedisValue>(
        &mut self,
        name: &str,
        keys: &[String],
    ) -> Result<Vec<T>, Error> {
        let mut replies = Vec::new();
        for batch in keys.chunks(KEYS_PER_ROUND_TRIP) {
            let mut commands = redis::pipe();
            for part in batch.chunks(KEYS_PER_COMMAND) {
                commands.cmd(name).arg(part);
            }
            replies.extend(self.query_all(&commands).await?);
        }
        Ok(replies)
    }

    /// Fetches the server's cumulative command and traffic counters.
    async fn counters(&mut self) -> Result<RedisCounters, Error> {
        // Redis 6 accepts only one section per `INFO` command.
        let mut info = String::new();
        for section in ["stats", "commandstats"] {
            info += &self.query::<String>(redis::cmd("INFO").arg(section)).await?;
        }
        RedisCounters::from_info(&info).ok_or_else(|| {
            format!("{}: the INFO response has no command or traffic counters", self.url).into()
        })
    }

    /// Fetches the server's role, command count and CPU time.
    pub async fn usage(&mut self) -> Result<ServerUsage, Error> {
        ServerUsage::from_info(&self.query(&redis::cmd("INFO")).await?)
            .ok_or_else(|| format!("{}: the INFO response is incomplete", self.url).into())
    }

    /// Returns the slot ranges of the server's cluster, each followed by its members.
    pub async fn cluster_slots(&mut self) -> Result<Vec<Vec<Value>>, Error> {
        self.query(redis::cmd("CLUSTER").arg("SLOTS")).await
    }

    /// Returns the value of the string `key`, or `None` if it does not exist.
    pub async fn get(&mut self, key: &[u8]) -> Result<Option<String>, Error> {
        self.query(redis::cmd("GET").arg(key)).await
    }

    /// Returns those of `keys` that hold a string, each with its value.
    pub async fn get_existing(&mut self, keys: &[String]) -> Result<Vec<(String, String)>, Error> {
        let parts: Vec<Vec<Option<String>>> = self.query_in_parts("MGET", keys).await?;
        let entries = keys.iter().zip(parts.into_iter().flatten());
        Ok(entries.filter_map(|(key, value)| value.map(|value| (key.clone(), value))).collect())
    }

    /// Returns those of `keys` that do not exist. `GET` is the only read that every documented ACL
    /// allows.
    pub async fn missing_keys(&mut self, keys: &[&str]) -> Result<Vec<String>, Error> {
        let mut missing = Vec::new();
        for key in keys {
            let read = redis::cmd("GET").arg(key).query_async(&mut self.connection).await;
            match read {
                Ok(Value::Nil) => missing.push((*key).to_owned()),
                Err(error) if error.code() != Some("WRONGTYPE") => {
                    return Err(format!("{}: {error}", self.url).into());
                }
                _ => {}
            }
        }
        Ok(missing)
    }

    /// Deletes `keys` by letting them expire, because a counter server's ACL does not allow `DEL`.
    pub async fn expire(&mut self, keys: &[String]) -> Result<(), Error> {
        for key in keys {
            self.query::<u64>(redis::cmd("PEXPIREAT").arg(key).arg(1)).await?;
        }
        Ok(())
    }

    /// Deletes `keys`.
    pub async fn delete(&mut self, keys: &[String]) -> Result<(), Error> {
        self.query_in_parts::<u64>("DEL", keys).await.map(drop)
    }

    /// Sends `commands`, and returns the server's URL and reason for the first that its ACL denies.
    /// Ignores other errors, such as a redirect, which Redis sends only after checking the ACL.
    pub async fn find_denial(&mut self, commands: &[Cmd]) -> Option<String> {
        for command in commands {
            if let Err(error) = command.exec_async(&mut self.connection).await
                && error.code() == Some("NOPERM")
            {
                return Some(format!("{}: {}", self.url, error.detail().unwrap_or("NOPERM")));
            }
        }
        None
    }

    /// Returns a field of a section of `INFO`, or `None` if the server omits it.
    pub async fn info(&mut self, section: &str, field: &str) -> Result<Option<String>, Error> {
        Ok(self.query::<InfoDict>(redis::cmd("INFO").arg(section)).await?.get(field))
    }

    /// Returns the server's product name (`redis` or `valkey`) and its version.
    pub async fn version(&mut self) -> Result<(String, String), Error> {
        let info: String = self.query(redis::cmd("INFO").arg("server")).await?;
        let info = InfoDict::new(&info);

        for (name, key) in [("valkey", "valkey_version"), ("redis", "redis_version")] {
            if let Some(version) = info.get::<String>(key) {
                return Ok((name.to_owned(), version.trim().to_owned()));
            }
        }
        Err(format!("{}: the INFO response has no server version", self.url).into())
    }

    /// Returns the number of keys in the database.
    pub async fn key_count(&mut self) -> Result<u64, Error> {
        self.query(&redis::cmd("DBSIZE")).await
    }

    /// Counts the keys that start with `prefix`. This visits every key, so it is only for temporary
    /// servers.
    pub async fn count_keys(&mut self, prefix: &str) -> Result<usize, Error> {
        let mut pattern: String = prefix.chars().flat_map(|character| ['\\', character]).collect();
        pattern.push('*');

        let mut cursor = 0;
        let mut found = HashSet::new();
        loop {
            let step = redis::cmd("SCAN")
                .arg(cursor)
                .arg("MATCH")
                .arg(&pattern)
                .arg("COUNT")
                .arg(SCAN_COUNT)
                .clone();
            let (next, keys): (u64, Vec<Vec<u8>>) = self.query(&step).await?;

            // `SCAN` can return a key more than once, so collect the keys in a set.
            found.extend(keys);
            if next == 0 {
                return Ok(found.len());
            }
            cursor = next;
        }
    }
}

/// Replaces the password of every URL in `text` with `***`. The URLs do not have to be valid.
pub fn mask_passwords(text: &str) -> String {
    let masked = text.split("://").enumerate().map(|(place, part)| match part.rsplit_once('@') {
        Some((userinfo, rest)) if place > 0 && userinfo.contains(':') => {
            format!("{}:***@{rest}", userinfo.split(':').next().unwrap_or_default())
        }
        // `redis-cli` reads `redis://PASSWORD@host` as a password.
        Some((_, rest)) if place > 0 => format!("***@{rest}"),
        _ => part.to_owned(),
    });
    masked.collect::<Vec<_>>().join("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: &str = "# Stats\r\ntotal_commands_processed:700\r\ntotal_net_input_bytes:50\r\n\
        total_net_output_bytes:60\r\n# Commandstats\r\ncmdstat_set:calls=9,usec=1\r\n\
        cmdstat_evalsha:calls=30,usec=7,usec_per_call=1.0\r\ncmdstat_eval:calls=2,usec=3\r\n";

    #[test]
    fn parses_counters_from_info() {
        let counters = RedisCounters::from_info(INFO).unwrap();
        assert_eq!(
            counters,
            RedisCounters { commands: 700, scripts: 32, bytes_in: 50, bytes_out: 60 }
        );
        assert_eq!(RedisCounters::from_info("# Stats\r\n"), None);
        let later = counters.plus(RedisCounters { commands: 10, ..RedisCounters::default() });
        assert_eq!(
            later.since(counters),
            RedisCounters { commands: 10, ..RedisCounters::default() }
        );
    }

    #[test]
    fn the_busiest_server_is_known_only_if_all_report_their_cpu_time() {
        let snapshot = |servers: [(&str, &str); 2]| {
            let times =
                servers.map(|(url, info)| (url.into(), main_thread_time(&InfoDict::new(info))));
            RedisSnapshot { cpu_times: times.into(), ..RedisSnapshot::default() }
        };
        let total = "used_cpu_user:1\nused_cpu_sys:1";
        let threaded = "used_cpu_user:9\nused_cpu_sys:9\n\
                        used_cpu_user_main_thread:3\nused_cpu_sys_main_thread:2";
        let before = snapshot([("a", total), ("b", total)]);
        let busiest = |second| snapshot([("a", total), second]).busiest_cpu_since(&before);

        assert_eq!(busiest(("b", threaded)), Some(Duration::from_secs(3)));
        assert_eq!(busiest(("b", "")), None);
        assert_eq!(busiest(("promoted", threaded)), None);
    }

    #[test]
    fn passwords_are_not_shown() {
        assert_eq!(mask_passwords("redis://u:secret@h:1/0"), "redis://u:***@h:1/0");
        assert_eq!(mask_passwords("redis://secret@h"), "redis://***@h");
        assert_eq!(mask_passwords("redis://h:1"), "redis://h:1");
        let list = "--nodes=redis://:s3cret@r1,redis://r2:1,redis://u:s3:c,r/e@t@r3";
        assert_eq!(mask_passwords(list), "--nodes=redis://:***@r1,redis://r2:1,redis://u:***@r3");
    }
}
