//! Changing the shard count.

mod backlog;
mod compat;
mod drain;
mod dry_run;
mod key_scan;
mod lost_writes;
mod members;
mod ordering;
mod properties;
mod rollback;
mod routing;
mod steps;
mod watermark;
