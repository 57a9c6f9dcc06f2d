//! What all members of one consumer share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use rsc_protocol::GroupKey;
use tokio::runtime::{Handle, Runtime};

use super::member::Member;
use crate::clock::Clock;
use crate::consumer::Consumer;
use crate::consumer::options::{AckMode, Callbacks, Handler, Options};
use crate::consumer::shard::reader::Outcome;
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::redis::Redis;

/// How long the application's callbacks have after it has dropped the consumer.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// What all members of one consumer share.
pub(crate) struct Context {
    pub(crate) clock: Clock,
    pub(crate) redis: Redis,
    pub(crate) coordinator: CoordinatorClient,
    pub(crate) group: GroupKey,
    pub(crate) options: Options,
    pub(crate) callbacks: Callbacks,
    pub(crate) handler: Handler,
    /// Where heartbeats, reads and acknowledgements run.
    pub(crate) runtime: Handle,
    /// Where the application's own code runs.
    pub(crate) application: Handle,
    /// Records are acknowledged with `XACKDEL`.
    pub(crate) xackdel: AtomicBool,
    /// What the application's handles hold.
    pub(crate) alive: OnceLock<Weak<Inner>>,
    /// The application wants to stop.
    pub(crate) is_stopping: AtomicBool,
    /// How shards have ended since it stops.
    pub(crate) outcomes: Mutex<Vec<(u32, Outcome)>>,
}

impl Context {
    /// The consumer, as long as the application holds it.
    pub(crate) fn consumer(self: &Arc<Self>) -> Option<Consumer> {
        let alive = self.alive.get()?.upgrade()?;
        Some(Consumer { core: Arc::clone(self), alive })
    }

    pub(crate) fn acks_with_xackdel(&self) -> bool {
        self.xackdel.load(Ordering::Relaxed)
    }

    /// The server refused `XACKDEL`: whether it is tried with `XACK` from now on, which only [`AckMode::Auto`] allows.
    pub(crate) fn fall_back_to_xack(&self, message: &str) -> bool {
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
    pub(crate) fn record_outcome(&self, shard: u32, outcome: Outcome) {
        let mut outcomes = self.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_stopping.load(Ordering::Relaxed) {
            outcomes.push((shard, outcome));
        }
    }

    pub(crate) fn outcomes(&self) -> Vec<(u32, Outcome)> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Ends everything when the application has dropped the last handle.
pub(crate) struct Inner {
    pub(crate) members: Vec<Arc<Member>>,
    pub(crate) runtime: Option<Runtime>,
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
