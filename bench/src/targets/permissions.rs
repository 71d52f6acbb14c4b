//! Tests whether the Redis ACL allows the commands that a target sends directly to the servers.

use futures::future::join_all;
use redis::Cmd;

use super::{BenchTarget, rslock, set_nx};
use crate::servers::BenchServers;
use crate::servers::redis_admin::QUERY_TIMEOUT;

/// A script without any effect.
const EMPTY_SCRIPT: &str = "return 0";

/// The hash of no script.
const UNKNOWN_SCRIPT_HASH: &str = "0000000000000000000000000000000000000000";

/// Returns the first denial of a command of `target`, or `None` if no server that responds has one.
/// `name` must be an unused lock name. No key is written.
pub async fn find_denial(
    target: BenchTarget,
    servers: &BenchServers,
    name: &str,
) -> Option<String> {
    let commands = commands(target, servers, name)?;
    let locations = servers.responsive_servers().await;
    let tests = locations.iter().map(|location| {
        tokio::time::timeout(QUERY_TIMEOUT, async {
            location.connect().await.ok()?.find_denial(&commands).await
        })
    });
    join_all(tests).await.into_iter().find_map(|outcome| outcome.ok()?)
}

/// Returns commands that need the permissions of `target`, or `None` if a proxy of the run needs
/// the same ones.
fn commands(target: BenchTarget, servers: &BenchServers, name: &str) -> Option<Vec<Cmd>> {
    let key = match target {
        BenchTarget::SetNx => set_nx::key(name),
        BenchTarget::Rslock => rslock::key(name),
        BenchTarget::Direct if servers.has_external_proxies() => {
            format!("{}{name}", servers.key_prefix())
        }
        _ => return None,
    };

    let mut commands = vec![vec!["SET", &key, "", "XX"], vec!["GET", &key], vec!["DEL", &key]];
    if target != BenchTarget::Rslock {
        commands.push(vec!["EVAL", EMPTY_SCRIPT, "1", &key]);
    }
    if target != BenchTarget::SetNx {
        commands.push(vec!["EVALSHA", UNKNOWN_SCRIPT_HASH, "1", &key]);
    }
    if target == BenchTarget::Rslock {
        commands.push(vec!["SCRIPT", "LOAD", EMPTY_SCRIPT]);
    }
    Some(commands.iter().map(|words| Cmd::new().arg(words).clone()).collect())
}
