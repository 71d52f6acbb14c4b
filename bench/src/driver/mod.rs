//! Generates load and measures it.
//!
//! - [`runner`] runs the measurements of `load` and `suite` as a series of [`window`]s, and
//!   [`aggregate`] and [`cpu_use`] convert those to results.
//! - [`workers`] runs the clients. [`lock_names`] and [`arrivals`] choose the lock and the start
//!   time of each acquire/release cycle.
//! - [`checker`] checks safety, [`recorder`] collects latencies and errors, and [`outages`] finds
//!   outages. [`progress`] prints the state of the run, and [`stop`] ends it early.

pub mod aggregate;
pub mod arrivals;
pub mod checker;
mod cpu_use;
pub mod lock_names;
mod outages;
mod progress;
mod recorder;
pub mod runner;
pub mod stop;
pub mod window;
mod workers;
