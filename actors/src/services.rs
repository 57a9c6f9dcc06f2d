//! Process-wide dependencies.

use std::sync::{Arc, OnceLock};

use actix::Recipient;
use rsc_protocol::Timestamp;
use rsc_store::GroupStore;
use tokio::sync::{Notify, mpsc};

use crate::catalog::Catalog;
use crate::catalog::index::IndexCache;
use crate::config::CoordinatorSettings;
use crate::error::{CoordinatorError, Result};
use crate::handle::registry::Registry;
use crate::health::Health;
use crate::message::{ActorEnded, WatchStream};
use crate::runtime::Runtime;

/// The infrastructure that actors, queries and admin operations run on.
///
/// None of the fields depends on this struct. Group actors reach the layers above them only by
/// message, through `supervisor` and `resharder`.
pub(crate) struct Services {
    pub(crate) settings: CoordinatorSettings,
    pub(crate) store: Arc<dyn GroupStore>,
    pub(crate) runtime: Runtime,
    pub(crate) registry: Arc<Registry>,
    pub(crate) health: Health,
    pub(crate) catalog: Catalog,
    /// Set by the supervisor when it is started.
    pub(crate) supervisor: OnceLock<Recipient<ActorEnded>>,
    pub(crate) resharder: mpsc::UnboundedSender<WatchStream>,
    /// Wakes the worker that applies retention.
    pub(crate) data_changed: Notify,
    #[cfg(test)]
    pub(crate) hooks: crate::tests::Hooks,
}

impl Services {
    pub(crate) fn start(
        settings: CoordinatorSettings,
        store: Arc<dyn GroupStore>,
        resharder: mpsc::UnboundedSender<WatchStream>,
    ) -> Arc<Self> {
        let registry = Arc::<Registry>::default();
        let runtime = Runtime::start(&settings);
        let index =
            IndexCache::new(Arc::clone(&store), Arc::clone(&registry), Arc::clone(&runtime.background));
        Arc::new(Self {
            runtime,
            catalog: Catalog::new(index),
            health: Health::new(&settings, Arc::clone(&store), Arc::clone(&registry)),
            settings,
            store,
            registry,
            supervisor: OnceLock::new(),
            resharder,
            data_changed: Notify::new(),
            #[cfg(test)]
            hooks: crate::tests::Hooks::default(),
        })
    }

    /// Rejects a request that depends on messages if the store cannot see them.
    pub(crate) fn require_messages(&self, action: &str) -> Result<()> {
        if !self.settings.has_unseen_messages {
            return Ok(());
        }
        Err(CoordinatorError::invalid(format!("cannot {action}: the memory store cannot see messages"))
            .with_hint("run the coordinator with --store redis"))
    }

    /// Returns the store's current time. `name` is the group or stream to log on failure, if any.
    pub(crate) async fn redis_time(&self, name: &str) -> Result<Timestamp> {
        let failed = |error| CoordinatorError::store_logged(&error, "read Redis time", name);
        self.store.ping().await.map_err(failed)
    }
}
