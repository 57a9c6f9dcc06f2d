//! Explains the state of groups and shards to operators.

pub(crate) mod deadlines;
pub(crate) mod reasons;
