//! Deprecated methods for flushing batched Redis commands.
//!
//! They do nothing, because batches are now sent without waiting to fill.

use crate::coordinator::Coordinator;
use crate::groups::NodeGroupRouter;
use crate::node::link::NodeLink;

impl Coordinator {
    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub fn flush(&self) {}

    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub fn hurry(&self) {}
}

impl NodeGroupRouter {
    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub async fn flush(&self) {}

    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub async fn hurry(&self) {}
}

impl NodeLink {
    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub fn flush(&self) {}

    #[doc(hidden)]
    #[deprecated = "has no effect, because batches are sent without delay"]
    pub fn hurry(&self) {}
}
