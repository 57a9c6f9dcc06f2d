//! Reads one shard: claims pending messages, reads new ones, and drains on revocation.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::Cmd;
use futures_util::future::join;
use rsc_protocol::backoff::{Backoff, jitter};
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, ConnectionRole};

use super::arrivals::{Arrivals, MAX_BLOCK, Subscription};
use super::claims::{self, PendingScan};
use super::handoff::Handoff;
use super::owner::Entry;
use super::redelivery::Redelivery;
use super::retained::RetainedWatch;
use super::session::ShardSession;
use super::{epochs, fence, fetcher, reports};
use crate::consumer::context::Context;
use crate::consumer::entries;
use crate::consumer::lease::Phase;
use crate::consumer::options::Order;
use crate::consumer::schedule::{Isolation, Slot};

/// A read must be sent this long before the lease ends. A later delivery could be missed by the
/// next owner's initial scan of pending messages.
const LEASE_MARGIN: Duration = Duration::from_millis(250);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// An idle shard that is not being watched is polled at an interval that grows within this range.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval for checking conditions that wake no reader.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_IDLE: Duration = Duration::from_secs(1);
/// The minimum time between two warnings about the limit on parked messages.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The way a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All in-flight work finished, or was retained.
    Drained,
    /// The shard was lost or its drain timed out.
    Abandoned,
}

/// The result of [`Reader::run`].
pub(crate) enum End {
    Finished(Outcome),
    /// The shard is drained except for these handlers. [`Handoff::run`] must follow at once.
    Retained(Handoff),
}

/// Where the reader has found messages.
#[derive(Clone, Copy)]
enum Source {
    /// Next in the shard. `has_unread` says that the read or scan stopped before the shard's end.
    InOrder { has_unread: bool },
    /// Among those that were left pending or retained.
    Redelivery,
}

pub(crate) struct Reader<'a> {
    session: &'a Arc<ShardSession>,
    arrivals: Subscription,
    /// Whether the shard's fence rejects the acknowledgements of former owners.
    has_taken_over: bool,
    /// A scan of all pending messages. It must complete before new ones are read, to keep their order.
    scan: Option<PendingScan>,
    redelivery: Redelivery,
    retained: RetainedWatch,
    backoff: Backoff,
    poll_interval: Backoff,
    /// The maximum read size. It starts small because the size of the messages is unknown, and is
    /// halved after a lost reply, which may have been too large to arrive within the timeout.
    batch_size: usize,
    /// How fast the read size grows. It is lower once a reply has been lost.
    growth: usize,
    /// Whether the next read is the first one or follows one that returned messages.
    expects_messages: bool,
    /// Used to log repeated failures only once.
    last_error_kind: Option<String>,
    /// All pending messages up to this ID were read by us or seen in a full scan.
    known_up_to: EntryId,
    /// The last ID that a read has returned. Redis returns it again only if it has lost that read.
    last_read: EntryId,
    /// The group's last delivered ID, after which new messages arrive, if it is known.
    cursor: Option<EntryId>,
    /// When to check again that the message which waits for the watermark still exists.
    check_awaited_at: Duration,
    /// The earliest time for the next warning about the limit on parked messages.
    warn_at: Duration,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(session: &'a Arc<ShardSession>, arrivals: &Arrivals) -> Self {
        let context = &session.context;
        Reader {
            session,
            arrivals: arrivals.subscribe(context, session.key()),
            has_taken_over: false,
            scan: Some(PendingScan::full()),
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            poll_interval: Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            batch_size: 1,
            growth: 4,
            expects_messages: true,
            last_error_kind: None,
            redelivery: Redelivery::new(context),
            retained: RetainedWatch::new(),
            known_up_to: EntryId::MIN,
            last_read: EntryId::MIN,
            cursor: None,
            check_awaited_at: Duration::ZERO,
            warn_at: Duration::ZERO,
        }
    }

    /// Reads and drains until the shard is released or lost.
    pub(crate) async fn run(mut self) -> End {
        let session = self.session;
        loop {
            match session.lease.phase() {
                Phase::Reading => self.read().await,
                Phase::Draining => tokio::select! {
                    biased;
                    end = self.drain() => if let Some(end) = end {
                        return end;
                    },
                    never = cancel_at_deadline(session) => match never {},
                },
                Phase::Revoked => return End::Finished(Outcome::Drained),
                Phase::Lost => return End::Finished(Outcome::Abandoned),
            }
        }
    }

    async fn read(&mut self) {
        let session = self.session;
        session.activity.lock().is_reading = true;
        if let Some(miscounted) = session.messages.update(|shard| shard.take_restart()) {
            self.has_taken_over = false;
            self.cursor = None;
            self.forget_position();
            session.lease.while_reading(claims::record_waiting(session, &miscounted)).await;
        }
        let reading = async {
            while session.lease.phase() == Phase::Reading {
                match self.step().await {
                    Ok(()) => {
                        self.backoff.reset();
                        self.last_error_kind = None;
                    }
                    Err(failure) => self.recover(failure).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = session.started_over.notified() => {}
            _ = join(reading, fetcher::run(session)) => {}
            // The next owner treats an unanswered read like any other late read.
            () = session.lease.drain_timed_out() => {}
        }
        session.activity.lock().is_reading = false;
        // If the shard is granted back, the drain may have released messages.
        self.scan = Some(PendingScan::full());
    }

    /// Keeps redelivery from overtaking the next full scan, after the buffer has been cleared.
    fn forget_position(&mut self) {
        self.known_up_to = EntryId::MIN;
        self.last_read = EntryId::MIN;
        self.redelivery = Redelivery::new(&self.session.context);
    }

    /// Claims one page of pending messages if a scan is due, then reads new messages.
    async fn step(&mut self) -> Result<(), CommandError> {
        let session = self.session;
        let context = &session.context;
        let dispatcher = &session.messages.dispatcher;
        // This needs no room to read, because the messages that fill the buffer may be waiting for it.
        if self.has_taken_over && session.lease.is_valid() {
            self.follow_retained_keys().await?;
        }
        let plan = session.messages.plan_read();
        if plan.messages == 0 || session.lease.remaining() <= LEASE_MARGIN {
            // A running call makes room if it turns out to be long.
            session.messages.advance();
            self.wait_for_change(RECHECK_INTERVAL).await;
            return Ok(());
        }
        if !self.has_taken_over {
            let Some(retained) = fence::take_over(session).await? else { return Ok(()) };
            self.retained.observe(session, &retained);
            reports::start(session).await?;
            self.has_taken_over = true;
            return Ok(());
        }
        let may_read = !plan.only_redelivers;
        if !may_read {
            self.warn_if_at_parked_limit();
        }
        let is_redelivery_due = self.redelivery.until_due(context).is_zero();
        if !may_read && !is_redelivery_due {
            self.wait_until_unblocked().await;
            return Ok(());
        }
        let count = plan.messages.min(self.batch_size).min(dispatcher.budget.max_read_size());
        // Shards that are idle or unreachable must not tie up the budget of the others.
        let max_bytes = if std::mem::take(&mut self.expects_messages) { usize::MAX } else { plan.share };
        let bytes = max_bytes.min(count * plan.message_size);
        let reserving = dispatcher.budget.reserve(bytes, || dispatcher.has_idle_receivers());
        let Some(reservation) = self.session.lease.while_reading(reserving).await else { return Ok(()) };
        if may_read && let Some(scan) = self.scan {
            return self.claim(scan, count).await;
        }
        // Redelivery goes on while the shard is blocked, because it may be what the shard waits for.
        if is_redelivery_due {
            let slots = self.redelivery.claim(session, count, self.known_up_to).await?;
            self.push(slots, Source::Redelivery).await;
        }
        // New messages are read between the pages of a redelivery scan, so that neither starves.
        let is_caught_up = may_read && self.read_new(count).await?;
        drop(reservation);
        if is_caught_up && !self.redelivery.until_due(context).is_zero() {
            self.wait_for_message().await?;
        }
        Ok(())
    }

    /// Frees each key whose former owner has ended, after claiming what that one has left pending.
    async fn follow_retained_keys(&mut self) -> Result<(), CommandError> {
        let session = self.session;
        if self.retained.until_due(&session.context).is_zero() {
            self.retained.poll(session).await?;
        }
        let mut ended = self.retained.ended();
        if ended.is_empty() {
            return Ok(());
        }
        // A message that was skipped while it was retained must not get another attempt.
        reports::apply_skips(session).await?;
        // The scan has yet to reach the others, and claims them in their order.
        ended.retain(|id| *id <= self.known_up_to);
        let mut rows = claims::look_up(session, &ended).await?;
        rows.retain(|row| !claims::is_left_pending(&session.context, row));
        for page in rows.chunks(self.batch_size) {
            let slots = claims::claim(session, page).await?;
            self.push(slots, Source::Redelivery).await;
        }
        self.retained.free_ended(session);
        Ok(())
    }

    /// Returns the time until the reader has work that no new message announces.
    fn until_due(&self) -> Duration {
        let context = &self.session.context;
        self.redelivery.until_due(context).min(self.retained.until_due(context))
    }

    fn warn_if_at_parked_limit(&mut self) {
        let session = self.session;
        let now = session.context.clock.now();
        if now < self.warn_at {
            return;
        }
        // Finding the cause visits every key, so it is not done for each read.
        self.warn_at = now + MAX_IDLE;
        if session.messages.is_at_parked_limit() {
            self.warn_at = now + LIMIT_WARNING_INTERVAL;
            log!(
                warn,
                session.context.group,
                shard = session.key(),
                parked = session.parked(),
                "too many messages behind blocked keys; the shard waits"
            );
        }
    }

    /// Waits for at most `max` until the scheduler wakes the reader, or the shard is revoked or lost.
    async fn wait_for_change(&self, max: Duration) {
        let woken = tokio::time::timeout(max, self.session.messages.signals.reader.notified());
        self.session.lease.while_reading(woken).await;
    }

    /// Waits for a change of the buffer, or until a check or a redelivery is due.
    async fn wait_until_unblocked(&mut self) {
        let session = self.session;
        let context = &session.context;
        if context.clock.now() >= self.check_awaited_at {
            if epochs::check_awaited(session).await {
                return;
            }
            self.check_awaited_at = context.clock.now() + MAX_IDLE;
        }
        self.wait_for_change(self.until_due().min(MAX_IDLE)).await;
    }

    /// Claims up to `count` messages from the next page of `scan`.
    async fn claim(&mut self, mut scan: PendingScan, count: usize) -> Result<(), CommandError> {
        let (rows, is_complete) = scan.advance(self.session, count, EntryId::MAX).await?;
        let slots = claims::claim(self.session, &rows).await?;
        self.scan = (!is_complete).then_some(scan);
        self.expects_messages = true;
        self.known_up_to = self.known_up_to.max(scan.after);
        // Deleted messages count too, so that a trimmed backlog is passed quickly.
        self.grow_batch(rows.len());
        self.push(slots, Source::InOrder { has_unread: true }).await;
        Ok(())
    }

    /// Reads up to `count` new messages, and returns whether there were fewer.
    ///
    /// Redis cannot fence `XREADGROUP`, so a delayed read from a previous owner, or one of ours
    /// that timed out, can take messages at any time. If `XPENDING` shows an unknown message older
    /// than those just read, a full scan claims everything in ID order before any of it is handled.
    ///
    /// The same round trip checks that Redis has lost none of the session's reads and acknowledgements.
    async fn read_new(&mut self, count: usize) -> Result<bool, CommandError> {
        let session = self.session;
        let context = &session.context;
        let shard = session.key();
        let mut query = claims::command("XPENDING", context, shard);
        query.arg(entries::range_after(self.known_up_to)).arg("+").arg(1);
        let owner = session.owner();
        let commands = [read_command(context, shard, count, ">"), query, fence::query(session)];
        let mut replies =
            claims::send_replicated(session, ConnectionRole::Bulk, &commands, LEASE_MARGIN).await.into_iter();
        let mut reply = || replies.next().unwrap_or_else(|| Err(CommandError::missing_reply()));
        let streams = entries::parse_streams(reply()?).map_err(CommandError::Unknown)?;
        let entries = streams.into_iter().flat_map(|(_, entries)| entries);
        let slots: Vec<Slot> = entries.map(|entry| claims::new_slot(context, entry)).collect();
        let pending = reply().and_then(|rows| entries::parse_pending(rows).map_err(CommandError::Unknown));
        // After a failure, the messages just read are pending, so a scan claims them in order.
        let pending = pending.inspect_err(|_| self.scan = Some(PendingScan::full()))?;
        let entry = fence::check(owner, reply()).inspect_err(|_| self.scan = Some(PendingScan::full()))?;
        let lowest = pending.first().map(|row| row.id).filter(|lowest| *lowest > self.known_up_to);
        context.redis_activity.record_success();
        let first = slots.first().map(|slot| slot.entry.position);
        let is_repeated = first.is_some_and(|first| first <= self.last_read);
        if is_repeated || (entry == Entry::Outdated && session.lease.is_valid()) {
            session.start_over(owner.id);
            // The session now only notes that these were read.
            session.messages.update(|shard| shard.push(slots));
            return Ok(false);
        }
        self.last_read = slots.last().map_or(self.last_read, |slot| slot.entry.position);
        let is_late = lowest.is_some_and(|lowest| first.is_none_or(|first| lowest < first));
        if is_late {
            log!(debug, session.context.group, shard, "late read detected; claiming its messages first");
            context.metrics.late_read();
        }
        self.has_taken_over = entry == Entry::Current;
        if session.needs_scan.swap(false, Ordering::Relaxed) || !self.has_taken_over || is_late {
            self.scan = Some(PendingScan::full());
            let miscounted: Vec<_> = slots.iter().filter_map(Slot::miscount).collect();
            claims::record_waiting(session, &miscounted).await;
            return Ok(false);
        }
        let messages = slots.len();
        if let Some(last) = slots.last().map(|slot| slot.entry.position) {
            self.known_up_to = last;
            self.cursor = Some(last);
            self.poll_interval.reset();
            context.metrics.read(messages);
        }
        session.record_read();
        self.push(slots, Source::InOrder { has_unread: messages == count }).await;
        Ok(messages < count)
    }

    /// Passes the result of a read or claim to the scheduler.
    async fn push(&mut self, mut slots: Vec<Slot>, source: Source) {
        let session = self.session;
        if !slots.is_empty() {
            self.expects_messages = true;
            self.grow_batch(slots.len());
            self.notice_keyless(&slots);
            epochs::assign(session, &mut slots).await;
            session.record_read();
        }
        let may_crash = slots.iter().any(|slot| slot.isolation == Isolation::Alone);
        session.messages.update(|shard| match source {
            Source::InOrder { has_unread } => shard.finish_read(slots, has_unread),
            Source::Redelivery => shard.push(slots),
        });
        // The process may not live until the next regular report.
        if may_crash {
            session.wake_reports.notify_one();
        }
    }

    /// Logs once that `concurrency` has no effect within a shard whose messages lack a key.
    fn notice_keyless(&self, slots: &[Slot]) {
        let context = &self.session.context;
        let expects_keys = context.options.order == Order::Key && context.options.concurrency > 1;
        if expects_keys && slots.iter().any(|slot| slot.entry.key().is_none()) {
            context.keyless_notice.call_once(|| {
                let shard = self.session.key();
                log!(info, context.group, shard, "messages without a key run one at a time per shard");
            });
        }
    }

    /// Raises the read size, up to the configured limit, after a reply with this many messages.
    fn grow_batch(&mut self, messages: usize) {
        self.batch_size =
            self.batch_size.max(messages * self.growth).min(self.session.context.options.read_ahead);
    }

    /// Waits until the shard may have a new message, or other work is due.
    async fn wait_for_message(&mut self) -> Result<(), CommandError> {
        if self.cursor.is_none() {
            self.cursor = self.query_cursor().await?;
        }
        let poll = self.poll_interval.next_delay();
        // Reading regularly also detects a moved cursor and an unreachable Redis.
        let max = MAX_BLOCK.min(self.until_due()).min(self.session.lease.member.duration() / 2);
        let Some(after) = self.cursor else {
            self.session.lease.while_reading(tokio::time::sleep(poll.min(max))).await;
            return Ok(());
        };
        if self.session.lease.while_reading(self.arrivals.wait(after, poll, max)).await == Some(true) {
            // The next read sets the cursor again, unless another client has moved it.
            self.cursor = None;
        }
        Ok(())
    }

    async fn query_cursor(&self) -> Result<Option<EntryId>, CommandError> {
        let session = self.session;
        let groups = claims::send(session, ::redis::cmd("XINFO").arg("GROUPS").arg(session.key())).await?;
        let group = entries::parse_group(groups, session.context.group.consumer_group());
        Ok(group.map_err(CommandError::Unknown)?.map(|group| group.last_delivered))
    }

    /// Backs off after a failure. If the command may have run, schedules a full scan.
    async fn recover(&mut self, failure: CommandError) {
        let context = &self.session.context;
        let shard = self.session.key();
        self.cursor = None;
        if matches!(failure, CommandError::Unknown(_)) {
            self.batch_size = (self.batch_size / 2).max(1);
            self.growth = 2;
            self.scan = Some(PendingScan::full());
        }
        if self.session.lease.phase() != Phase::Reading {
            return;
        }
        context.metrics.read_failed();
        if !claims::is_shard_missing(&failure) {
            context.redis_activity.record_failure();
        }
        let kind = match &failure {
            CommandError::Rejected(server_error) => server_error.code.clone(),
            CommandError::NotSent(_) | CommandError::Unknown(_) => "unavailable".to_owned(),
        };
        let error = claims::describe_failure(self.session, failure);
        if self.last_error_kind.as_ref() == Some(&kind) {
            log!(debug, self.session.context.group, shard, %error, "shard read failed again");
        } else if kind == "NOGROUP" {
            log!(warn, self.session.context.group, shard, %error, "shard stream or consumer group is missing; run `rsc doctor`");
        } else {
            log!(warn, self.session.context.group, shard, %error, "shard read failed; retrying");
        }
        self.last_error_kind = Some(kind);
        let backoff = jitter(self.backoff.next_delay(), rand::random());
        self.session.lease.while_reading(tokio::time::sleep(backoff)).await;
    }

    /// Waits for the running handlers, releases the other messages and waits for acknowledgements.
    ///
    /// Messages that are waiting for a retry are released too. After `handoff_wait`, the handlers retain
    /// their keys instead. Returns `None` if the shard is granted again or lost in the meantime.
    async fn drain(&mut self) -> Option<End> {
        let session = self.session;
        let lease = &session.lease;
        let (mut handoff, miscounted) = loop {
            if lease.phase() != Phase::Draining {
                return None;
            }
            if session.progress().running == 0 {
                break (None, session.messages.update(|shard| shard.clear()));
            }
            if session.is_handoff_due()
                && let Some((handoff, miscounted)) = Handoff::begin(session)
            {
                break (Some(handoff), miscounted);
            }
            self.wait_for_drain_progress().await;
        };
        // The shard may be granted back.
        self.forget_position();
        if session.context.redis_activity.error().is_none() {
            claims::record_waiting(session, &miscounted).await;
        }

        while lease.phase() == Phase::Draining {
            let is_acknowledged = session.in_flight() == 0;
            if is_acknowledged
                && let Some(retaining) = &handoff
                && retaining.try_release().await
            {
                return handoff.take().map(End::Retained);
            }
            let has_timed_out = lease.has_drain_timed_out();
            let is_complete = is_acknowledged && handoff.is_none();
            if is_complete || (has_timed_out && session.progress().running == 0) {
                // After a process pause, the heartbeat loop may not have noticed the expiry yet.
                let is_abandoned = has_timed_out || !lease.is_valid();
                let outcome = if is_abandoned { Outcome::Abandoned } else { Outcome::Drained };
                return lease
                    .transition(&[Phase::Draining], Phase::Revoked)
                    .then_some(End::Finished(outcome));
            }
            self.wait_for_drain_progress().await;
        }
        None
    }

    async fn wait_for_drain_progress(&self) {
        tokio::select! {
            () = self.session.messages.signals.reader.notified() => {}
            () = self.session.lease.left_phase(Phase::Draining) => {}
            () = tokio::time::sleep(RECHECK_INTERVAL) => {}
        }
    }
}

/// Cancels the handlers of a drain that takes too long, even while the drain waits for Redis.
async fn cancel_at_deadline(session: &ShardSession) -> Infallible {
    let context = &session.context;
    loop {
        if context.clock.now() >= session.drain_deadline() && session.lease.cancel() {
            log!(warn, context.group, shard = session.key(), "drain timed out; cancelling handlers");
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

/// Builds an `XREADGROUP` that does not block.
pub(crate) fn read_command(context: &Context, key: &str, count: usize, after: &str) -> Cmd {
    let mut command = ::redis::cmd("XREADGROUP");
    command.arg("GROUP").arg(context.group.consumer_group()).arg(&context.consumer_name);
    command.arg("COUNT").arg(count).arg("STREAMS").arg(key).arg(after);
    command
}
