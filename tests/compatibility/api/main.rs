//! Compiles only while the libraries keep the public API of the recorded commits.
//!
//! `cargo check --workspace --test api` verifies it; nothing here runs. `make record-api COMMIT=..`
//! adds a commit. If a line stops compiling, restore the API with a re-export, a type alias or a
//! deprecated forwarder instead of editing the record.
//!
//! `commit_COMMIT.exceptions` lists the items of a commit that cannot be restored, each with its
//! reason and replacement. The recorder leaves out the checks for them.
//!
//! The record has every public path, field, variant, signature, trait item and trait implementation
//! with the default features. Of the auto traits, it has `Send` and `Sync`, but not for the results
//! of `async fn` and `impl Trait`. Protobuf types and constant arrays may grow.
#![allow(deprecated, nonstandard_style, unused, clippy::all)]

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// Captures the type of a value. Unlike `let _: &str = value`, this allows no deref coercion.
fn exact<T: ?Sized>(value: &T) -> Exact<'_, T> {
    Exact(value)
}

struct Exact<'a, T: ?Sized>(&'a T);

impl<T: ?Sized> Exact<'_, T> {
    fn is<Expected: SameAs<T> + ?Sized>(self) {}
}

trait SameAs<T: ?Sized> {}

impl<T: ?Sized> SameAs<T> for T {}

/// Checks the types of fields that a pattern has bound by reference.
macro_rules! typed {
    ($($field:ident: $type:ty),*) => {{ $(exact($field).is::<$type>();)* }};
}

/// Checks `Type: Bounds`, optionally preceded by `[generic parameters] [where predicates]`.
macro_rules! implements {
    ([$($params:tt)*] [$($predicates:tt)*] $type:ty: $($bounds:tt)+) => {{
        fn check<$($params)*>(value: $type) -> impl $($bounds)+ where $($predicates)* {
            value
        }
    }};
    ($type:ty: $($bounds:tt)+) => {{
        fn check() where $type: $($bounds)+ {}
    }};
}

#[rustfmt::skip]
mod released;
