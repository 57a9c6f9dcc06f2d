//! Compiles the Rust examples in the guides.
//!
//! The client cannot do this, because a published crate must not read files outside its directory.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/consuming.md")]
struct Consuming;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/producing.md")]
struct Producing;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/testing.md")]
struct Testing;
