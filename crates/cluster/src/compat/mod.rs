//! The types, methods and module paths of earlier releases that have been replaced, and the
//! conversions into released types that cannot grow. The proxy calls only the conversions.

pub(crate) mod acquire;
mod acquire_encoding;
mod acquire_methods;
pub(crate) mod address;
mod address_encoding;
mod address_methods;
mod background_scan;
mod batch_flush_methods;
mod connection_error_encoding;
mod first_release;
mod leases;
mod no_quorum_encoding;
pub(crate) mod node_paths;
pub(crate) mod op;
mod op_encoding;
pub(crate) mod op_methods;
mod renamed_methods;
pub(crate) mod script_encoding;
