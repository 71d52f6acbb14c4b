//! Sends and reads the cluster headers of every call on a connection.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use redlock_types::cluster_header::{CLUSTER, IF_CLUSTER, OTHER_CLUSTER};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::{Channel, Error};
use tower::Service;

use crate::known_cluster::KnownCluster;

/// A gRPC channel that records the cluster IDs in its responses.
#[derive(Clone, Debug)]
pub struct ClusterChannel {
    pub(crate) channel: Channel,
    pub(crate) cluster: Arc<KnownCluster>,
    /// The IDs that every request names, if the address comes from an earlier DNS answer.
    pub(crate) required_ids: Option<HeaderValue>,
}

impl Service<Request<Body>> for ClusterChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(ids) = &self.required_ids {
            request.headers_mut().insert(IF_CLUSTER, ids.clone());
        }

        let (response, cluster) = (self.channel.call(request), self.cluster.clone());
        Box::pin(async move {
            let response = response.await?;
            if !response.headers().contains_key(OTHER_CLUSTER) {
                cluster.on_served(response.headers().get(CLUSTER));
            }
            Ok(response)
        })
    }
}
