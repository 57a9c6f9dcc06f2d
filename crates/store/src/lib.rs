//! Group metadata in Redis and in memory, behind one trait (protocol 2).
//!
//! A critical section is two round trips: [`GroupStore::enter`] and [`GroupStore::commit`]; leases are renewed in one
//! ([`GroupStore::commit_at_once`]). The scripts
//! that do the work on the server live in `src/scripts/`, one file each. [`RedisStore`] runs them;
//! [`MemoryStore`] keeps the very same fields in the process, for a first look and for tests.
//!
//! # Metrics
//!
//! Through the `metrics` facade, so that whatever recorder the process installs gets them. Base units.
//!
//! | name | labels | counts |
//! | --- | --- | --- |
//! | `rsc_store_enter_total` | `outcome`: `busy`, `unchanged`, `changed`, `loaded`, `missing`, `wrong_type`, `unavailable`, `refused`, `unexpected` | calls of *enter* |
//! | `rsc_store_commit_total` | `operation`: `structural`, `partial`, `lease_only`, `at_once`, `create`, `delete`; `outcome`: `applied`, `declined`, `conflict_moved`, `conflict_mutex_lost`, `conflict_missing`, `conflict_wrong_type`, `conflict_exists`, `conflict_tombstone_moved`, `unknown`, `not_applied` | writes of group metadata |
//! | `rsc_store_ttl_removed_total` | | commits that found a TTL on the key and removed it |
//! | `rsc_store_history_failed_total` | | commits whose history entry could not be written |
//! | `rsc_store_command_seconds` | `command` | histogram: time from the call to its answer or failure, connecting included (Redis only) |
//! | `rsc_redis_connect_total` | `outcome`: `connected`, `failed` | attempts to connect (Redis only) |
//! | `rsc_store_script_resent_total` | `command` | script calls sent again with the text, because the server had forgotten the script (Redis only) |

mod api;
mod fields;
pub mod memory;
mod metrics;
pub mod redis;

pub use api::audit::AuditTrail;
pub use api::drain::{BlockReason, DrainBlocker, DrainStatus, ShardDeletion};
pub use api::stream_reads::{
    GroupView, HistoryPage, MessagePage, MessageRange, ShardView, StreamMessage, StreamReads, StreamView,
    Undelivered,
};
pub use api::traits::GroupStore;
pub use memory::MemoryStore;
pub use redis::{AclProbe, NodeRole, REQUIRED_COMMANDS, RedisAdmin, RedisNode, RedisSettings, RedisStore};
pub use rsc_redis::{
    ConnectionSettings, ErrorDetail, RedisMode, ServerError, SettingsError, TlsSettings,
    use_thread_local_connections,
};
/// The target of the spans around calls of Redis; their level is `TRACE`.
pub const TRACE_TARGET: &str = "rsc_trace";

pub use api::types::{
    AccessCheck, Conflict, LockResult, MissingPermissions, MutexToken, MutexTokens, ProvisionError,
    ReadResult, RenewOutcome, ReplicaShortfall, StoreError, WriteOutcome,
};
