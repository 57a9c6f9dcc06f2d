//! Reads one shard: claims pending messages, reads new ones, and drains on revocation.

use std::time::Duration;

use rand::RngExt;
use rsc_redis::CommandError;

use super::claims::{self, PendingScan};
use super::entries::{self, Entry, MessageId};
use super::session::{Delivery, ShardSession};
use crate::consumer::lease::Phase;
use crate::consumer::metrics;

/// A blocking read must end this long before the lease does. A later delivery could be missed by
/// the next owner's initial scan of pending messages.
const LEASE_MARGIN: Duration = Duration::from_millis(250);
/// The maximum share of the lease reserved for sending a read rather than blocking on it.
const MAX_SEND_DELAY: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// For this long after a lost reply, reads block for at most [`IN_DOUBT_MAX_BLOCK`]. Redis may
/// still execute the timed-out read, and we detect that only when a later read returns.
const IN_DOUBT_PERIOD: Duration = Duration::from_secs(15);
const IN_DOUBT_MAX_BLOCK: Duration = Duration::from_secs(1);
/// The delay between redelivery scans, unless `redeliver_after` is shorter.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for repeating `CLIENT UNBLOCK` and other short retries.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Scales a delay by 0.5 to 1.5, so that readers do not all reconnect at once.
fn jitter(backoff: Duration) -> Duration {
    backoff.mul_f64(rand::rng().random_range(0.5..1.5))
}

/// The way a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All in-flight work finished.
    Drained,
    /// The shard was lost or its drain timed out.
    Abandoned,
}

pub(crate) struct Reader<'a> {
    session: &'a ShardSession,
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
    pub(crate) fn new(session: &'a ShardSession) -> Self {
        let now = session.context.clock.now();
        let redeliver_at = now.saturating_add(session.context.options.redeliver_after);
        Reader {
            session,
            scan: Some(PendingScan::full()),
            backoff: INITIAL_BACKOFF,
            batch_size: session.context.options.batch,
            last_error_kind: None,
            redeliver_at,
            in_doubt_until: Duration::ZERO,
            known_up_to: MessageId::default(),
            cleanup_at: now,
        }
    }

    /// Reads and drains until the shard is released or lost.
    pub(crate) async fn run(&mut self) -> Outcome {
        loop {
            match self.session.lease.phase() {
                Phase::Reading => self.read().await,
                Phase::Draining => {
                    if let Some(outcome) = self.drain().await {
                        return outcome;
                    }
                }
                Phase::Revoked => return Outcome::Drained,
                Phase::Lost => {
                    self.session.set_reading(false);
                    self.session.clear_queue();
                    return Outcome::Abandoned;
                }
            }
        }
    }

    async fn read(&mut self) {
        self.session.set_reading(true);
        while self.session.lease.phase() == Phase::Reading {
            let step = self.step().await;
            match step {
                Ok(()) => {
                    self.backoff = INITIAL_BACKOFF;
                    self.last_error_kind = None;
                }
                Err(failure) => self.recover(failure).await,
            }
        }
        self.session.set_reading(false);
    }

    /// Claims one page of pending messages if a scan is due, then reads new messages.
    async fn step(&mut self) -> Result<(), CommandError> {
        let options = &self.session.context.options;
        let capacity = self.session.free_capacity(options.batch).min(self.batch_size);
        let lease = self.session.lease.remaining();
        if capacity == 0 || lease <= LEASE_MARGIN {
            let max = if capacity == 0 { Duration::from_secs(1) } else { Duration::from_millis(50) };
            self.idle(max).await;
            return Ok(());
        }
        let now = self.session.context.clock.now();
        if self.scan.is_none() && now >= self.redeliver_at {
            self.redeliver_at = now.saturating_add(options.redeliver_after);
            self.scan = Some(PendingScan::idle(options.redeliver_after));
        }
        if let Some(scan) = self.scan.clone() {
            let claimed = claims::claim(self.session, &scan, capacity).await?;
            self.grow_batch(claimed.deliveries.len());
            metrics::redelivered(&self.session.context.group, self.session.push(claimed.deliveries));
            if scan.is_full() {
                self.known_up_to = self.known_up_to.max(claimed.seen_up_to);
            }
            self.scan = claimed.next;
            if self.scan.is_none() {
                // Measure from the end of the scan, so that slow scans do not run back to back.
                let now = self.session.context.clock.now();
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
                tracing::debug!(stream = self.session.key(), %error, "failed to remove idle consumer names");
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
        let context = &self.session.context;
        let now = context.clock.now();
        let until_redelivery = self.redeliver_at.saturating_sub(now);
        // Check the lease again, because the preceding commands took time.
        let lease_budget = self.session.lease.remaining().saturating_sub(LEASE_MARGIN);
        if lease_budget.is_zero() {
            return Ok(());
        }
        // `BLOCK 0` would block forever, so zero here omits `BLOCK`.
        let block = match &self.scan {
            Some(_) => Duration::ZERO,
            None => context
                .options
                .block
                .min(lease_budget - (lease_budget / 4).min(MAX_SEND_DELAY))
                .min(until_redelivery)
                .min(if now < self.in_doubt_until { IN_DOUBT_MAX_BLOCK } else { Duration::MAX })
                .max(Duration::from_millis(1)),
        };
        let mut command = ::redis::cmd("XREADGROUP");
        command.arg("GROUP").arg(context.group.consumer_group()).arg(&self.session.consumer_name);
        command.arg("COUNT").arg(capacity);
        if !block.is_zero() {
            command.arg("BLOCK").arg(u64::try_from(block.as_millis()).unwrap_or(1).max(1));
        }
        command.arg("STREAMS").arg(self.session.key()).arg(">");
        let mut query = claims::command("XPENDING", self.session);
        query.arg(format!("({}", self.known_up_to)).arg("+").arg(1);
        let send_within = || self.session.lease.remaining().saturating_sub(LEASE_MARGIN + block);
        let commands = [command, query];
        let reading = context.redis.blocking(self.session.key(), &commands, block, &send_within);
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
        let lowest = lowest.map(|row| MessageId::parse(&row.id));
        let first = entries.first().map(|entry| MessageId::parse(&entry.id));
        if lowest.is_some_and(|lowest| first.is_none_or(|first| lowest < first)) {
            tracing::debug!(
                member = self.session.lease.member.member_id,
                stream = self.session.key(),
                "late read detected; claiming its messages first"
            );
            metrics::late_read(&self.session.context.group);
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
        self.known_up_to = MessageId::parse(&last.id);
        self.grow_batch(entries.len());
        metrics::read(&context.group, entries.len());
        let is_uncounted = claims::counts_deliveries(self.session);
        let to_delivery =
            |entry: Entry| Delivery { id: entry.id, fields: entry.fields, count: 1, is_uncounted };
        self.session.push(entries.into_iter().map(to_delivery).collect());
        Ok(())
    }

    /// Doubles the read size, up to the configured limit, after a full batch.
    fn grow_batch(&mut self, messages: usize) {
        if messages >= self.batch_size {
            self.batch_size = self.batch_size.saturating_mul(2).min(self.session.context.options.batch);
        }
    }

    /// Awaits a blocking read, interrupting it with `CLIENT UNBLOCK` if the phase changes.
    async fn unblock_on_phase_change<T>(&self, reading: impl Future<Output = T>) -> T {
        tokio::pin!(reading);
        tokio::select! {
            reply = &mut reading => return reply,
            () = self.session.lease.left_phase(Phase::Reading) => {}
        }
        loop {
            // Repeat, because the read may not have reached Redis yet.
            if let Err(failure) = self.session.context.redis.unblock(self.session.key()).await {
                let error = failure.into_error();
                tracing::debug!(stream = self.session.key(), %error, "failed to unblock read");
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
            () = self.session.lease.left_phase(Phase::Reading) => {}
            () = tokio::time::sleep(max) => {}
        }
    }

    /// Backs off after a failure. If the command may have run, schedules a full scan.
    async fn recover(&mut self, failure: CommandError) {
        if matches!(failure, CommandError::Unknown(_)) {
            let now = self.session.context.clock.now();
            self.batch_size = (self.batch_size / 2).max(1);
            self.scan = Some(PendingScan::full());
            self.in_doubt_until = now.saturating_add(IN_DOUBT_PERIOD);
        }
        if self.session.lease.phase() != Phase::Reading {
            return;
        }
        metrics::read_failed(&self.session.context.group);
        let kind = match &failure {
            // When the stream or group is deleted, a blocked read gets `UNBLOCKED` and later reads
            // get `NOGROUP`.
            CommandError::Rejected(server_error) if server_error.code == "UNBLOCKED" => "NOGROUP".to_owned(),
            CommandError::Rejected(server_error) => server_error.code.clone(),
            CommandError::NotSent(_) | CommandError::Unknown(_) => "unavailable".to_owned(),
        };
        let error = claims::describe_failure(self.session, failure);
        let stream = self.session.key();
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
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        tokio::select! {
            () = self.session.lease.left_phase(Phase::Reading) => {}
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
        let context = &self.session.context;
        let until = self.session.draining_since().saturating_add(context.options.drain_timeout);
        let mut is_cancelled = false;
        while self.session.lease.phase() == Phase::Draining {
            if self.session.in_flight() == 0 {
                if !self.session.lease.transition(&[Phase::Draining], Phase::Revoked) {
                    return None;
                }
                return Some(if is_cancelled { Outcome::Abandoned } else { Outcome::Drained });
            }
            let left = until.saturating_sub(context.clock.now());
            if left.is_zero() && !is_cancelled {
                tracing::warn!(stream = self.session.key(), "drain timed out; cancelling handler");
                is_cancelled = true;
                self.session.lease.cancel();
            }
            tokio::select! {
                () = self.session.wake_reader.notified() => {}
                () = self.session.lease.left_phase(Phase::Draining) => {}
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
        let delays: Vec<Duration> = (0..200).map(|_| jitter(MAX_BACKOFF)).collect();
        assert!(
            delays.iter().all(|backoff| (MAX_BACKOFF / 2..MAX_BACKOFF * 3 / 2).contains(backoff)),
            "{delays:?}"
        );
        let within_50ms = |of: &Duration| {
            delays.iter().filter(|backoff| backoff.abs_diff(*of) < Duration::from_millis(50)).count()
        };
        assert!(delays.iter().all(|backoff| within_50ms(backoff) < 60), "{delays:?}");
    }
}
