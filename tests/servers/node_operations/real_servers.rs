//! Starts real Redis and Valkey servers of several versions for the contract tests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redlockd_redis::node::NodeTimestamp;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::connect::redis::RedisNode;
use redlockd_redis::node::wire::resp::RespValue;

use super::node_under_test::{ServerControl, StoredKey, wall_clock};
use crate::support::{Redis, TEST_TIMEOUT};

/// An installed version of Redis or Valkey.
pub struct ServerVersion {
    /// The product and version as the probe reports them, without the patch number.
    pub name: &'static str,
    pub program: PathBuf,
}

/// The name of each server, its path below `target/servers`, and whether it runs by default.
const SERVERS: [(&str, &str, bool); 5] = [
    ("redis 6.0", "redis-6.0/bin/redis-server", false),
    ("redis 6.2", "redis-6.2/bin/redis-server", true),
    ("redis 7.2", "redis-7.2/bin/redis-server", false),
    ("redis 8.8", "redis-8.8/bin/redis-server", false),
    ("valkey 9.1", "valkey-9.1/bin/valkey-server", true),
];

/// Returns the server versions to test, based on `CONTRACT` and on what is installed.
pub fn servers() -> Vec<ServerVersion> {
    let all = std::env::var("CONTRACT").is_ok_and(|which| which == "all");
    let program = crate::support::redis_server_program();
    let installed =
        ServerVersion { name: program.trim_end_matches("-server"), program: program.into() };

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/servers");
    let others = SERVERS.iter().filter(|(.., always)| all || *always);
    let others =
        others.map(|(name, program, _)| ServerVersion { name, program: folder.join(program) });

    let is_installed = |server: &ServerVersion| {
        // Redis 6.0 can be installed only on Debian.
        if server.name == "redis 6.0" {
            return server.program.exists();
        }

        assert!(
            !all || server.program.exists(),
            "no {}: `make target/servers/ready` puts it there",
            server.name
        );
        crate::support::toolchains::check(server.name, server.program.exists())
    };
    std::iter::once(installed).chain(others.filter(is_installed)).collect()
}

/// A running real server, with a direct connection for test setup and inspection.
pub struct RunningServer {
    redis: Redis,
    stream: BufReader<TcpStream>,
}

impl RunningServer {
    pub fn start(server: &ServerVersion) -> Self {
        let redis = Redis::start_program(&server.program, &[], &[]);
        let stream = open(&redis);
        Self { redis, stream }
    }

    pub fn node(&self) -> RedisNode {
        RedisNode::new(&ServerAddress::parse(&self.redis.url()).unwrap(), None, TEST_TIMEOUT, true)
    }

    /// Runs a binary-safe command and returns its reply. Panics on an error reply.
    fn command(&mut self, words: &[&[u8]]) -> RespValue {
        self.try_command(words).unwrap()
    }

    fn try_command(&mut self, words: &[&[u8]]) -> Result<RespValue, String> {
        let mut request = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            request.extend(
                format!("${}\r\n", word.len()).bytes().chain(word.iter().copied()).chain(*b"\r\n"),
            );
        }
        self.stream.get_mut().write_all(&request).unwrap();
        self.read()
    }

    fn read(&mut self) -> Result<RespValue, String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).unwrap();
        let (kind, rest) = line.trim_end().split_at(1);
        Ok(match (kind, rest.parse::<i64>()) {
            ("-", _) => return Err(rest.to_owned()),
            ("+", _) => RespValue::Bytes(rest.as_bytes().into()),
            (":", Ok(number)) => RespValue::Integer(number),
            ("$" | "*", Ok(-1)) => RespValue::Nil,
            ("$", Ok(length)) => {
                let mut bytes = vec![0; usize::try_from(length).unwrap() + 2];
                self.stream.read_exact(&mut bytes).unwrap();
                RespValue::Bytes(bytes[..bytes.len() - 2].into())
            }
            ("*", Ok(length)) => {
                RespValue::List((0..length).map(|_| self.read()).collect::<Result<_, _>>()?)
            }
            _ => panic!("{line}"),
        })
    }

    /// Returns a key's value and TTL. A sorted set yields one entry per member, with its score as
    /// the expiry.
    fn entries(&mut self, key: String) -> Vec<StoredKey> {
        if self.command(&[b"TYPE", key.as_bytes()]) != RespValue::Bytes(b"zset".as_slice().into()) {
            return self.plain_entry(key).into_iter().collect();
        }

        let RespValue::List(time) = self.command(&[b"TIME"]) else { panic!("TIME is not a list") };
        let now = redlockd_redis::node::wire::script_replies::time(&mut time.into_iter()).unwrap();
        let now_ms = now.as_millis();

        let reply = self.command(&[b"ZRANGE", key.as_bytes(), b"0", b"-1", b"WITHSCORES"]);
        let RespValue::List(members) = reply else { panic!("ZRANGE is not a list") };
        let members: Vec<String> = members.into_iter().map(text).collect();

        let member = |pair: &[String]| {
            let left = pair[1].parse::<u64>().unwrap().saturating_sub(now_ms);
            (left > 0).then(|| (key.clone(), Some(pair[0].clone().into_bytes()), Some(left)))
        };
        let mut entries: Vec<StoredKey> = members.chunks(2).filter_map(member).collect();
        entries.sort();
        entries
    }

    fn plain_entry(&mut self, key: String) -> Option<StoredKey> {
        let left = self.command(&[b"PTTL", key.as_bytes()]);
        let bytes = match self.command(&[b"TYPE", key.as_bytes()]) {
            RespValue::Bytes(kind) if &*kind == b"string" => {
                match self.command(&[b"GET", key.as_bytes()]) {
                    RespValue::Bytes(bytes) => Some(bytes.to_vec()),
                    _ => return None,
                }
            }
            _ => None,
        };

        match left {
            RespValue::Integer(-2) => None,
            RespValue::Integer(left) => Some((key, bytes, left.try_into().ok())),
            other => panic!("{other:?}"),
        }
    }
}

fn open(redis: &Redis) -> BufReader<TcpStream> {
    let stream = TcpStream::connect(redis.address()).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    BufReader::new(stream)
}

impl ServerControl for RunningServer {
    fn put(&mut self, key: &str, bytes: &[u8], left_ms: Option<u64>) {
        self.command(&[b"SET", key.as_bytes(), bytes]);
        if let Some(ms) = left_ms {
            self.command(&[b"PEXPIRE", key.as_bytes(), ms.to_string().as_bytes()]);
        }
    }

    fn put_list(&mut self, key: &str) {
        self.delete(key);
        self.command(&[b"RPUSH", key.as_bytes(), b"entry"]);
    }

    fn delete(&mut self, key: &str) {
        self.command(&[b"DEL", key.as_bytes()]);
    }

    fn eval(&mut self, script: &str, args: &[&[u8]]) -> Result<RespValue, String> {
        self.try_command(&[&[b"EVAL", script.as_bytes(), b"0"], args].concat())
    }

    fn keys(&mut self) -> Vec<StoredKey> {
        let RespValue::List(names) = self.command(&[b"KEYS", b"*"]) else {
            panic!("KEYS is no list")
        };
        let mut names: Vec<String> = names.into_iter().map(text).collect();
        names.sort();
        names.into_iter().flat_map(|key| self.entries(key)).collect()
    }

    fn flush_scripts(&mut self) {
        self.command(&[b"SCRIPT", b"FLUSH"]);
    }

    fn set_full(&mut self, full: bool) {
        self.command(&[b"CONFIG", b"SET", b"maxmemory", if full { b"1" } else { b"0" }]);
    }

    fn restart(&mut self) {
        self.redis.restart();
        self.stream = open(&self.redis);
    }

    fn pause(&mut self, micros: u64) {
        std::thread::sleep(Duration::from_micros(micros));
    }

    fn now(&mut self) -> NodeTimestamp {
        wall_clock()
    }
}

fn text(raw: RespValue) -> String {
    match raw {
        RespValue::Bytes(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    }
}
