//! The group actor and its transactions.

mod batching;
mod commit_outcomes;
mod fast_path;
mod grace;
mod idle;
mod long_poll;
mod mutex_recovery;
mod replication;
mod two_coordinators;
