//! Derives shard states, deadlines and the reasons why a group is not stable from its metadata.
//!
//! The API, metrics, CLI and console all display these results instead of deriving their own.

mod assignments;
mod deadlines;
mod members;
mod reasons;
mod shard_state;
#[cfg(test)]
mod tests;

pub(crate) use assignments::assignments;
pub(crate) use members::members;
pub(crate) use shard_state::{readable, shard_states};
