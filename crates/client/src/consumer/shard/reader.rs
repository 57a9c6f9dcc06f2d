//! Reads one shard: claims pending messages, reads new ones, and drains on revocation.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rsc_redis::CommandError;

use super::acks;
use super::claims::{self, PendingScan};
use super::entries::{self, Entry, MessageId};
use super::session::{Delivery, Phase, ShardSession};
use crate::consumer::metrics;
use crate::consumer::runtime::callbacks;
use crate::consumer::runtime::callbacks::{AssertUnwind, RebalanceEvent};
use crate::consumer::runtime::member::Command;

/// A blocking read must end this long before the lease does. A later delivery could be missed by
/// the next owner's initial scan of pending messages.
const LEASE_MARGIN: Duration = Duration::from_millis(250);
/// The maximum share of the lease reserved for sending a read rather than blocking on it.
const MAX_SEND_DELAY: Duration = Duration::from_secs(1);
/// Initial and maximum retry delay.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// For so long after an answer was lost a read waits for records no longer than that: what the read that was given up takes, should it
/// be carried out after all, is found when a later one ends.
const IN_DOUBT: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(1));
/// The delay between redelivery scans, unless `redeliver_after` is shorter.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long, once its member has ended, a lost shard's `assigned` may take before `lost` is called all the same.
const CALLBACK_GRACE: Duration = Duration::from_secs(2);
/// The interval for repeating `CLIENT UNBLOCK` and other short retries.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// As [`live`]. Should it ever panic, the member ends as if the process had died: nobody would read the shard any more.
pub(crate) async fn live_watched(session: Arc<ShardSession>, previous: Option<Arc<ShardSession>>) {
    if AssertUnwind::new(live(Arc::clone(&session), previous)).await.is_err() {
        tracing::error!(stream = session.key, "a fault of the client library: the member ends");
        session.member.abort();
        session.set_reads_ended(true);
        session.clear_queue();
        session.finish();
    }
}

/// How often it is looked whether the handler of a lost shard has let go, before `lost` is called all the same.
const MAX_HANDLER_POLLS: u32 = 5;

/// Scales a delay by 0.5 to 1.5, so that readers do not all reconnect at once.
fn jitter(backoff: Duration) -> Duration {
    backoff.mul_f64(rand::rng().random_range(0.5..1.5))
}

/// Everything that happens with one shard between its grant and its end; after `former`, which had it before, has ended.
async fn live(session: Arc<ShardSession>, previous: Option<Arc<ShardSession>>) {
    if let Some(previous) = previous {
        previous.finished().await;
    }
    let member = Arc::clone(&session.member);
    let acknowledging = member.core.runtime.spawn(acks::run(Arc::clone(&session)));
    // Who lost the shard before it was told of it is told nothing at all.
    if session.phase() != Phase::Lost {
        tracing::debug!(member = member.id, stream = session.key, "a shard is assigned");
        callbacks::invoke(&session, RebalanceEvent::Assigned, nobody_waits(&session)).await;
        let mut reader = Reader::new(&session);
        let outcome = reader.run_to_end().await;
        member.core.redis.close_blocking(&session.key);
        member.core.record_outcome(session.index(), outcome);
        match outcome {
            Outcome::Drained => {
                tracing::debug!(member = member.id, stream = session.key, "a shard is given back");
                callbacks::invoke(&session, RebalanceEvent::Revoked, std::future::pending()).await;
            }
            Outcome::Abandoned => {
                tracing::warn!(member = member.id, stream = session.key, "a shard is lost");
                lets_go(&session).await;
                callbacks::invoke(&session, RebalanceEvent::Lost, std::future::pending()).await;
            }
        }
    }
    let was_lost = session.phase() == Phase::Lost;
    session.set_reads_ended(true);
    session.clear_queue();
    session.finish();
    let _ = acknowledging.await;
    if was_lost {
        // The handler may not have let go yet; the member does not join anew before it has.
        while session.progress().is_handling {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        member.sessions().remove(&session);
    } else {
        // The control loop forgets the run once it has told the coordinator.
        member.send(Command::Drained { shard: session.index(), session: session.number });
    }
}

/// Waits a moment for the handler of a lost shard: one that is in the middle of a step ends it, and is dropped, before `lost` is called. One
/// that blocks its thread is not waited for.
async fn lets_go(session: &ShardSession) {
    for _ in 0..MAX_HANDLER_POLLS {
        if !session.progress().is_handling {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a lost shard's callbacks are not waited for any more, because the member has ended and some time has passed.
async fn nobody_waits(session: &ShardSession) {
    session.lost().await;
    let _ = session.member.terminated().await;
    tokio::time::sleep(CALLBACK_GRACE).await;
}

/// How a shard's time at a member ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing was in flight any more.
    Drained,
    /// It was taken away, or its handler did not end in time.
    Abandoned,
}

struct Reader<'a> {
    session: &'a Arc<ShardSession>,
    /// The scan in progress, if any.
    scan: Option<PendingScan>,
    backoff: Duration,
    /// The current read size. Halved after a lost reply, which may have been too large to arrive
    /// within the timeout.
    batch_size: usize,
    /// Used to log repeated failures only once.
    last_error_kind: Option<String>,
    /// The time of the next redelivery scan.
    redeliver_at: Duration,
    /// Until this time, Redis is still likely to execute a read that timed out.
    in_doubt_until: Duration,
    /// All pending messages up to this ID were read by us or seen in a full scan.
    known_up_to: MessageId,
    /// The time of the next removal of idle consumer names.
    cleanup_at: Duration,
}

impl<'a> Reader<'a> {
    fn new(session: &'a Arc<ShardSession>) -> Self {
        let now = session.member.core.clock.now();
        let redeliver_at = now.saturating_add(session.member.core.options.redeliver_after);
        Reader {
            session,
            scan: Some(PendingScan::full()),
            backoff: BACKOFF.0,
            batch_size: session.member.core.options.batch,
            last_error_kind: None,
            redeliver_at,
            in_doubt_until: Duration::ZERO,
            known_up_to: MessageId::default(),
            cleanup_at: now,
        }
    }

    /// Reads and drains until the shard is released or lost.
    async fn run_to_end(&mut self) -> Outcome {
        loop {
            match self.session.phase() {
                Phase::Reading => self.read().await,
                Phase::Draining => {
                    if let Some(outcome) = self.drain().await {
                        return outcome;
                    }
                }
                Phase::Revoked => return Outcome::Drained,
                Phase::Lost => {
                    self.session.set_reads_ended(true);
                    self.session.clear_queue();
                    return Outcome::Abandoned;
                }
            }
        }
    }

    async fn read(&mut self) {
        self.session.set_reads_ended(false);
        while self.session.phase() == Phase::Reading {
            let step = self.step().await;
            match step {
                Ok(()) => {
                    self.backoff = BACKOFF.0;
                    self.last_error_kind = None;
                }
                Err(failure) => self.recover(failure).await,
            }
        }
        self.session.set_reads_ended(true);
    }

    async fn step(&mut self) -> Result<(), CommandError> {
        let options = &self.session.member.core.options;
        let capacity = self.session.free_capacity(options.batch).min(self.batch_size);
        let lease = self.session.lease_left();
        if capacity == 0 || lease <= LEASE_MARGIN {
            let max = if capacity == 0 { Duration::from_secs(1) } else { Duration::from_millis(50) };
            self.idle(max).await;
            return Ok(());
        }
        let now = self.session.member.core.clock.now();
        if self.scan.is_none() && now >= self.redeliver_at {
            self.redeliver_at = now.saturating_add(options.redeliver_after);
            self.scan = Some(PendingScan::idle(options.redeliver_after));
        }
        if let Some(scan) = self.scan.clone() {
            let claimed = claims::claim(self.session, &scan, capacity).await?;
            self.grow_batch(claimed.deliveries.len());
            metrics::redelivered(&self.session.member.core.group, self.session.push(claimed.deliveries));
            if scan.is_full() {
                self.known_up_to = self.known_up_to.max(claimed.seen_up_to);
            }
            self.scan = claimed.next;
            if self.scan.is_none() {
                // Measure from the end of the scan, so that slow scans do not run back to back.
                let now = self.session.member.core.clock.now();
                self.redeliver_at =
                    self.redeliver_at.max(now.saturating_add(options.redeliver_after.min(MIN_SCAN_INTERVAL)));
            }
            if scan.is_full() {
                return Ok(());
            }
        }
        if now >= self.cleanup_at {
            self.cleanup_at =
                now.saturating_add(options.remove_idle_consumers_after.max(Duration::from_secs(1)));
            if let Err(failure) =
                claims::remove_idle_consumers(self.session, options.remove_idle_consumers_after).await
            {
                let error = failure.into_error();
                tracing::debug!(stream = self.session.key, %error, "failed to remove idle consumer names");
            }
        }
        // Reserve half the capacity so that redeliveries cannot starve new messages.
        self.read_new(self.session.free_capacity(options.batch).min(self.batch_size).max(capacity / 2).max(1))
            .await
    }

    /// Reads new messages and, in the same pipeline, checks for late reads.
    ///
    /// Redis cannot fence `XREADGROUP`, so a delayed read from a previous owner, or one of ours
    /// that timed out, can take messages at any time. If `XPENDING` shows an unknown message older
    /// than those just read, a full scan claims everything in ID order before any of it is handled.
    async fn read_new(&mut self, capacity: usize) -> Result<(), CommandError> {
        let core = &self.session.member.core;
        let now = core.clock.now();
        let until_redelivery = self.redeliver_at.saturating_sub(now);
        // Check the lease again, because the preceding commands took time.
        let lease_budget = self.session.lease_left().saturating_sub(LEASE_MARGIN);
        if lease_budget.is_zero() {
            return Ok(());
        }
        // `BLOCK 0` would block forever, so zero here omits `BLOCK`.
        let block = match &self.scan {
            Some(_) => Duration::ZERO,
            None => core
                .options
                .block
                .min(lease_budget - (lease_budget / 4).min(MAX_SEND_DELAY))
                .min(until_redelivery)
                .min(if now < self.in_doubt_until { IN_DOUBT.1 } else { Duration::MAX })
                .max(Duration::from_millis(1)),
        };
        let mut command = ::redis::cmd("XREADGROUP");
        command.arg("GROUP").arg(core.group.consumer_group()).arg(&self.session.member.consumer_name);
        command.arg("COUNT").arg(capacity);
        if !block.is_zero() {
            command.arg("BLOCK").arg(u64::try_from(block.as_millis()).unwrap_or(1).max(1));
        }
        command.arg("STREAMS").arg(&self.session.key).arg(">");
        let mut query = claims::command("XPENDING", self.session);
        query.arg(format!("({}", self.known_up_to)).arg("+").arg(1);
        let send_within = || self.session.lease_left().saturating_sub(LEASE_MARGIN + block);
        let commands = [command, query];
        let reading = core.redis.blocking(&self.session.key, &commands, block, &send_within);
        let [reply, pending] = match self.unblock_on_phase_change(reading).await {
            // The slot moved while the read was blocked. The next read goes to the new node.
            [Err(CommandError::Rejected(server_error)), _] if server_error.code == "MOVED" => {
                tokio::time::sleep(POLL_INTERVAL).await;
                return Ok(());
            }
            replies => replies,
        };
        let entries = entries::parse_read(reply?).map_err(CommandError::Unknown)?;
        let lowest = pending.and_then(|rows| entries::parse_pending(rows).map_err(CommandError::Unknown));
        let lowest = match lowest {
            Ok(rows) => rows.into_iter().next(),
            Err(failure) => {
                // The messages just read are pending, so the scan will claim them in order.
                self.scan = Some(PendingScan::full());
                return Err(failure);
            }
        };
        let position = |id: &String| MessageId::parse(id);
        let lowest = lowest.map(|row| position(&row.id));
        let first = entries.first().map(|entry| position(&entry.id));
        if lowest.is_some_and(|lowest| first.is_none_or(|first| lowest < first)) {
            tracing::debug!(
                member = self.session.member.id,
                stream = self.session.key,
                "late read detected; claiming its messages first"
            );
            metrics::late_read(&self.session.member.core.group);
            self.scan = Some(PendingScan::full());
            claims::reset_counts(
                self.session,
                &entries.iter().map(|entry| entry.id.as_str()).collect::<Vec<_>>(),
            )
            .await;
            return Ok(());
        }
        let Some(last) = entries.last() else {
            self.session.record_empty_read();
            return Ok(());
        };
        self.known_up_to = position(&last.id);
        self.grow_batch(entries.len());
        metrics::read(&core.group, entries.len());
        let is_uncounted = claims::counts_deliveries(self.session);
        let first = |entry: Entry| Delivery { id: entry.id, fields: entry.fields, count: 1, is_uncounted };
        self.session.push(entries.into_iter().map(first).collect());
        Ok(())
    }

    /// Doubles the read size, up to the configured limit, after a full batch.
    fn grow_batch(&mut self, messages: usize) {
        if messages >= self.batch_size {
            self.batch_size = self.batch_size.saturating_mul(2).min(self.session.member.core.options.batch);
        }
    }

    /// Awaits a blocking read, interrupting it with `CLIENT UNBLOCK` if the phase changes.
    async fn unblock_on_phase_change<T>(&self, reading: impl Future<Output = T>) -> T {
        tokio::pin!(reading);
        tokio::select! {
            reply = &mut reading => return reply,
            () = self.session.left_phase(Phase::Reading) => {}
        }
        loop {
            // Repeat, because the read may not have reached Redis yet.
            if let Err(failure) = self.session.member.core.redis.unblock(&self.session.key).await {
                let error = failure.into_error();
                tracing::debug!(stream = self.session.key, %error, "failed to unblock read");
                return reading.await;
            }
            tokio::select! {
                reply = &mut reading => return reply,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Waits up to `max` for queue capacity or a phase change.
    async fn idle(&self, max: Duration) {
        tokio::select! {
            () = self.session.wake_reader.notified() => {}
            () = self.session.left_phase(Phase::Reading) => {}
            () = tokio::time::sleep(max) => {}
        }
    }

    /// Backs off after a failure. If the command may have run, schedules a full scan.
    async fn recover(&mut self, failure: CommandError) {
        if matches!(failure, CommandError::Unknown(_)) {
            let now = self.session.member.core.clock.now();
            self.batch_size = (self.batch_size / 2).max(1);
            self.scan = Some(PendingScan::full());
            self.in_doubt_until = now.saturating_add(IN_DOUBT.0);
        }
        if self.session.phase() != Phase::Reading {
            return;
        }
        metrics::read_failed(&self.session.member.core.group);
        let kind = match &failure {
            // When the stream or group is deleted, a blocked read gets `UNBLOCKED` and later reads
            // get `NOGROUP`.
            CommandError::Rejected(server_error) if server_error.code == "UNBLOCKED" => "NOGROUP".to_owned(),
            CommandError::Rejected(server_error) => server_error.code.clone(),
            CommandError::NotSent(_) | CommandError::Unknown(_) => "unavailable".to_owned(),
        };
        let error = claims::describe_failure(self.session, failure);
        let stream = &self.session.key;
        if self.last_error_kind.as_ref() == Some(&kind) {
            tracing::debug!(stream, %error, "shard read failed again");
        } else if kind == "NOGROUP" {
            tracing::warn!(
                stream,
                %error,
                "shard stream or consumer group is missing; run `rsc doctor`"
            );
        } else {
            tracing::warn!(stream, %error, "shard read failed; retrying");
        }
        self.last_error_kind = Some(kind);
        let backoff = jitter(self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF.1);
        tokio::select! {
            () = self.session.left_phase(Phase::Reading) => {}
            () = tokio::time::sleep(backoff) => {}
        }
    }

    /// Releases prefetched messages and waits for the running handler and its acknowledgement.
    ///
    /// Returns `None` if the shard is granted again or lost in the meantime.
    async fn drain(&mut self) -> Option<Outcome> {
        let unhandled = self.session.clear_queue();
        if !unhandled.is_empty() {
            // Claim them again if the shard is granted back.
            self.scan = Some(PendingScan::full());
            claims::release(self.session, &unhandled).await;
        }
        let core = &self.session.member.core;
        let until = self.session.draining_since().saturating_add(core.options.drain_timeout);
        let mut is_cancelled = false;
        while self.session.phase() == Phase::Draining {
            if self.session.in_flight() == 0 {
                if !self.session.transition(&[Phase::Draining], Phase::Revoked) {
                    return None;
                }
                return Some(if is_cancelled { Outcome::Abandoned } else { Outcome::Drained });
            }
            let left = until.saturating_sub(core.clock.now());
            if left.is_zero() && !is_cancelled {
                tracing::warn!(stream = self.session.key, "drain timed out; cancelling handler");
                is_cancelled = true;
                self.session.cancel();
            }
            tokio::select! {
                () = self.session.wake_reader.notified() => {}
                () = self.session.left_phase(Phase::Draining) => {}
                () = tokio::time::sleep(left.max(POLL_INTERVAL).min(Duration::from_secs(1))) => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_spreads_retries() {
        let pauses: Vec<Duration> = (0..200).map(|_| jitter(BACKOFF.1)).collect();
        assert!(
            pauses.iter().all(|backoff| (BACKOFF.1 / 2..BACKOFF.1 * 3 / 2).contains(backoff)),
            "{pauses:?}"
        );
        let in_the_same_tenth = |of: &Duration| {
            pauses.iter().filter(|backoff| backoff.abs_diff(*of) < Duration::from_millis(50)).count()
        };
        assert!(pauses.iter().all(|backoff| in_the_same_tenth(backoff) < 60), "{pauses:?}");
    }
}
