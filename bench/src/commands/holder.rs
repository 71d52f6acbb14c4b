//! The hidden `holder` command, with which `bench/clients/run` measures the Rust client.
//!
//! The command implements `lock` and `release` of the conformance driver in `clients/README.md`.

use std::collections::HashMap;
use std::time::Duration;

use redlockd::client::{Client, Released};
use serde_derive::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::oneshot;

use crate::Error;

/// One line of standard input.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "lowercase")]
enum Command {
    Lock { id: u64, name: String, ttl: u64 },
    Release { id: u64 },
}

/// Runs the commands on standard input against the proxies in `REDLOCKD_SERVER`.
pub async fn run() -> Result<(), Error> {
    let servers = std::env::var("REDLOCKD_SERVER")
        .map_err(|_| "set REDLOCKD_SERVER to the address of a proxy")?;
    let client = Client::connect(servers.split(',')).await?;

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut releases = HashMap::new();
    let mut holders = Vec::new();
    while let Some(line) = lines.next_line().await? {
        match serde_json::from_str(&line)? {
            Command::Lock { id, name, ttl } => {
                let (release, is_released) = oneshot::channel::<()>();
                releases.insert(id, release);
                let holding =
                    hold(client.clone(), id, name, Duration::from_millis(ttl), is_released);
                holders.push(tokio::spawn(async move {
                    let event = match holding.await {
                        Ok(outcome) => json!({ "id": id, "is": outcome }),
                        Err(error) => {
                            json!({ "id": id, "is": "unavailable", "detail": error.to_string() })
                        }
                    };
                    println!("{event}");
                }));
            }
            Command::Release { id } => drop(releases.remove(&id)),
        }
    }

    drop(releases);
    futures::future::try_join_all(holders).await?;
    client.shutdown().await;
    Ok(())
}

/// Holds one lock until the sender of `release` is dropped. Returns the name of the final event.
async fn hold(
    client: Client,
    id: u64,
    name: String,
    ttl: Duration,
    release: oneshot::Receiver<()>,
) -> Result<&'static str, Error> {
    let lease = client.lock(name).ttl(ttl).acquire().await?;
    let token = lease.token().map(|token| token.get());
    println!("{}", json!({ "id": id, "is": "held", "token": token, "slot": lease.slot() }));

    tokio::select! {
        _ = lease.lost() => Ok("lost"),
        _ = release => {
            let is_freed = matches!(lease.release().await?, Released::Freed);
            Ok(if is_freed { "released" } else { "not_held" })
        }
    }
}
