//! Everything that a transaction uses outside its actor's state.
//!
//! Transactions must reach the clock, sleeps and the store only through [`Env`], so that the
//! simulation can run them deterministically.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use rand::RngExt;
use rsc_group_core::{Command, Context, Decision, Loaded};
use rsc_protocol::GroupKey;
use rsc_store::{GroupIndex, MetadataStore};
use tokio::time::Instant;

use crate::config::CoordinatorSettings;
use crate::group::shared::Shared;
use crate::storage::trackers::Trackers;

#[derive(Clone, Copy)]
pub(crate) struct Env<'a> {
    pub(super) settings: &'a CoordinatorSettings,
    pub(super) host: &'a dyn Host,
    pub(super) store: &'a dyn MetadataStore,
    pub(super) index: &'a dyn GroupIndex,
    pub(super) trackers: &'a Trackers,
}

impl<'a> Env<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self {
            settings: &shared.storage.settings,
            host: shared,
            store: &*shared.storage.store,
            index: &*shared.storage.store,
            trackers: &shared.storage.trackers,
        }
    }
}

/// The time and randomness of the process that runs a group actor.
pub trait Host {
    /// Returns the current monotonic time.
    fn now(&self) -> Instant;

    /// Returns when the process started.
    fn started(&self) -> Instant;

    /// Returns when the last pause that affected arbiter `worker` ended. Only a pause of more than
    /// a quarter of `lease` counts.
    fn last_pause(&self, worker: usize, lease: Duration) -> Option<Instant>;

    /// Returns whether long polls are shortened to reach their phase, which only saves CPU time.
    fn aligns_long_polls(&self) -> bool;

    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;

    /// Returns a random number in `0.0..1.0`.
    fn random(&self) -> f64;

    /// Returns a metadata token that has not been used before.
    fn new_metadata_token(&self) -> String;

    /// Observes that another instance holds the mutex of `group`.
    fn on_mutex_busy(&self, _group: &GroupKey) {}

    /// Observes that applying a peer's changes gave another result than a full load.
    fn on_cache_mismatch(&self, _cached: &Loaded, _stored: &Loaded) {}

    /// Observes the start of an engine call.
    fn before_decision(&self, _commands: &[Command]) {}

    /// Observes the result of an engine call, which may never be committed.
    fn after_decision(
        &self,
        _base: &Loaded,
        _commands: &[Command],
        _context: &Context,
        _decision: &Decision,
    ) {
    }
}

impl Host for Shared {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn started(&self) -> Instant {
        self.runtime.started
    }

    fn last_pause(&self, worker: usize, lease: Duration) -> Option<Instant> {
        self.runtime.watchdog.last_pause(worker, lease, Instant::now())
    }

    fn aligns_long_polls(&self) -> bool {
        true
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> f64 {
        rand::rng().random()
    }

    fn new_metadata_token(&self) -> String {
        uuid::Uuid::new_v4().simple().to_string()
    }

    fn on_mutex_busy(&self, group: &GroupKey) {
        if let Some(handle) = self.registry.get(group) {
            handle.status.stats().mutex_waits += 1;
        }
    }

    fn before_decision(&self, commands: &[Command]) {
        if let Some(hooks) = &self.hooks {
            hooks.before_decision(commands);
        }
    }

    fn on_cache_mismatch(&self, cached: &Loaded, stored: &Loaded) {
        if let Some(hooks) = &self.hooks {
            hooks.on_cache_mismatch(cached, stored);
        }
    }
}
