//! Changing the shard count.

mod crashes;
mod deletion;
mod drain;
mod lost_writes;
mod members;
mod under_load;
