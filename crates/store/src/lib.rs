//! Storage for group metadata, in Redis or in memory (protocol: "Redis storage").
//!
//! A transaction takes two round trips: [`MetadataStore::lock_and_load`], then
//! [`MetadataStore::commit`]. Lease renewals take one: [`MetadataStore::try_renew_leases`].
//!
//! [`RedisStore`] implements [`GroupStore`] and [`MessageStore`] with the Lua scripts in
//! `redis/lua/`. [`MemoryStore`] is for demos and tests, and implements only [`GroupStore`]. Both
//! emit the `rsc_store_*` metrics in docs/reference/metrics.md.

mod api;
mod fields;
pub mod memory;
mod metrics;
mod progress;
pub mod redis;

pub use api::audit::{AuditList, AuditTrail};
pub use api::cursors::{CountRange, CursorMove, Cursors};
pub use api::drain::{DrainBlocker, DrainStatus, ShardDeletion};
pub use api::fences::Fences;
pub use api::manifest::{Manifest, ManifestShard};
pub use api::node_memory::{MemoryUsage, NodeMemory, PersistenceGap, RedisNodes};
pub use api::pending::{KeyView, MailboxEdit, MailboxField, PendingMessages, ShardPending};
pub use api::sample::{
    CounterOptions, CounterScope, GroupCounters, GroupSample, SampleOptions, ShardCounters, ShardSample,
    StreamSample,
};
pub use api::shard_usage::{AcknowledgedRange, ShardSize};
pub use api::stream_data::{
    AppendError, Appended, DeadLetterAction, DeadLetterChange, DecodedSettings, MAX_COPIED_BYTES, NewMessage,
    PendingIn, PendingOperation, PendingWork, StreamData, StreamDeletion, StreamSettings, WhenFull,
};
pub use api::stream_reads::{
    GroupView, HistoryPage, KeyFilter, KeyMatches, MessagePage, MessageRange, ShardView, StreamMessage,
    StreamReads, StreamView, Undelivered,
};
pub use api::traits::{
    GroupHistory, GroupIndex, GroupStore, HealthCheck, MessageStore, MetadataStore, StreamAdmin,
    StreamMetadata,
};
pub use api::trim::{DeliveredMessage, DeliveredPage, Trim, TrimHolder, TrimScope};
pub use api::types::{
    AccessCheck, Conflict, LockResult, MissingPermissions, MutexToken, MutexTokens, ProvisionError,
    ReadResult, RenewOutcome, ReplicaShortfall, StoreError, WriteOutcome, unavailable_commands,
};
pub use memory::MemoryStore;
pub use progress::{Progress, report_progress};
pub use redis::{
    AclProbe, NodeRole, REQUIRED_COMMANDS, RedisAdmin, RedisNode, RedisSettings, RedisStore, confirmed,
};
pub use rsc_redis::{
    ConnectionSettings, ErrorDetail, RedisMode, ReplyClass, ServerError, SettingsError, TlsSettings,
    use_thread_local_connections,
};

/// The `tracing` target of the `TRACE` spans around Redis commands.
pub const TRACE_TARGET: &str = "rsc_trace";
