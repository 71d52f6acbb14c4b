//! Decides what listings, summaries and histories report about the locks.
//!
//! [`lock_listing`] merges the nodes' scans into sorted pages, and [`listing_progress`] tracks an
//! unsorted listing. [`lock_summary`] and [`lock_summary_builder`] summarize scans in bounded
//! memory. [`lock_history`] keeps the recent events of one lock. [`recent_counts`] ranks locks and
//! callers, and [`oldest_leases`] finds the oldest renewed lease. [`expiry_evidence`] tells an
//! expiry from a lease that has moved to another proxy.

pub mod expiry_evidence;
pub mod listing_progress;
pub mod lock_history;
pub mod lock_listing;
pub mod lock_summary;
pub mod lock_summary_builder;
pub mod oldest_leases;
pub mod recent_counts;
