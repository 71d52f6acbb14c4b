//! A common interface to the fenced example resources, with addresses that a child process can use.

use std::fmt;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::routing::get;
use tokio::net::TcpListener;

use super::fenced_http;
use super::postgres::{self, Postgres};
use crate::support::Redis;

/// The name of the protected row or key, which is independent of the lock name.
pub const NAME: &str = "orders/42";

pub fn example(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/fencing").join(file)
}

/// The check that a resource applies to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCheck {
    /// The resource checks the fencing token, as the examples do.
    Token,
    /// The resource ignores the fencing token.
    None,
}

impl WriteCheck {
    /// Returns the HTTP path of the document that uses this check.
    fn path(self) -> &'static str {
        match self {
            Self::Token => "/document",
            Self::None => "/unchecked",
        }
    }
}

/// The result of a write or read on a fenced resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessResult {
    Done,
    Refused,
    /// The token was invalid, or the resource did not respond.
    Error(String),
}

impl AccessResult {
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }
}

#[derive(Clone, Debug)]
pub enum Resource {
    Redis { port: u16 },
    Postgres { programs: PathBuf, socket: PathBuf },
    Http { address: SocketAddr },
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Redis { port } => write!(f, "redis|{port}"),
            Self::Postgres { programs, socket } => {
                write!(f, "postgres|{}|{}", programs.display(), socket.display())
            }
            Self::Http { address } => write!(f, "http|{address}"),
        }
    }
}

impl FromStr for Resource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split('|').collect::<Vec<_>>()[..] {
            ["redis", port] => Ok(Self::Redis { port: port.parse().unwrap() }),
            ["postgres", programs, socket] => {
                Ok(Self::Postgres { programs: programs.into(), socket: socket.into() })
            }
            ["http", address] => Ok(Self::Http { address: address.parse().unwrap() }),
            _ => Err(format!("{text:?} is no resource")),
        }
    }
}

impl Resource {
    /// Writes on behalf of the holder of a token.
    pub fn write(&self, check: WriteCheck, token: &str, value: &str) -> AccessResult {
        match (self, check) {
            (Self::Redis { port }, WriteCheck::Token) => {
                parse_script_reply(&eval(*port, "fenced_set.lua", &[token, value]))
            }
            (Self::Redis { port }, WriteCheck::None) => {
                redis_cli(*port, &["HSET", NAME, "value", value]);
                AccessResult::Done
            }
            (Self::Postgres { programs, socket }, WriteCheck::Token) => {
                let call = format!("EXECUTE fenced_write('{NAME}', {token}, '{value}')");
                run_sql(prepared(programs, socket).args(["-c", &call])).0
            }
            (Self::Postgres { programs, socket }, WriteCheck::None) => {
                let update = format!(
                    "UPDATE fenced SET value = '{value}' WHERE name = '{NAME}' RETURNING name"
                );
                run_sql(postgres::psql(programs, socket).args(["-c", &update])).0
            }
            (Self::Http { address }, _) => {
                let token = format!("Fencing-Token: {token}\r\n");
                parse_http_response(&http(*address, "PUT", check.path(), &token, value)).0
            }
        }
    }

    /// Reads with a token, which blocks the writes of earlier holders. The value is meaningful only
    /// if the read is accepted.
    pub fn read(&self, token: &str) -> (AccessResult, String) {
        match self {
            Self::Redis { port } => {
                let reply = eval(*port, "fenced_get.lua", &[token]);
                (parse_script_reply(&reply), reply.lines().nth(2).unwrap_or_default().to_owned())
            }
            Self::Postgres { programs, socket } => run_sql(
                prepared(programs, socket)
                    .args(["-c", &format!("EXECUTE fenced_read('{NAME}', {token})")]),
            ),
            Self::Http { address } => {
                let token = format!("Fencing-Token: {token}\r\n");
                parse_http_response(&http(*address, "GET", WriteCheck::Token.path(), &token, ""))
            }
        }
    }

    /// Returns the stored value without presenting a token.
    pub fn value(&self, check: WriteCheck) -> String {
        match self {
            Self::Redis { port } => redis_cli(*port, &["HGET", NAME, "value"]),
            Self::Postgres { programs, socket } => {
                let select = format!("SELECT value FROM fenced WHERE name = '{NAME}'");
                run_sql(postgres::psql(programs, socket).args(["-c", &select])).1
            }
            Self::Http { address } => http(*address, "GET", check.path(), "", "").1,
        }
    }
}

/// Runs `redis-cli` and returns its output, which has one line per reply element.
fn redis_cli(port: u16, args: &[&str]) -> String {
    let output =
        Command::new("redis-cli").args(["-p", &port.to_string()]).args(args).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn eval(port: u16, script: &str, args: &[&str]) -> String {
    redis_cli(port, &[&["--eval", example(script).to_str().unwrap(), NAME, ","], args].concat())
}

fn parse_script_reply(reply: &str) -> AccessResult {
    match reply.lines().next() {
        Some("1") => AccessResult::Done,
        Some("0") => AccessResult::Refused,
        _ => AccessResult::Error(reply.to_owned()),
    }
}

/// Returns a `psql` command that first prepares the example's SQL statements.
pub fn prepared(programs: &Path, socket: &Path) -> Command {
    let mut command = postgres::psql(programs, socket);
    command.arg("-f").arg(example("fenced_write.sql"));
    command
}

/// Runs a `psql` command. Returns `Done` with the row's contents if the statement returned a row.
fn run_sql(command: &mut Command) -> (AccessResult, String) {
    let output = command.output().unwrap();
    let rows = String::from_utf8(output.stdout).unwrap();
    let result = match (output.status.success(), rows.is_empty()) {
        (true, false) => AccessResult::Done,
        (true, true) => AccessResult::Refused,
        (false, _) => AccessResult::Error(String::from_utf8_lossy(&output.stderr).into_owned()),
    };
    (result, rows.trim_end().to_owned())
}

/// Sends an HTTP request and returns the status and body. Each line of `headers` must end in CRLF.
pub fn http(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    );

    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();

    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn parse_http_response((status, body): &(u16, String)) -> (AccessResult, String) {
    let result = match status {
        200 | 204 => AccessResult::Done,
        412 => AccessResult::Refused,
        _ => AccessResult::Error(format!("{status}: {body}")),
    };
    (result, body.clone())
}

/// One initially empty instance of each resource type.
pub struct RunningResources {
    pub redis: Redis,
    pub postgres: Postgres,
    pub http: SocketAddr,
}

impl RunningResources {
    /// Starts all resources. Requires a multi-threaded runtime, because calls to them block.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = listener.local_addr().unwrap();
        tokio::spawn(async { axum::serve(listener, fenced_http::app().merge(unchecked())).await });
        let resources = Self { redis: Redis::start(&[]), postgres: Postgres::start(), http };

        // Create the table up front, because concurrent attempts to create it would conflict.
        let output =
            prepared(&resources.postgres.programs, resources.postgres.socket()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        resources
    }

    pub fn all(&self) -> [Resource; 3] {
        let programs = self.postgres.programs.clone();
        let socket = self.postgres.socket().to_owned();
        let postgres = Resource::Postgres { programs, socket };
        [Resource::Redis { port: self.redis.port }, postgres, Resource::Http { address: self.http }]
    }
}

/// Returns the routes of a document that does not check tokens.
fn unchecked() -> Router {
    let document = Arc::new(Mutex::new(String::new()));
    let read = document.clone();
    let read = async move || read.lock().unwrap().clone();
    let write = async move |body: String| *document.lock().unwrap() = body;
    Router::new().route(WriteCheck::None.path(), get(read).put(write))
}
