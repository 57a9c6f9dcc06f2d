//! Changes a stream's shard count (protocol: "Resharding"). One such change is a *migration*.
//!
//! Every instance that serves a group of the stream works on its migrations, one instance at a time
//! under the stream mutex. All progress is stored in the group metadata, so any instance can resume
//! a migration that another one started.

pub(crate) mod commands;
mod drain;
mod dry_run;
mod key_order;
mod preconditions;
mod reconcile;
mod stall;
pub(crate) mod status;
pub(crate) mod watcher;
