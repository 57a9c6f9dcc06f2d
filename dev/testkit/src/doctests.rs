//! Compiles the Rust examples in the guides.
//!
//! The client cannot do this, because a published crate must not read files outside its directory.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/batches.md")]
struct Batches;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/consuming.md")]
struct Consuming;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/crashes.md")]
struct Crashes;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/failures.md")]
struct Failures;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/long-jobs.md")]
struct LongJobs;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/producing.md")]
struct Producing;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/shutdown.md")]
struct Shutdown;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/testing.md")]
struct Testing;
