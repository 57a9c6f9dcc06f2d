//! Derives shard states, deadlines and the list of a group's problems.
//!
//! The API, metrics, CLI and console all display these results instead of deriving their own.

mod assignments;
mod deadlines;
mod members;
mod ownership;
mod problems;
mod responses;
mod shard_state;
#[cfg(test)]
mod tests;

pub(crate) use assignments::assignments;
pub(crate) use members::members;
pub(crate) use problems::problems;
pub(crate) use responses::{MAX_LISTED_PROBLEMS, add_message_data, add_problems, group_list, summary};
pub(crate) use shard_state::{readable, shard_states};
