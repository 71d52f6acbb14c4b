//! Methods of earlier releases that have been renamed or replaced. The proxy does not call them.

mod background_scan;
mod batch_flush_methods;
mod first_release;
mod leases;
mod renamed_methods;
