//! Tests a client whose token is replaced while it holds a lease.

use super::permissions::AccessFixture;
use super::*;

/// With the notice period of `redlockd run`, the client gives up a lease before the proxy reports
/// it as lost. The client must therefore reconnect as soon as a renewal is overdue.
#[tokio::test]
async fn a_session_with_a_rotated_token_reconnects_and_keeps_its_lease() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let rights = "lock = [\"*\"]";
    access.write(&[("worker", rights)]);
    let (proxy, file, ttl) =
        (access.proxy(&cluster, &[]).await, access.token("worker"), Duration::from_secs(12));
    let client = Client::builder([proxy.url()]).token_file(&file).connect().await.unwrap();
    let lease =
        client.lock("a").ttl(ttl).notice(ttl / 4).wait(TEST_TIMEOUT).acquire().await.unwrap();

    // The identity keeps its name, and has only the new token.
    std::fs::rename(access.token("oncall"), &file).unwrap();
    let rotated = AccessFixture::new();
    rotated.write(&[("oncall", rights)]);
    std::fs::write(
        rotated.file(),
        std::fs::read_to_string(rotated.file()).unwrap().replace("[oncall]", "[worker]"),
    )
    .unwrap();
    std::fs::rename(rotated.file(), access.file()).unwrap();
    proxy.process.signal(Signal::SIGHUP);

    let lost = tokio::time::timeout(ttl * 3 / 2, lease.lost()).await;
    assert!(lost.is_err(), "{lost:?}");
    assert_eq!(lease.release().await.unwrap(), redlockd::client::Released::Freed);
    client.shutdown().await;
}
