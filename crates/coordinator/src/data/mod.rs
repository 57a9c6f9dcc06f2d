//! Operations on a stream's messages and shard keys (protocol: "Stream data").
//!
//! Each change but a skip, a retry or an erasure runs under the stream mutex, which keeps the stream's groups and
//! shards fixed.

pub(crate) mod dead_letters;
mod keys;
mod pending;
pub(crate) mod retention;
mod scan;
pub(crate) mod selection;
mod stream;
mod streams;
pub(crate) mod worker;

use std::sync::Arc;

use rsc_actors::Actors;
use rsc_actors::runtime::Runtime;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use tokio::sync::Notify;

use self::dead_letters::headroom::Headroom;
pub use self::dead_letters::list::DeadLetterQuery;
use self::retention::holders::HeldRetention;
use self::retention::trim_pass::TrimProgress;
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
