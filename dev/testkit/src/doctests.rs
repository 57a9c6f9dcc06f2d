//! Compiles the Rust examples in the guides.
//!
//! The client cannot do this, because a published crate must not read files outside its directory.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/production.md")]
struct Production;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/rust.md")]
struct Rust;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/testing.md")]
struct Testing;
