//! The part of `Connection` that all test doubles have in common.

/// Implements `execute_overlapping` and the released `call` with the connection's own `execute`.
macro_rules! forward_to_execute {
    () => {
        fn call<'a>(
            &'a self,
            batch: &'a [&'a redlockd_cluster::node::Op],
            limit: BatchRoundTripLimit,
        ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
            redlockd_cluster::node::Op::execute_on(self, batch, limit)
        }

        fn execute_overlapping<'a>(
            &'a self,
            batch: &'a [&'a Operation],
            limit: BatchRoundTripLimit,
        ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
            self.execute(batch, limit)
        }
    };
}

pub(crate) use forward_to_execute;
