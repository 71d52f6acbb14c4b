//! Methods of earlier releases that have been renamed or replaced. The proxy does not call them.

mod background_scan;
mod first_release;
mod flush;
mod leases;
mod renamed_methods;
