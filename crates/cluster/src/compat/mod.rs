//! Methods of earlier releases that have been renamed or replaced, and the conversions into released
//! types that cannot grow. The proxy calls only the conversions.

mod acquire_encoding;
mod acquire_methods;
mod address_encoding;
mod address_methods;
mod background_scan;
mod batch_flush_methods;
mod connection_error_encoding;
mod first_release;
mod leases;
mod no_quorum_encoding;
mod op_encoding;
mod op_methods;
mod renamed_methods;
