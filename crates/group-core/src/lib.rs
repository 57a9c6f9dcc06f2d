//! The state machine of one consumer group. It decides which member may read which shard.
//!
//! The crate is [sans-I/O](https://sans-io.readthedocs.io/): `rsc-actors` supplies I/O, time and
//! randomness in production, and `rsc-simulation` in tests. `docs/protocol.md` specifies the rules.
//!
//! # Data flow
//!
//! ```text
//! Redis hash --load--> Loaded --+                          +--> Write     1. persist this,
//!                    Commands --+--decide--> Decision -----+
//!    Context (time, settings) --+                          +--> Replies   2. then send these
//! ```
//!
//! [`load`] decodes a group's hash. [`decide`] enforces deadlines, applies a batch of
//! [`Command`]s, updates the assignment and builds the replies. The caller must persist the
//! [`Write`] before replying; otherwise a member could read a shard that Redis shows as free.
//!
//! # Terms
//!
//! - A **member** is a consumer with a stable id. Each process that runs under that id is an
//!   **incarnation**, and only one is accepted at a time.
//! - Heartbeats renew a member's **lease**. A member is **live** until it expires, leaves or is
//!   **fenced** (removed by force); after that it is **terminated**.
//! - A member's **target** is the set of shards it should eventually read. A **grant** allows it to
//!   start reading one. It then **owns** the shard until it reports a release or is terminated.
//! - A **hold** blocks new grants of a shard that a former owner may still be reading.
//! - The **group epoch** changes with the membership or the read set. The **metadata version**
//!   changes with anything that a client can observe.
//! - A **correction** resynchronises the members after Redis has lost writes.
//! - A **resize** changes the shard count, and a **migration** is a group's stored record of one.
//!   Until removed shards are drained, they stay in the **read set**: the shards that are assigned.
//! - Each shard count is published as a **layout** with an epoch. A
//!   **shard fence** rejects older layouts, and a group's **watermark** delays messages of newer ones.
//!
//! The central safety rule is that a shard is never granted while another member owns it or while
//! it is on hold.
//!
//! # Layers
//!
//! Each module imports only from those above it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `config` | [`Settings`] |
//! | `model` | [`Group`], [`Member`], [`Migration`] and queries on them |
//! | `assignor` | Computes targets |
//! | `codec` | Converts between a group and its Redis hash |
//! | `invariants` | Checks states and transitions |
//! | `engine` | Applies commands. Start reading here |
//! | [`resize`] | Plans resizes across the groups of a stream |

/// Whether the named rule is deliberately broken. Always false without the `mutants` feature.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutants::is_active($crate::mutants::Mutant::$name)
    };
}

/// Whether the named rule is deliberately broken. Always false without the `mutants` feature.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

mod assignor;
mod codec;
mod config;
mod engine;
mod invariants;
mod model;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod resize;
mod serde_util;

pub use assignor::assign_with_history;
pub use codec::changelog::{CHANGELOG_LEN, Changes, changelog_fields, changes_since, has_changelog};
pub use codec::delta::catch_up;
pub use codec::error::LoadError;
pub use codec::load::{load, read_version};
pub use codec::routing::{ROUTING_FIELDS, load_routing};
pub use codec::snapshot::encode_snapshot;
pub use codec::types::{Delta, Field, LEASE_FIELD_PREFIX, Loaded, RESTORE_ID_FIELD, RawFields};
pub use codec::version::{StoreVersion, is_successor};
pub use codec::write::{Write, WriteKind};
pub use config::{PartialWrites, Settings, advertised_lease_ms};
pub use engine::anomalies::AnomalyTracker;
pub use engine::command::{Command, Context, Decision, Evicted, Reply};
pub use engine::controls::check_timing;
pub use engine::error::{CommandError, ControlError, StepError};
pub use engine::event::{DecisionStats, Transition};
pub use engine::lifecycle;
pub use engine::long_poll::{LongPolls, ParkedHeartbeat};
pub use engine::plan::{check_bounds, check_plan, plan_covering, plan_of_deletion};
pub use engine::response::response_without_group;
pub use engine::{decide, decide_with_long_polls};
pub use invariants::{Validator, Violation, validate_transition};
pub use model::controls::{CURSOR_MOVE_WINDOW_MS, ControlChange};
pub use model::group::{
    ASSUMED_ROUTING_CACHE_TTL_MS, Correction, CorrectionInitiator, CorrectionParty, Group, Hold, HoldCause,
    LongestLease, RoutingCap,
};
pub use model::key_scan::{KeyScan, ScanLimits, ScanReply, ScanRequest, ScannedMessage};
pub use model::member::{Grant, LeaseState, Member, Revoking, Superseded, Termination, UnconfirmedGrants};
pub use model::member_map::{MemberMap, Members, Targets};
pub use model::migration::{Migration, MigrationSpec, MigrationStep, ReadSet};
pub use model::ordering::{KeyOrder, Layouts, ShardFence, WatermarkRaise};
pub use model::routing::{MAX_INDEX_AGE, RoutingState};
pub use model::tombstone::Tombstone;
pub use model::warning::{Anomaly, MAX_WARNINGS_PER_KIND, Warning, WarningKind};
pub use rsc_protocol::ShardSet;
