//! The ownership of one shard, shared by its reader, its fetcher, its ack task and the receivers.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::AssignedShard;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{RedisClientError, ReplicationError};
use tokio::sync::{Notify, watch};

use super::dispatcher::{Dispatcher, ShardHandle};
use super::owner::Owner;
use crate::consumer::context::Context;
use crate::consumer::lease::{Phase, ShardLease};
use crate::consumer::retry::Attempts;
use crate::consumer::schedule::{Progress, RetainedCall};
use crate::state::Watermarks;

/// How long a handoff waits for acknowledgements once no handler is running.
const HANDOFF_ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a session's reader, for health reports and handoffs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    /// The time of the last successful read, including empty reads.
    pub(crate) read_at: Duration,
    draining_since: Duration,
    /// When the acknowledgement was first sent that Redis has not accepted yet.
    pub(super) acknowledging_since: Option<Duration>,
    /// Whether the reader may have a read in progress.
    pub(crate) is_reading: bool,
}

/// The member's ownership of one shard, from the grant until it is released or lost.
pub(crate) struct ShardSession {
    pub(crate) context: Arc<Context>,
    pub(crate) lease: Arc<ShardLease>,
    /// The shard's unfinished messages.
    pub(crate) messages: ShardHandle<Self>,
    pub(crate) activity: Mutex<Activity>,
    /// Whether a rebalance callback for this shard is running.
    pub(crate) in_callback: AtomicBool,
    /// Limits the warning about deleted pending messages to one.
    pub(super) deletion_warning: Once,
    /// Whether the fence's key had the wrong type when its script last ran.
    pub(super) is_fence_damaged: AtomicBool,
    /// Whether the session has found its entry in the fence missing since the reader last looked.
    pub(super) needs_scan: AtomicBool,
    /// Why replicas did not confirm the last read, claim or acknowledgement that Redis executed.
    pub(super) unconfirmed: Mutex<Option<ReplicationError>>,
    /// Locked before `messages`, where both change together.
    owner: Mutex<Owner>,
    /// Held while a script raises the owner's count. If two overlapped, one could raise it past another
    /// that Redis has lost.
    pub(super) counting: tokio::sync::Mutex<()>,
    pub(super) wake_reports: Notify,
    pub(super) started_over: Notify,
    is_finished: watch::Sender<bool>,
}

impl ShardSession {
    pub(crate) fn new(
        context: Arc<Context>,
        lease: ShardLease,
        dispatcher: &Arc<Dispatcher<Self>>,
        watermarks: Watermarks,
    ) -> Arc<Self> {
        let activity = Activity { read_at: context.clock.now(), ..Activity::default() };
        Arc::new_cyclic(|this| ShardSession {
            context,
            lease: Arc::new(lease),
            messages: dispatcher.add_shard(this.clone(), watermarks),
            activity: Mutex::new(activity),
            in_callback: AtomicBool::new(false),
            deletion_warning: Once::new(),
            is_fence_damaged: AtomicBool::new(false),
            needs_scan: AtomicBool::new(false),
            unconfirmed: Mutex::default(),
            owner: Mutex::new(Owner::new()),
            counting: tokio::sync::Mutex::default(),
            wake_reports: Notify::new(),
            started_over: Notify::new(),
            is_finished: watch::Sender::new(false),
        })
    }

    pub(crate) fn key(&self) -> &str {
        &self.lease.stream_key
    }

    /// Changes the lease's phase, and hands out messages only if the shard is then being read.
    ///
    /// Doing both under the scheduler's lock ensures that a drain sees every message handed out.
    fn change_phase(&self, change: impl FnOnce(&ShardLease) -> bool) -> bool {
        self.messages.update(|shard| {
            let has_changed = change(&self.lease);
            if has_changed {
                shard.buffer.set_paused(self.lease.phase() != Phase::Reading);
            }
            has_changed
        })
    }

    pub(crate) fn start_draining(&self) {
        if self.change_phase(|lease| lease.transition(&[Phase::Reading], Phase::Draining)) {
            self.activity.lock().draining_since = self.context.clock.now();
        }
    }

    /// Resumes reading under a new grant. Returns `false` if it is too late for that.
    pub(crate) fn resume(&self, shard: AssignedShard) -> bool {
        self.change_phase(|lease| lease.resume(shard))
    }

    /// Returns whether a drain has lasted for `handoff_wait`, and its handlers may retain their keys.
    pub(super) fn is_handoff_due(&self) -> bool {
        let waited = self.context.clock.now().saturating_sub(self.activity.lock().draining_since);
        self.context.options.handoff_wait.is_some_and(|wait| waited >= wait)
            && self.lease.is_current()
            && self.messages.inspect(|shard| shard.buffer.may_retain())
    }

    /// Calls [`Shard::retain_running`](crate::consumer::schedule::Shard::retain_running), after which the
    /// shard cannot be resumed. Returns `None` if it has been resumed or no handler is running.
    pub(super) fn retain_running(&self) -> Option<Vec<(EntryId, Attempts)>> {
        self.messages.update(|shard| {
            if self.lease.phase() != Phase::Draining || shard.progress.running == 0 {
                return None;
            }
            let miscounted = shard.retain_running();
            self.lease.retain(shard.retained_calls.values().flat_map(RetainedCall::ids));
            Some(miscounted)
        })
    }

    /// Returns whether a handler is running that has not retained its key.
    pub(crate) fn has_unretained_handler(&self) -> bool {
        self.lease.phase() != Phase::Revoked && self.progress().running > 0
    }

    /// Marks the shard as lost, unless it has already been drained.
    pub(crate) fn abandon(&self) {
        self.change_phase(|lease| lease.transition(&[Phase::Reading, Phase::Draining], Phase::Lost));
    }

    /// Ends the session, which stops its ack task and lets the shard's next session start.
    pub(crate) fn finish(&self) {
        self.activity.lock().is_reading = false;
        self.messages.close();
        self.is_finished.send_replace(true);
    }

    pub(crate) async fn finished(&self) {
        let _ = self.is_finished.subscribe().wait_for(|finished| *finished).await;
    }

    /// Returns whether a message is being handled, and has not reached `handler_timeout`.
    pub(crate) fn has_running_handler(&self) -> bool {
        let now = self.context.clock.now();
        let running_since = self.messages.inspect(|shard| shard.newest_running_since());
        running_since.is_some_and(|since| now.saturating_sub(since) < self.context.options.handler_timeout)
    }

    /// Returns when the running drain times out (protocol: "Shard handoff").
    pub(super) fn drain_deadline(&self) -> Duration {
        let options = &self.context.options;
        let member = &self.lease.member;
        let Activity { draining_since, acknowledging_since, .. } = *self.activity.lock();
        let (handled_at, running_since) =
            self.messages.inspect(|shard| (shard.progress.handled_at, shard.newest_running_since()));
        let last_progress = draining_since.max(handled_at);
        let is_waiting_for_replicas = self.unconfirmed.lock().is_some();
        let mut deadline = if let Some(stop_deadline) = self.stop_deadline() {
            stop_deadline
        } else if let Some(running_since) = running_since {
            // The extra time covers recording the attempt before the handler starts, and acknowledging
            // the messages that finish beside an overdue one.
            last_progress.max(running_since + options.handler_timeout) + options.command_timeout
        } else if is_waiting_for_replicas {
            // The next owner could not work either, and after a failover it would repeat these messages.
            Duration::MAX
        } else {
            last_progress + HANDOFF_ACK_TIMEOUT
        };
        // Heartbeats go on if only this process has lost Redis, as after a move to another server. To
        // avoid repeating a message, the shard's other keys must not wait longer than after a crash.
        if let Some(since) = acknowledging_since
            && running_since.is_none()
            && !is_waiting_for_replicas
        {
            deadline = deadline.min(since + member.duration());
        }
        deadline.min(draining_since.saturating_add(member.max_drain_time()))
    }

    /// Returns when handlers are cancelled because the consumer is stopping, if it is.
    pub(super) fn stop_deadline(&self) -> Option<Duration> {
        Some(*self.lease.member.stopping_since.get()? + self.context.options.drain_timeout)
    }

    /// Returns why the shard waits for replicas, if it does.
    pub(crate) fn replication_error(&self) -> Option<RedisClientError> {
        self.unconfirmed.lock().clone().map(RedisClientError::from)
    }

    pub(super) fn owner(&self) -> Owner {
        *self.owner.lock()
    }

    /// Records that Redis has confirmed this entry in the fence.
    pub(super) fn confirm(&self, confirmed: Owner) {
        let mut owner = self.owner.lock();
        if owner.id == confirmed.id {
            owner.count = owner.count.max(confirmed.count);
        }
    }

    /// Forgets all messages because Redis has lost writes, unless the owner's ID is no longer `owner_id`.
    ///
    /// Redis delivers older messages again. If the newer ones in memory were acknowledged instead of
    /// being repeated after those, their keys would end with an old message.
    pub(super) fn start_over(&self, owner_id: u64) {
        let mut owner = self.owner.lock();
        if owner.id != owner_id {
            return;
        }
        *owner = Owner::new();
        self.messages.update(|shard| shard.start_over());
        drop(owner);
        log!(
            warn,
            self.context.group,
            shard = self.key(),
            "Redis lost reads or acknowledgements; repeating messages"
        );
        self.started_over.notify_one();
    }

    /// Removes the first `count` finished messages. `last` is the highest ID acknowledged, if any.
    ///
    /// Does nothing if the session has started over since the owner's ID was `owner_id`.
    pub(super) fn acknowledged(&self, owner_id: u64, count: usize, last: Option<EntryId>) {
        let owner = self.owner.lock();
        if owner.id == owner_id {
            self.messages.update(|shard| shard.acknowledged(count, last));
        }
    }

    /// Notes that Redis has answered a read, even if it had no messages.
    pub(super) fn record_read(&self) {
        self.activity.lock().read_at = self.context.clock.now();
    }

    pub(crate) fn progress(&self) -> Progress {
        self.messages.inspect(|shard| shard.progress)
    }

    /// Returns the number of messages that are buffered, being processed or being acknowledged.
    pub(crate) fn in_flight(&self) -> u64 {
        self.messages.inspect(|shard| shard.in_flight()) as u64
    }

    /// Returns the number of parked messages, which do not count as in flight.
    pub(crate) fn parked(&self) -> u64 {
        self.messages.inspect(|shard| shard.buffer.parked()) as u64
    }
}
