//! The coordinator's runtime: one actor per consumer group, and a supervisor.
//!
//! [`Coordinator`] is the entry point. The protocol rules live in `rsc-core` (the *engine*), which
//! does no I/O, and the Redis scripts in `rsc-store`. This crate connects them. Redis is the source
//! of truth, so any number of coordinator instances (*peers*) can serve the same group.
//!
//! # The path of a heartbeat
//!
//! ```text
//! Coordinator ──> dispatch ──> Inbox ──> GroupActor ──> Txn <──> engine, Redis
//!      ^                                     │
//!      └─────── reply, after the commit ─────┘
//! ```
//!
//! 1. The HTTP handler calls [`Coordinator::heartbeat`].
//! 2. `dispatch::submit` finds or starts the group's actor and queues the request in its inbox.
//! 3. `group::actor` takes the queued requests as one batch and starts a *transaction*. It runs
//!    one transaction at a time.
//! 4. `group::txn::locked` **locks** the group mutex and **loads** the metadata, has the engine
//!    **decide** the new state, and **commits** it. A batch that only renews leases takes
//!    `group::txn::fast_path` instead, which needs one round trip and no lock.
//! 5. The actor **replies**. If the member asked to wait and its assignment is unchanged,
//!    `group::long_poll` parks the reply until a later transaction.
//!
//! When a deadline such as a lease expiry passes, the actor runs a transaction without requests:
//! a *tick*.
//!
//! # Terms
//!
//! `docs/concepts.md` defines the protocol's terms, such as *grant*, *hold*, *incarnation* and
//! *metadata correction*. In addition:
//!
//! - An *arbiter* is an actix thread that runs actors.
//! - The *resharder* runs the migrations that change a stream's shard count, in the background.
//! - *Provisioning* creates the Redis stream and consumer group of each shard.
//! - The *changelog* lists recent metadata writes, so that a peer can update its cache without a
//!   full reload. It is separate from the *history*, the event log that operators read.
//! - The *metadata version* is sent to members. The *store version* is used for compare-and-set,
//!   and also changes when a lease is renewed.
//!
//! # Layers
//!
//! Each module imports only from those below it.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `coordinator` | The public API |
//! | `data` | Retention, stream deletion, dead letters and shard repair |
//! | `lag` | Sampling lag and detecting stalls |
//! | `resharding` | Changing a stream's shard count |
//! | `admin` | Creating streams and groups, and validating changes to them |
//! | `dispatch` | Routing requests to group actors |
//! | `query` | Reads that bypass the actors |
//! | **`supervisor`** | Starting and restarting group actors |
//! | **`group`** | The group actor and its transactions |
//! | `storage` | The group index, the stream mutex and provisioning |
//! | `services` | Process-wide dependencies of the layers above |
//! | `catalog` | The cached group index and the last read of each group |
//! | `health` | Tracking Redis problems |
//! | `handle` | Actor inboxes, statuses and the registry |
//! | `runtime` | Threads, timeouts and shutdown |
//! | `message`, `metrics`, `error`, `config` | Common types |
//!
//! Metrics are listed in `docs/reference/metrics.md`.

mod admin;
mod catalog;
mod config;
mod coordinator;
mod data;
mod dispatch;
mod error;
mod group;
mod handle;
mod health;
mod lag;
mod message;
mod metrics;
mod query;
mod resharding;
mod runtime;
mod services;
mod storage;
mod supervisor;

#[cfg(test)]
mod tests;

pub use admin::controls::ControlRequest;
pub use admin::validate::{check_reason, check_request};
pub use config::{CoordinatorSettings, LagSettings};
pub use coordinator::Coordinator;
pub use error::{CoordinatorError, InDoubt};
#[doc(hidden)]
pub use group::manual;
pub use handle::status::ActorStatus;
pub use health::access::AccessProblem;
pub use query::group::GroupSnapshot;
pub use query::health::{GroupHealth, GroupOverview};
pub use query::list::{GroupList, GroupQuery};
pub use query::lookup::StreamFilter;
pub use query::streams::MessagesQuery;
pub use resharding::commands::{RollbackOutcome, ScaleOutcome};
pub use rsc_store::DeadLetterAction;
pub use rsc_store::TRACE_TARGET;
