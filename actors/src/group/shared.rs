//! The state that all group actors of a process share.

use std::sync::Arc;

use actix::Recipient;
use rsc_group_core::Command;
use tokio::sync::mpsc;

use crate::handle::message::{ActorEnded, WatchStream};
use crate::handle::registry::Registry;
use crate::runtime::Runtime;
use crate::storage::Storage;
use crate::storage::catalog::Catalog;

/// The dependencies of the actors. A group actor reaches the layers above it only by message.
pub(crate) struct Shared {
    pub(crate) storage: Arc<Storage>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) supervisor: Recipient<ActorEnded>,
    pub(crate) watch_requests: mpsc::UnboundedSender<WatchStream>,
    /// `None` outside tests.
    pub(crate) hooks: Option<Arc<dyn TestHooks>>,
}

/// Callbacks through which tests inject panics and delays into the actors.
#[doc(hidden)]
pub trait TestHooks: Send + Sync {
    /// Runs on the actor's thread before it starts a transaction for `commands`.
    fn before_txn(&self, commands: &[&Command]);

    /// Runs at the start of an engine call.
    fn before_decision(&self, commands: &[Command]);

    /// Runs if applying a peer's changes gave another result than a full load.
    fn on_cache_mismatch(&self, cached: &rsc_group_core::Loaded, stored: &rsc_group_core::Loaded);
}
