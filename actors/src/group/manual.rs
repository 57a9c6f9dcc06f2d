//! A group actor that its caller polls by hand, for the simulation.
//!
//! It runs the same timers and transactions as the actix actor, without a runtime. It does not
//! delete or provision groups, poll peers for long polls, or isolate requests after a panic.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use rsc_group_core::{Command, Loaded, StoreVersion};
use rsc_protocol::GroupKey;
use rsc_store::{GroupIndex, MetadataStore};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::env::Env;
use super::state::ActorState;
use super::timers::Timers;
use super::txn::{self, TxnOutcome, TxnReport};
use crate::config::CoordinatorSettings;
use crate::error::CoordinatorError;
use crate::handle::inbox::{Inbox, Work};
use crate::handle::message::Request;
use crate::handle::registry::GroupHandle;
use crate::storage::trackers::Trackers;

pub use super::env::Host;
pub use super::grace::version_poll_interval;
pub use crate::handle::message::Response;

/// A group actor whose clock and store are both provided by `H`.
pub struct ManualActor<H> {
    simulated: Rc<Simulated<H>>,
    timers: Timers,
    /// `None` while a transaction owns the state.
    state: Option<Box<ActorState>>,
    txn: Option<LocalBoxFuture<'static, (Box<ActorState>, TxnReport)>>,
}

struct Simulated<H> {
    host: H,
    settings: CoordinatorSettings,
    group: GroupKey,
    handle: GroupHandle,
    trackers: Trackers,
}

impl<H: Host + MetadataStore + GroupIndex> ManualActor<H> {
    /// Creates an idle actor with an empty cache.
    pub fn new(host: H, settings: CoordinatorSettings, group: GroupKey) -> Self {
        let state = Some(Box::new(ActorState::new(&settings, host.now())));
        let inbox = Arc::new(Inbox::new(settings.inbox_capacity));
        let handle = GroupHandle { inbox, status: Arc::default(), worker: 0, generation: 0 };
        let simulated = Rc::new(Simulated { host, settings, group, handle, trackers: Trackers::default() });
        Self { simulated, timers: Timers::default(), state, txn: None }
    }

    /// Returns the host.
    pub fn host(&self) -> &H {
        &self.simulated.host
    }

    /// Returns the cached metadata, unless it is stale or a transaction is running.
    pub fn cached(&self) -> Option<&Loaded> {
        self.state.as_ref()?.cache.valid()
    }

    /// Returns whether the group had active members after the last transaction.
    pub fn has_members(&self) -> bool {
        self.simulated.handle.status.stats().has_members
    }

    /// Returns the group's own lease after the last transaction, if it has one.
    pub fn own_lease(&self) -> Option<Duration> {
        self.simulated.handle.status.stats().own_lease
    }

    /// Queues a command and returns the receiver for its reply, or `None` if the inbox is full.
    pub fn submit(&self, command: Command) -> Option<oneshot::Receiver<Result<Response, CoordinatorError>>> {
        self.simulated.handle.inbox.push(Request::Command(command)).ok()
    }

    /// Handles the result of the version poll.
    pub fn on_polled(&self, stored: StoreVersion) {
        let Simulated { host, handle, .. } = &*self.simulated;
        if self.txn.is_none() && handle.status.stats().on_polled(host.now(), stored) {
            handle.inbox.request_tick();
        }
    }

    /// Returns when [`Self::start_txn`] must be called even if nothing else happens.
    pub fn next_wakeup(&self) -> Option<Instant> {
        self.timers.next_wakeup()
    }

    /// Fires due timers, then starts a transaction if the actor is idle and has work.
    ///
    /// Returns whether it started one.
    pub fn start_txn(&mut self) -> bool {
        let Simulated { host, settings, handle, .. } = &*self.simulated;
        let now = host.now();
        if self.state.is_some() && handle.inbox.take_tick_request() {
            self.timers.force_tick(now, settings);
        }
        self.timers.on_wakeup(self.state.as_deref_mut(), settings, now);
        let Some(mut state) = self.state.take() else { return false };
        let Some(Work::Batch(requests)) = self.timers.next_work(&mut state, &handle.inbox) else {
            self.state = Some(state);
            return false;
        };
        self.timers.on_txn_started(&mut state, &handle.status, now);
        let simulated = Rc::clone(&self.simulated);
        self.txn = Some(Box::pin(async move {
            let Simulated { host, settings, group, handle, trackers } = &*simulated;
            let env = Env { settings, host, store: host, index: host, trackers };
            let report = txn::run_untraced(env, group, handle, &mut state, requests).await;
            (state, report)
        }));
        true
    }

    /// Runs the transaction until it waits for the host. Returns whether it finished and replied.
    pub fn poll_txn(&mut self) -> bool {
        let polled = self.txn.as_mut().map(|txn| txn.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        let Some(Poll::Ready((mut state, TxnReport { outcome, replies, stats }))) = polled else {
            return false;
        };
        let Simulated { host, settings, handle, .. } = &*self.simulated;
        self.timers.on_txn_finished(&state, &stats, &handle.status, host.now());
        for (envelope, reply) in replies {
            envelope.respond(reply);
        }
        let error = if let TxnOutcome::Failed(error) = &outcome { Some(error) } else { None };
        self.timers.reset_timers(&mut state, error, settings, host.now());
        self.state = Some(state);
        self.txn = None;
        true
    }
}
