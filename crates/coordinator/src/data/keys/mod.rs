//! Asks the owners of a group's shards to skip or retry the messages of keys (protocol: "Requests").

mod backlog;
mod blocked;
mod requests;
mod retry;
mod skip;
mod skip_targets;
