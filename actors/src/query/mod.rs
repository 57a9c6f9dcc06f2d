//! Read-only queries. They go directly to the store and never lock or write.

pub(crate) mod blocked;
pub(crate) mod group;
pub(crate) mod health;
pub(crate) mod list;
pub(crate) mod lookup;
mod ordering;
pub(crate) mod presence;
pub(crate) mod routing;
pub(crate) mod streams;
pub(crate) mod views;
