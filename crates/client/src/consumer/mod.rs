//! Consumers: they read the shards that the coordinator gives them, and no others (protocol 11).
//!
//! ```no_run
//! use rsc_client::consumer::{BoxError, Consumer, Message};
//!
//! # async fn run() -> Result<(), BoxError> {
//! let consumer = Consumer::builder()
//!     .coordinator("http://127.0.0.1:8080")
//!     .redis("redis://127.0.0.1:6379")
//!     .stream("orders")
//!     .group("billing")
//!     .concurrency(4)
//!     .start(|message: Message| async move {
//!         println!("{} {}", message.stream_key(), message.text("amount")?);
//!         Ok::<(), BoxError>(())
//!     })
//!     .await?;
//! let stopped = consumer.run_until_signal().await?;
//! println!("gave back {:?}, abandoned {:?}", stopped.drained, stopped.abandoned);
//! # Ok(())
//! # }
//! ```
//!
//! # What is promised
//!
//! - A shard's records come in their order, one at a time. A record whose handler failed comes again later, behind others.
//! - Every record is handled at least once. Twice only after a crash, a lost lease, a handler that did not end in time, or an answer of Redis
//!   that was lost.
//! - A record is read, acknowledged and claimed only while the lease runs, counted from the moment at which the heartbeat left, on a clock that
//!   goes on while the machine sleeps.
//! - Heartbeats, reads and acknowledgements run on a thread of the consumer's own: a handler that blocks its runtime delays none of them.
//!
//! # Metrics
//!
//! Through the `metrics` facade: whatever recorder the process installs gets them. All carry `stream` (its prefix) and `group`.
//!
//! | name | more labels | what |
//! | --- | --- | --- |
//! | `rsc_client_lease_remaining_seconds` | `member` | gauge: how long the member may read without another answer |
//! | `rsc_client_heartbeat_age_seconds` | `member` | gauge: since the last recorded heartbeat left |
//! | `rsc_client_shards` | `member`, `state`: `owned`, `draining` | gauge |
//! | `rsc_client_heartbeat_failures_total` | `member` | heartbeats without an answer, or refused |
//! | `rsc_client_records_read_total` | | new records read |
//! | `rsc_client_read_failures_total` | | reads that failed |
//! | `rsc_client_late_reads_total` | | reads of a former owner, or with a lost answer, that took records before ours: taken over in order |
//! | `rsc_client_records_claimed_total` | `from`: `others`, `self` | pending records taken over |
//! | `rsc_client_redeliveries_total` | | records queued that had been delivered before |
//! | `rsc_client_records_handled_total` | `outcome`: `done`, `failed`, `panicked`, `undecodable`, `given_up` | ends of handlers |
//! | `rsc_client_handler_seconds` | | histogram |
//! | `rsc_client_acks_refused_total` | | handled records that were not acknowledged, or not for certain in time, because the lease was over |
//! | `rsc_client_dead_letters_total` | | dead records put away |
//! | `rsc_client_records_vanished_total` | | pending records that were deleted before anybody handled them |

mod builder;
mod health;
mod message;
mod metrics;
mod options;
pub(crate) mod runtime;
pub(crate) mod shard;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rsc_protocol::Status;
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio::time::timeout;

pub use self::builder::ConsumerBuilder;
pub use self::health::{Health, MemberHealth, ShardHealth};
pub use self::message::{Declined, DecodeError, Fields, Message};
pub use self::options::{AckMode, BoxError, FailureMode, Shard};
use crate::state::Termination;
use runtime::member::Command;
use runtime::shared::{Context, Inner};
use shard::reader::Outcome;
use shard::session::{Phase, ShardSession};

/// How long, once no shard is read or drained any more, the coordinator's word is waited for that the members have left.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A consumer that runs. Clones are the same consumer; when the last one is dropped it ends as if the process had died: its shards are lost, and
/// free for others when the lease has run out. [`Consumer::stop`] is the friendly way.
#[derive(Clone)]
pub struct Consumer {
    pub(crate) core: Arc<Context>,
    pub(crate) alive: Arc<Inner>,
}

/// What became of the shards of a consumer that was stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StopReport {
    /// Given back with nothing in flight.
    pub drained: Vec<u32>,
    /// Lost on the way, or given up with a record still in its handler; such records stay pending.
    pub abandoned: Vec<u32>,
    /// Those of both whose callback had not ended when it was not waited for any more. One whose `on_revoked` hangs is not given back: it is
    /// free for others when the lease has run out.
    pub unfinished: Vec<u32>,
    /// The coordinator has not confirmed that every member has left, or could not be asked: nobody works on these shards here any more, but
    /// others get them only when the members' leases have run out.
    pub unconfirmed: bool,
}

/// A consumer that the coordinator refused for good.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the coordinator refused member {member_id} for good: {}: {reason}", status.as_str())]
pub struct MemberRejected {
    /// Which member.
    pub member_id: String,
    /// `INVALID_REQUEST` or `UNSUPPORTED_PROTOCOL`.
    pub status: Status,
    /// The coordinator's sentence.
    pub reason: String,
}

impl Consumer {
    /// Tells a consumer what to do, and starts it.
    pub fn builder() -> ConsumerBuilder {
        ConsumerBuilder::new()
    }

    /// The ids of its members.
    #[must_use]
    pub fn member_ids(&self) -> Vec<String> {
        self.alive.members.iter().map(|member| member.id.clone()).collect()
    }

    /// The shards that it reads now, sorted.
    #[must_use]
    pub fn owned_shards(&self) -> Vec<u32> {
        let sessions = self.alive.members.iter().flat_map(|member| member.sessions().all());
        let mut owned: Vec<u32> = sessions
            .filter(|session| session.phase() == Phase::Reading && session.is_current())
            .map(|session| session.index())
            .collect();
        owned.sort_unstable();
        owned
    }

    /// How it is; asks Redis how many records wait.
    pub async fn health(&self) -> Health {
        let members = self.alive.members.iter().map(|member| health::member(member)).collect();
        let sessions: Vec<_> = self.alive.members.iter().flat_map(|member| member.sessions().all()).collect();
        let mut sessions: Vec<_> =
            sessions.into_iter().filter(|session| session.phase() != Phase::Lost).collect();
        sessions.sort_by_key(|session| session.index());
        Health { members, shards: join_all(sessions.iter().map(|session| health::shard(session))).await }
    }

    /// Begins to stop; returns at once.
    pub fn begin_stop(&self) {
        self.core.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);
        self.alive.members.iter().for_each(|member| member.send(Command::Leave));
    }

    /// Stops: nothing new is read, what handlers have is finished (for up to `drain_timeout`), every shard is given back, and the members leave
    /// (for up to ten seconds more). It returns by then also if handlers or callbacks block their threads for ever, as long as somebody polls it:
    /// what has not ended then is left to itself, and told in [`Stopped::unfinished`]. A second call waits with the first. Inside of a callback or
    /// a handler that very one is not waited for: it goes on by itself, and a handler's record stays pending. (A task that is started there and
    /// waited for is.)
    pub async fn stop(&self) -> StopReport {
        runtime::callbacks::detach();
        self.begin_stop();
        let consumer = self.clone();
        // On the consumer's own runtime: the application's may have no thread left that looks at the time.
        let mut stopping = Stopping(self.core.runtime.spawn(async move { consumer.finish().await }));
        match (&mut stopping.0).await {
            Ok(stopped) => stopped,
            // Only a fault of this library, or the end of the runtime.
            Err(_) => self.stopped(),
        }
    }

    async fn finish(&self) -> StopReport {
        let members = &self.alive.members;
        let left = join_all(members.iter().map(|member| member.terminated()));
        let mut timed_out = false;
        let drained = async {
            // What handlers and callbacks still hold then will not be given back; the members' leases run out by themselves.
            timed_out =
                timeout(self.core.options.drain_timeout.saturating_add(LEAVE_TIMEOUT), self.drained())
                    .await
                    .is_err();
            if !timed_out {
                tokio::time::sleep(LEAVE_TIMEOUT).await;
            }
        };
        let mut unconfirmed = false;
        tokio::select! {
            _ = left => {}
            () = drained => {
                unconfirmed = true;
                tracing::warn!(
                    "the coordinator has not confirmed that every member has left; their leases run out by themselves"
                );
            }
        }
        members.iter().for_each(|member| member.abort());
        // The callbacks of what is left are the last thing to wait for; those that were waited for in vain are not waited for again.
        let left = self.sessions().into_iter().filter(|session| !timed_out || session.phase() == Phase::Lost);
        let told = async { join_all(left.map(|session| async move { session.finished().await })).await };
        let _ = timeout(LEAVE_TIMEOUT, told).await;
        StopReport { unconfirmed, ..self.stopped() }
    }

    fn sessions(&self) -> Vec<Arc<ShardSession>> {
        self.alive.members.iter().flat_map(|member| member.sessions().all()).collect()
    }

    /// What became of everything, up to now.
    fn stopped(&self) -> StopReport {
        let mut stopped = self.core.stopped();
        for session in self.sessions() {
            let Some(event) = session.active_callback() else { continue };
            tracing::error!(
                stream = session.key,
                ?event,
                "a callback has not ended; it is not waited for any more"
            );
            stopped.unfinished.push(session.index());
        }
        stopped.unfinished.sort_unstable();
        stopped
    }

    /// Waits until no shard is in anybody's hands here.
    async fn drained(&self) {
        loop {
            let sessions = self.sessions();
            if sessions.is_empty() {
                return;
            }
            join_all(sessions.iter().map(|session| session.finished())).await;
            if sessions.iter().all(|session| session.phase() == Phase::Lost) {
                return;
            }
            // The control loop forgets them in a moment.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until it has ended by itself: after [`Consumer::stop`] elsewhere, or because the coordinator refused a member for good.
    ///
    /// # Errors
    /// The refusal; other members go on.
    pub async fn terminated(&self) -> Result<(), MemberRejected> {
        let mut ends: futures_util::stream::FuturesUnordered<_> = self
            .alive
            .members
            .iter()
            .map(|member| async move { (member.id.clone(), member.terminated().await) })
            .collect();
        while let Some((member_id, end)) = futures_util::StreamExt::next(&mut ends).await {
            if let Termination::Rejected { status, reason } = end {
                return Err(MemberRejected { member_id, status, reason });
            }
        }
        Ok(())
    }

    /// Runs until the process is asked to end (SIGTERM or SIGINT), and stops then.
    ///
    /// # Errors
    /// When the coordinator refuses a member for good; the rest is stopped then, too.
    pub async fn run_until_signal(&self) -> Result<StopReport, MemberRejected> {
        tokio::select! {
            () = signal() => {
                tracing::info!("asked to end; gives every shard back");
                Ok(self.stop().await)
            }
            ended = self.terminated() => {
                let stopped = self.stop().await;
                ended.map(|()| stopped)
            }
        }
    }
}

impl Context {
    /// How the shards have ended, each by its last end.
    fn stopped(&self) -> StopReport {
        let mut last = std::collections::BTreeMap::new();
        for (shard, outcome) in self.outcomes() {
            last.insert(shard, outcome);
        }
        let of = |wanted| {
            last.iter().filter(|(_, outcome)| **outcome == wanted).map(|(shard, _)| *shard).collect()
        };
        StopReport {
            drained: of(Outcome::Drained),
            abandoned: of(Outcome::Abandoned),
            ..StopReport::default()
        }
    }
}

/// Ends with whoever waits for it: who drops [`Consumer::stop`] and the consumer wants an end at once.
struct Stopping(JoinHandle<StopReport>);

impl Drop for Stopping {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Consumer")
            .field("stream_prefix", &self.core.group.stream_prefix())
            .field("consumer_group", &self.core.group.consumer_group())
            .field("members", &self.alive.members.len())
            .finish_non_exhaustive()
    }
}

#[cfg(unix)]
async fn signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "no signals are heard; the process can only be killed");
            std::future::pending().await
        }
    }
}

#[cfg(not(unix))]
async fn signal() {
    let _ = tokio::signal::ctrl_c().await;
}
