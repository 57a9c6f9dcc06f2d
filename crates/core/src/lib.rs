//! The state machine of one group: (state, commands, now) → (state, replies). No IO, no async, no clock.
//!
//! The modules follow `docs/protocol.md`, so that a rule's number is its address: [`group`] and [`member`]
//! (the state, 1 and 3), [`mod@decide`] (the list of 4.1 in its order), `membership` (4.1.4-8), `ownership`
//! (4.1.9-10), `handover` (4.2), `holds` (4.3), [`assignment`] (4.4), `correction` and
//! `lost_claims` (5), `maintenance` (4.1.1), [`waiting`] (4.5), [`migration`] (6), `view` (what a member is answered), [`succession`] (5, the actor's
//! own evidence), [`lifecycle`] (3), [`record`], [`aggregate`], [`partial`] and [`recent`] (2), [`validate`] (the invariants), [`warnings`] (for people).


mod resharding;
pub mod model;
pub mod codec;
pub mod invariants;
pub mod config;
pub mod engine;
pub mod assignor;
#[macro_use]
pub mod mutants;

pub use engine::{Command, Decision, Reply, decide, decide_with_long_polls};
pub use engine::eviction::{Evicted};
pub use model::group::{Correction, Group, Hold, HoldCause};
pub use model::member::{Member};
pub use model::migration::{Migration, MigrationSpec, MigrationStep, ReadSet};
pub use codec::load::{LoadError, Loaded, load};
pub use config::{Settings};
pub use model::shard_set::{ShardSet};
pub use codec::version::{is_successor};
pub use engine::txn::{Context, DecisionStats, Transition};
pub use invariants::{Violation};
pub use engine::long_poll::{LongPolls, ParkedHeartbeat};
pub use codec::write::{RawFields, StoreVersion, Tombstone, Write, WriteKind};
