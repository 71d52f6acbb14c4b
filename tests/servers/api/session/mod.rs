//! Tests sessions on real servers: renewal, loss notifications, adoption and termination (protocol
//! section 8).
mod adoption;
pub mod client;
mod losses;
mod mass_loss;
mod requests;
mod resumption;
mod termination;
