//! What all members of one consumer share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use rsc_protocol::GroupKey;
use tokio::runtime::{Handle, Runtime};

use super::Consumer;
use super::member::Member;
use super::options::{AckMode, Callbacks, Handler, Options};
use super::reader::Outcome;
use crate::clock::Clock;
use crate::coordinator::CoordinatorClient;
use crate::redis::Redis;

/// How long the application's callbacks have after it has dropped the consumer.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// What all members of one consumer share.
pub(crate) struct Context {
    pub(super) clock: Clock,
    pub(super) redis: Redis,
    pub(super) coordinator: CoordinatorClient,
    pub(super) group: GroupKey,
    pub(super) options: Options,
    pub(super) callbacks: Callbacks,
    pub(super) handler: Handler,
    /// Where heartbeats, reads and acknowledgements run.
    pub(super) runtime: Handle,
    /// Where the application's own code runs.
    pub(super) application: Handle,
    /// Records are acknowledged with `XACKDEL`.
    pub(super) xackdel: AtomicBool,
    /// What the application's handles hold.
    pub(super) alive: OnceLock<Weak<Inner>>,
    /// The application wants to stop.
    pub(super) is_stopping: AtomicBool,
    /// How shards have ended since it stops.
    pub(super) outcomes: Mutex<Vec<(u32, Outcome)>>,
}

impl Context {
    /// The consumer, as long as the application holds it.
    pub(super) fn consumer(self: &Arc<Self>) -> Option<Consumer> {
        let alive = self.alive.get()?.upgrade()?;
        Some(Consumer { core: Arc::clone(self), alive })
    }

    pub(super) fn acks_with_xackdel(&self) -> bool {
        self.xackdel.load(Ordering::Relaxed)
    }

    /// The server refused `XACKDEL`: whether it is tried with `XACK` from now on, which only [`AckMode::Auto`] allows.
    pub(super) fn fall_back_to_xack(&self, message: &str) -> bool {
        let falls_back =
            self.options.ack_mode == AckMode::Auto && self.xackdel.swap(false, Ordering::Relaxed);
        if falls_back {
            tracing::warn!(
                message,
                "XACKDEL is refused; records are acknowledged with XACK and stay in the stream"
            );
        }
        falls_back
    }

    /// A shard's time here has ended. Only what ends while the consumer stops is asked for.
    pub(super) fn record_outcome(&self, shard: u32, outcome: Outcome) {
        let mut outcomes = self.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_stopping.load(Ordering::Relaxed) {
            outcomes.push((shard, outcome));
        }
    }

    pub(super) fn outcomes(&self) -> Vec<(u32, Outcome)> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Ends everything when the application has dropped the last handle.
pub(crate) struct Inner {
    pub(super) members: Vec<Arc<Member>>,
    pub(super) runtime: Option<Runtime>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.members.iter().for_each(|member| member.abort());
        let Some(runtime) = self.runtime.take() else { return };
        let members = std::mem::take(&mut self.members);
        // Not here: waiting is forbidden where other tasks run.
        let farewell = std::thread::Builder::new().name("rsc-farewell".to_owned()).spawn(move || {
            let sessions: Vec<_> = members.iter().flat_map(|member| member.sessions().all()).collect();
            runtime.block_on(async {
                let ended = futures_util::future::join_all(sessions.iter().map(|session| session.finished()));
                let _ = tokio::time::timeout(SHUTDOWN_GRACE, ended).await;
            });
            runtime.shutdown_background();
        });
        if let Err(error) = farewell {
            tracing::error!(%error, "no thread to end a consumer on; its shards get no callback");
        }
    }
}
