//! Formats benchmark results as [`text`] for a terminal, or as an [`html`] page.
//!
//! Both start with the [`summary`], and show the tables of [`sections`].

mod bottleneck;
pub mod html;
pub mod labels;
mod paragraph;
mod sections;
pub mod summary;
pub mod table;
pub mod text;
