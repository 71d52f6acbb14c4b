//! Tests a connection that implements only the released methods, as one in another program does.

use redlockd::node::Op;
use redlockd_engine::voting::reply::Reply;

use super::*;

struct ForeignConnection(Box<dyn Connection>);

impl Connection for ForeignConnection {
    fn probe(&self) -> BoxFuture<'_, Result<ServerInfo, ConnectionError>> {
        self.0.probe()
    }

    fn call<'a>(
        &'a self,
        batch: &'a [&'a Op],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        self.0.call(batch, limit)
    }

    fn closed(&self) -> BoxFuture<'static, Arc<str>> {
        self.0.closed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_connection_runs_the_proxys_operations() {
    let world = world(3).await;
    let connection = ForeignConnection(world.nodes[0].connect().await.unwrap());
    connection.probe().await.unwrap();

    let inspect = Operation::Inspect { key: "lock:a".into() };
    let batch = [&inspect];
    let limit = BatchRoundTripLimit::RoundTrips;

    for call in [connection.execute(&batch, limit), connection.execute_overlapping(&batch, limit)] {
        assert_eq!(call.await.unwrap().replies, [Reply::Absent]);
    }
}
