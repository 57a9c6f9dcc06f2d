//! Plans shard count changes across all groups of a stream (protocol: "Resizing").
//!
//! A stream has one shard count, but each group is a separate Redis key. A coordinator can crash
//! between two groups, and Redis can lose the writes of just one. The planner therefore keeps no
//! state: [`plan_next`] compares the stored groups and returns idempotent actions that move them
//! all towards the newest migration.
//!
//! ```text
//! prepare -> provision -> activate -> raise shard fences -> wait for routing leases
//!         -> drain -> retire -> finish
//! ```

mod drain;
mod dry_run;
mod fences;
mod join;
mod latest;
mod planner;
mod routing;
mod types;

pub use dry_run::{plan_group, share_of_keys_moved};
pub use fences::{inspected_shards, next_epoch, published_epoch, used_shard_limit};
pub use join::{JoinError, migration_to_join};
pub use latest::{can_replace_migration, creation_time};
pub use planner::plan_next;
pub use routing::stream_routing;
pub use types::{Action, DrainCheck, Plan, StreamView};
