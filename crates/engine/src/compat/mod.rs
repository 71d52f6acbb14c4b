//! Module paths and methods of earlier releases that have been replaced, and the decoding of
//! released types that cannot grow. The proxy calls only the decoding.

mod deprecated_method_macro;
mod first_release;
mod message_decoding;
mod migration;
pub(crate) mod module_paths;
mod renamed_methods;
mod vote_counting;
