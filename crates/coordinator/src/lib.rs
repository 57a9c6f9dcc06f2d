//! The coordinator without its HTTP server: admin operations, background work and queries.
//!
//! [`Coordinator`] is the entry point. It starts the actors of `rsc-actors`, which serve heartbeats
//! and commit every change to an existing group. This crate holds the work that spans several
//! groups or does not need an actor, behind one handle per subject:
//!
//! ```text
//! coordinator.resizes().scale("order-events", None, request).await?;
//! ```
//!
//! A handle's fields are its dependencies. A function takes the narrowest of them that it can:
//! `Storage` for the store and the settings, `Catalog` to find groups, and `Actors` to change one.
//!
//! # Layers
//!
//! Each module imports only from those below it.
//!
//! | Module | Handle | Responsibility |
//! | --- | --- | --- |
//! | `coordinator` | [Coordinator] | Startup, periodic jobs, heartbeats and shutdown |
//! | `groups` | [GroupAdmin] | Creating, controlling and deleting groups |
//! | `monitoring` | [Sampler] | Sampling lag, and deriving problems |
//! | `memory` | [Memory] | Warning of a Redis that fills up, and marking full shards |
//! | `data` | [DataOperations] | Retention, stream deletion, dead letters and shard repair |
//! | `resize` | [Resizes] | Changing a stream's shard count |
//! | `admin` | | Validating and running admin requests, and checking their plans |
//! | `query` | [Queries], [StreamReader], [Routing] | Reads that bypass the actors |
//! | `health` | [Health] | The state of the store |
//! | `stream` | | The groups, keys and mutex of a stream |
//! | `metrics` | | The metrics of this crate |

mod admin;
mod coordinator;
mod data;
mod groups;
mod health;
mod memory;
mod metrics;
mod monitoring;
mod query;
mod resize;
mod stream;
mod will;

#[cfg(test)]
mod tests;

pub use admin::validate::check_request;
pub use coordinator::Coordinator;
pub use data::{DataOperations, DeadLetterQuery};
pub use groups::GroupAdmin;
pub use groups::controls::ControlRequest;
pub use groups::durability::DataRisk;
pub use health::Health;
pub use health::access::AccessProblem;
pub use memory::Memory;
pub use monitoring::diagnostics;
pub use monitoring::lag::sampler::Sampler;
pub use query::Queries;
pub use query::group::{GroupSnapshot, ListedGroup};
pub use query::health::{GroupHealth, GroupOverview};
pub use query::key_status::KeyViews;
pub use query::list::{GroupList, GroupQuery, TopQuery};
pub use query::lookup::StreamFilter;
pub use query::routing::Routing;
pub use query::search::SearchQuery;
pub use query::streams::{MessagesQuery, StreamReader};
pub use resize::Resizes;
pub use resize::commands::{RollbackOutcome, ScaleOutcome};
pub use rsc_actors::error::{CoordinatorError, Corruption, InDoubt};
pub use rsc_actors::runtime::backoff::quiet_delay;
pub use rsc_actors::runtime::{Flow, Jobs, Overload, Threads};
pub use rsc_actors::{ActorStatus, CoordinatorSettings, LagSettings};
pub use rsc_store::{DeadLetterAction, MemoryUsage, TRACE_TARGET};
pub use will::Will;
