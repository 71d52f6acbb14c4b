//! Tests that the proxy opens the keys, lock IDs and files that each release has stored.
//!
//! `record.py` has written the dumps in `stored` with the releases' own binaries.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlockd::proto::renew_response::Outcome as Renewal;
use redlockd::proto::{AcquireRequest, ReleaseOutcome};
use redlockd_engine::nodes::membership_record::MembershipRecord;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::clock::FakeWallClock;
use crate::support::*;

/// The name of the counter server in a dump. The nodes are `a`, `b` and `c`.
const COUNTER: char = 'z';

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn texts(value: &Value) -> Vec<&str> {
    value.as_array().unwrap().iter().map(text).collect()
}

/// Returns the milliseconds since a line of a dump was recorded.
fn age_ms(line: &Value) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(now.as_millis()).unwrap() - line["at"].as_i64().unwrap() * 1_000
}

/// The servers and files of a dump, as if the release's proxy had just stopped.
struct Restored {
    lines: Vec<Value>,
    servers: BTreeMap<char, Redis>,
    directory: TempDir,
}

impl Restored {
    fn from_dump(path: &Path) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let dump = fs::read_to_string(path).unwrap();
        let mut dump = dump.replace("<directory>", directory.path().to_str().unwrap());

        let mut servers = BTreeMap::new();
        for name in ['a', 'b', 'c', COUNTER] {
            let address = format!("<address {name}>");
            if !dump.contains(&address) {
                continue;
            }
            let server = Redis::start(&[]);
            dump = dump.replace(&address, &server.address());
            for field in ["run_id", "master_replid"] {
                dump = dump.replace(&format!("<{field} {name}>"), &server.info(field));
            }
            servers.insert(name, server);
        }

        let lines = dump.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let restored = Self { lines, servers, directory };
        for file in restored.lines_with("file") {
            let path = restored.directory.path().join(text(&file["file"]));
            fs::write(path, text(&file["text"])).unwrap();
        }
        restored.lines_with("key").for_each(|key| restored.write_key(key));
        restored
    }

    fn lines_with(&self, field: &'static str) -> impl Iterator<Item = &Value> {
        self.lines.iter().filter(move |line| line.get(field).is_some())
    }

    /// Returns the incarnation ID of each node. Only a recovery changes it.
    fn incarnations(&self) -> [String; 3] {
        ['a', 'b', 'c'].map(|node| {
            let record = self.servers[&node].cli(&["GET", "redlockd:member"]);
            record.split(' ').find_map(|field| field.strip_prefix("id=")).unwrap_or("0").to_owned()
        })
    }

    fn write_key(&self, key: &Value) {
        let name = text(&key["key"]);
        let mut words = Vec::from_iter(texts(&key["words"]).into_iter().map(str::to_owned));
        let command = match text(&key["type"]) {
            "string" => "SET",
            "hash" => "HSET",
            "zset" => {
                // A score is an expiry time, and `ZADD` takes it before the member.
                for pair in words.as_chunks_mut::<2>().0 {
                    pair[1] = (pair[1].parse::<i64>().unwrap() + age_ms(key)).to_string();
                    pair.swap(0, 1);
                }
                "ZADD"
            }
            other => panic!("{name} has the unknown type {other}"),
        };

        let words = words.iter().map(String::as_str);
        let command = Vec::from_iter([command, name].into_iter().chain(words));
        for server in text(&key["on"]).chars().map(|name| &self.servers[&name]) {
            server.cli(&command);
            assert_eq!(server.cli(&["EXISTS", name]), "1", "{command:?}");
            if let Some(ms) = key["ttl_ms"].as_u64() {
                server.cli(&["PEXPIRE", name, &ms.to_string()]);
            }
        }
    }
}

/// Checks that a lease excludes others, renews and releases, and that the next token is higher.
async fn check_lease(proxy: &Proxy, lease: &Value) {
    let mut client = proxy.client().await;
    let lock_id = text(&lease["lock_id"]);
    let names = texts(&lease["blocks"]);
    for name in &names {
        contended(&mut client, request_for(name)).await;
    }

    match renew(&mut client, lock_id, seconds(3_000)).await {
        Renewal::Renewed(_) => assert_eq!(lease["is_revoked"], false, "{lease}"),
        Renewal::Lost(lost) => assert!(lost.revoked && lease["is_revoked"] == true, "{lease}"),
    }
    assert_eq!(release(&mut client, lock_id).await, ReleaseOutcome::Released, "{lease}");

    // The wait is far shorter than the TTL, so a grant proves the release.
    let request = AcquireRequest { wait: seconds(60), ..request_for(names[0]) };
    let next = granted(&mut client, request).await;
    assert!(token(&next) > lease["token"].as_u64().unwrap(), "{lease}: {next:?}");
    release(&mut client, &next.lock_id).await;
}

/// Checks that a finished job does not run again at the time of the dump.
fn check_job(proxy: &Proxy, job: &Value) {
    let clock = FakeWallClock::new();
    clock.set_offset(-age_ms(job) * 1_000);

    let mut command = redlockd();
    command.envs(clock.environment()).args(["run", "--server", &proxy.url(), "-E", "0"]);
    command.args(texts(&job["job"])).args(["--", "echo", "ran"]);
    let output = CommandOutput::from(command.output().unwrap());
    assert_eq!((output.code, &*output.stdout), (0, ""), "{job}: {}", output.stderr);
}

async fn check_hold(proxy: &Proxy, name: &str) {
    let refusal = contended(&mut proxy.client().await, request_for(name)).await;
    let left = std_duration(refusal.retry_after);
    assert!(left > Duration::from_hours(8) && left < Duration::from_hours(10), "{refusal:?}");
    assert_contains(&run(proxy, &["list", name]).stdout, &["hold until", "freeze"]);
    assert_eq!(run(proxy, &["unhold", name]).code, 0);
}

/// Checks that the token of the identity `ci` may lock only its own names.
fn check_access(proxy: &Proxy, directory: &Path) {
    let path = directory.join("ci.token");
    fs::write(&path, "example-token").unwrap();
    let acquire = |name| run(proxy, &["acquire", name, "--token-file", path.to_str().unwrap()]);

    assert_eq!(acquire("ci/build").code, 0);
    assert_contains(&acquire("other").stderr, &["PERMISSION_DENIED"]);
}

async fn open(path: &Path) {
    println!("{}", path.display());
    let restored = Restored::from_dump(path);
    let directory = restored.directory.path();
    let incarnations = restored.incarnations();
    let proxy = Proxy::builder().config_file(&directory.join("redlockd.toml")).start().await;

    assert_ne!(restored.lines_with("lock_id").count(), 0);
    for lease in restored.lines_with("lock_id") {
        check_lease(&proxy, lease).await;
    }
    for hold in restored.lines_with("hold") {
        check_hold(&proxy, text(&hold["hold"])).await;
    }
    restored.lines_with("job").for_each(|job| check_job(&proxy, job));
    if directory.join("access.toml").exists() {
        check_access(&proxy, directory);
    }

    // A recovery could hide that the proxy has misread a record.
    assert_eq!(restored.incarnations(), incarnations);
}

fn dumps() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility/stored");
    let dumps = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!dumps.is_empty());
    dumps
}

#[tokio::test]
async fn the_proxy_opens_the_data_of_every_release() {
    for dump in dumps() {
        open(&dump).await;
    }
}

/// Returns the membership records of a dump, with its placeholders as single words.
fn membership_records(path: &Path) -> Vec<String> {
    let dump = fs::read_to_string(path).unwrap();
    let dump = dump.replace("<run_id ", "<run_id_").replace("<master_replid ", "<master_replid_");

    let lines = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let records = lines.filter(|line| line["key"] == "redlockd:member");
    records.map(|line| text(&line["words"][0]).to_owned()).collect()
}

#[test]
fn the_membership_records_of_every_release_round_trip() {
    for dump in dumps() {
        let records = membership_records(&dump);
        assert_eq!(records.len(), 3, "{}", dump.display());

        for stored in records {
            // A write sets the current tag, and adds the incarnation IDs that 0.1.0 lacks.
            let mut expected = stored.replace("redlockd/1 ", "redlockd/2 ");
            if !stored.contains(" id=") {
                expected = expected.replace(" nodes=", " id=0 seats=0,0,0 nodes=");
            }
            assert_eq!(MembershipRecord::parse(&stored).unwrap().to_string(), expected);
        }
    }
}
