//! Backward-compatible aliases that keep the old names of renamed items working.
//!
//! Each such module re-exports the module of the same name from here.

pub(crate) mod commands {
    pub use crate::commands::man_and_completions as manual;
}

pub(crate) mod config {
    pub use crate::config::{
        FrontEndConfig as Faces, ServerTlsFiles as ServerFiles, WaitQueueLimits as LineBounds,
    };
}
