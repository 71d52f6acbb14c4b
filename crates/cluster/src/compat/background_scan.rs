//! Supports the deprecated `look_through` methods, which scan the locks stored on one node.

use parking_lot::Mutex;
use redlockd_engine::inspection::lock_summary::ScannedLock;

use crate::coordinator::background_scan::ScanConsumer;

/// An adapter that passes the locks found on the first scanned node to a callback.
pub(super) struct FirstNodeScanAdapter<F>(Mutex<F>);

impl<F> FirstNodeScanAdapter<F> {
    pub(super) fn new(on_rows: F) -> Self {
        Self(Mutex::new(on_rows))
    }
}

impl<F: FnMut(Vec<ScannedLock>, u64)> ScanConsumer for FirstNodeScanAdapter<F> {
    fn add_rows(&self, rows: Vec<ScannedLock>, asked_ms: u64, is_first_node: bool) {
        if is_first_node {
            self.0.lock()(rows, asked_ms);
        }
    }

    fn needs_all_nodes(&self) -> bool {
        false
    }

    fn needs_all_holders(&self) -> bool {
        false
    }

    fn is_urgent(&self) -> bool {
        false
    }
}
