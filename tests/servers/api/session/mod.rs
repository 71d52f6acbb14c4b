//! Tests sessions on real servers: renewal, loss notifications, adoption and termination
//! (`docs/design/protocol/sessions.md`, "Sessions").
mod adoption;
pub mod client;
mod losses;
mod mass_loss;
mod requests;
mod resumption;
mod termination;
