//! Read-only queries. They go directly to the store and never lock.
//!
//! They write nothing, except that reading the record of a retained key removes it if it has expired.

pub(crate) mod condition;
pub(crate) mod deadlines;
pub(crate) mod group;
pub(crate) mod health;
pub(crate) mod key_status;
mod last_reads;
mod latest;
pub(crate) mod list;
pub(crate) mod lookup;
mod ordering;
mod pending;
pub(crate) mod routing;
pub(crate) mod search;
pub(crate) mod shard_state;
pub(crate) mod streams;
pub(crate) mod views;

use std::sync::Arc;

use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use tokio::sync::Semaphore;

use self::last_reads::LastReads;
use crate::health::Health;

/// Bounds the memory of lists that are requested without paging.
const MAX_CONCURRENT_FULL_LISTS: usize = 2;

/// Reads the metadata, history and health of groups.
pub struct Queries {
    storage: Arc<Storage>,
    catalog: Arc<Catalog>,
    health: Arc<Health>,
    /// Lets a request report on all groups without reading them.
    last_reads: LastReads,
    full_lists: Semaphore,
}

impl Queries {
    pub(crate) fn new(catalog: Arc<Catalog>, health: Arc<Health>) -> Self {
        Queries {
            storage: Arc::clone(&catalog.storage),
            catalog,
            health,
            last_reads: LastReads::default(),
            full_lists: Semaphore::new(MAX_CONCURRENT_FULL_LISTS),
        }
    }
}
