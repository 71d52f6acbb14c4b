//! What it costs another caller when many leases end at once.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::Suite;
use crate::Error;
use crate::call::Caller;
use crate::client::{Client, Terms};
use crate::servers::Servers;
use crate::targets::{TTL, unary};

/// From one of its pairs to the next.
const PAUSE: Duration = Duration::from_millis(2);

/// Between looks whether the leases are gone.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// By then they have to be.
const PATIENCE: Duration = Duration::from_secs(120);

/// Ends sessions that hold so many leases. How many times as long as before another caller's median pair takes until they are gone.
pub async fn beside_the_end<S>(suite: &Suite<'_>, servers: &Servers, sessions: S, leases: u64) -> Result<f64, Error> {
    let mut node = servers.links().await?.swap_remove(0);
    let rest = async {
        tokio::time::sleep(suite.args.window).await;
        Ok(())
    };
    let usual = pairs_during(servers, rest).await?;
    // A hundredth may be missing on this node, and others come and go.
    let (few, began) = (node.size().await?.saturating_sub(leases) + leases / 100 + 10, Instant::now());
    let end = async {
        drop(sessions);
        while node.size().await? > few {
            if began.elapsed() > PATIENCE {
                return Err("the leases of sessions that have ended are still there".into());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    };
    let meanwhile = pairs_during(servers, end).await?;
    let (took, [usual, meanwhile]) = (began.elapsed(), [usual, meanwhile].map(median_and_longest));
    suite.bench.say(&format!(
        "{leases} leases were gone after {took:.1?}; another caller's pairs took {:.2?} meanwhile, {:.2?} at most; before, {:.2?} and {:.2?}",
        meanwhile.0, meanwhile.1, usual.0, usual.1
    ));
    Ok(meanwhile.0.div_duration_f64(usual.0))
}

fn median_and_longest(mut times: Vec<Duration>) -> (Duration, Duration) {
    times.sort();
    (times[times.len() / 2], times[times.len() - 1])
}

/// How long each took, one at least. On a thread of its own: ours is as busy with the end of the sessions as the proxy.
async fn pairs_during(servers: &Servers, work: impl Future<Output = Result<(), Error>>) -> Result<Vec<Duration>, Error> {
    let (proxy, (begins, has_begun), (goes_on, asked)) = (servers.proxy(), oneshot::channel(), oneshot::channel());
    let caller = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(pairs(proxy, begins, goes_on))
    });
    // Else the caller says why not.
    if has_begun.await.is_ok() {
        work.await?;
    }
    drop(asked);
    caller.await?
}

async fn pairs(proxy: String, begins: oneshot::Sender<()>, goes_on: oneshot::Sender<()>) -> Result<Vec<Duration>, Error> {
    let mut client = unary::clients::<Caller>(&[proxy], 1, Terms { ttl: TTL, wait: Duration::ZERO }).await?.swap_remove(0);
    let _ = begins.send(());
    let mut times = Vec::new();
    while times.is_empty() || !goes_on.is_closed() {
        let began = Instant::now();
        let (held, _) = client.take("bystander").await.map_err(|failure| failure.what)?;
        client.give_back(held).await.map_err(|failure| failure.what)?;
        times.push(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    Ok(times)
}
