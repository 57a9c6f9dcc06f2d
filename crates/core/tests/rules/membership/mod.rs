//! How members enter and leave a group.

mod eviction;
mod incarnations;
mod join_and_leave;
mod timers;
