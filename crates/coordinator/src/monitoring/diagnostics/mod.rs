//! Builds the responses that describe a group's members, shards and problems.
//!
//! The API, metrics, CLI and console all display these results instead of deriving their own.

mod assignments;
mod members;
pub mod offline;
mod responses;
#[cfg(test)]
mod tests;

pub use assignments::assignments;
pub use members::members;
pub(crate) use responses::Diagnosis;
pub use responses::{MAX_LISTED_PROBLEMS, add_message_data, add_problems, group_list, summary, top_groups};

pub use crate::monitoring::problems::problems;
pub use crate::query::shard_state::{readable, shard_states};
