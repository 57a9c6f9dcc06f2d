//! Caches the names and health of all groups, so that a request need not read them (ADR 0036).

pub(crate) mod index;
pub(crate) mod last_reads;

use std::time::{Duration, Instant};

use moka::future::Cache;
use tokio::sync::Semaphore;

use self::index::IndexCache;
use self::last_reads::LastReads;

/// Bounds the memory of lists that are requested without paging.
const MAX_CONCURRENT_FULL_LISTS: usize = 2;
const MIGRATION_IDLE_TTL: Duration = Duration::from_secs(600);

pub(crate) struct Catalog {
    pub(crate) index: IndexCache,
    pub(crate) last_reads: LastReads,
    /// When a routing request first saw each running migration, by stream and migration ID.
    pub(crate) migrations: Cache<(String, String), Instant>,
    pub(crate) full_lists: Semaphore,
}

impl Catalog {
    pub(crate) fn new(index: IndexCache) -> Self {
        Catalog {
            index,
            last_reads: LastReads::default(),
            migrations: Cache::builder().time_to_idle(MIGRATION_IDLE_TTL).build(),
            full_lists: Semaphore::new(MAX_CONCURRENT_FULL_LISTS),
        }
    }
}
