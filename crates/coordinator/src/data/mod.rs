//! Operations on a stream's messages and shard keys (protocol: "Stream data").
//!
//! Each change but a skip or a retry runs under the stream mutex, which keeps the stream's groups and
//! shards fixed.

mod backlog;
mod blocked;
mod dead_letter_list;
mod dead_letters;
mod deletion;
mod field_keys;
pub(crate) mod headroom;
mod idle_streams;
mod list;
mod pending;
pub(crate) mod pressure;
mod pressure_plan;
mod pressure_watch;
mod removal;
mod repair;
mod requests;
mod retention;
pub(crate) mod retention_holders;
mod retry;
mod scan;
pub(crate) mod selection;
mod skip;
mod skip_targets;
mod stream;
mod sweep;
pub(crate) mod trim_pass;
mod trim_shard;
mod trim_stages;
pub(crate) mod worker;

use std::sync::Arc;

use rsc_actors::Actors;
use rsc_actors::runtime::Runtime;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use tokio::sync::Notify;

pub use self::dead_letter_list::DeadLetterQuery;
use self::headroom::Headroom;
use self::retention_holders::HeldRetention;
use self::trim_pass::TrimProgress;
use crate::admin::task::AdminTasks;
use crate::query::routing::Routing;
use crate::stream::stream_lock::StreamLocks;

/// Lists, trims, repairs and deletes streams, and handles their dead letters.
///
/// Every method can fail with `REDIS_UNAVAILABLE`, and every change also with `INVALID_REQUEST` or
/// `COORDINATOR_STATE_MUTEX_UNAVAILABLE`.
pub struct DataOperations {
    pub(crate) storage: Arc<Storage>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) actors: Actors,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) locks: StreamLocks,
    pub(crate) tasks: AdminTasks,
    pub(crate) routing: Arc<Routing>,
    /// Wakes the worker that applies retention.
    pub(crate) retention_changed: Notify,
    pub(crate) held: HeldRetention,
    pub(crate) trim_progress: TrimProgress,
    pub(crate) headroom: Headroom,
}
