//! Tests a client whose token is replaced while it holds a lease.

use super::permissions::AccessFixture;
use super::*;

/// With the notice period of `redlockd run`, the client gives up a lease before the proxy reports
/// it as lost. The client must therefore reconnect as soon as a renewal is overdue.
#[tokio::test]
async fn a_session_with_a_rotated_token_reconnects_and_keeps_its_lease() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let permissions = "lock = [\"*\"]";
    access.write(&[("worker", permissions)]);
    let proxy = access.proxy(&cluster, &[]).await;

    let file = access.token("worker");
    let ttl = Duration::from_secs(12);
    let client = Client::builder([proxy.url()]).token_file(&file).connect().await.unwrap();
    let lease =
        client.lock("a").ttl(ttl).notice(ttl / 4).wait(TEST_TIMEOUT).acquire().await.unwrap();

    // The identity keeps its name, and has only the new token.
    std::fs::rename(access.token("oncall"), &file).unwrap();
    let rotated = AccessFixture::new();
    rotated.write(&[("oncall", permissions)]);
    let text = std::fs::read_to_string(rotated.file()).unwrap();
    std::fs::write(rotated.file(), text.replace("[oncall]", "[worker]")).unwrap();
    std::fs::rename(rotated.file(), access.file()).unwrap();
    proxy.process.signal(Signal::SIGHUP);

    let lost = tokio::time::timeout(ttl * 3 / 2, lease.lost()).await;
    assert!(lost.is_err(), "{lost:?}");
    assert_eq!(lease.release().await.unwrap(), redlockd::client::Released::Freed);
    client.shutdown().await;
}
