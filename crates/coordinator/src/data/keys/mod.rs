//! Asks the owners of a group's shards to skip, retry or erase the messages of keys (protocol: "Requests").

mod backlog;
mod blocked;
mod erase;
mod requests;
mod retry;
mod skip;
mod skip_targets;
