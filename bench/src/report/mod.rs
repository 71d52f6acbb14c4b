//! Formats benchmark results as [`text`] for a terminal, or as an [`html`] page.

pub mod html;
pub mod labels;
mod shards;
pub mod table;
pub mod text;
