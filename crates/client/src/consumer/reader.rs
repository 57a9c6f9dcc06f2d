//! The life of one shard at one member: told to the application, taken over, read, drained, given back or lost.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rsc_redis::CommandError;

use super::acks;
use super::callbacks::{self, AssertUnwind, RebalanceEvent};
use super::claims::{self, PendingScan};
use super::entries::{self, Entry, MessageId};
use super::member::Command;
use super::run::{Delivery, Phase, ShardSession};
use super::signals;

/// A read ends on the server so long before the lease does: what is delivered later might be after the next owner has looked
/// for what was left.
const LEASE_MARGIN: Duration = Duration::from_millis(250);
/// How long a read may be on its way, at most; it is not sent when that would make it end too late.
const MAX_SEND_DELAY: Duration = Duration::from_secs(1);
/// Between two tries, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// For so long after an answer was lost a read waits for records no longer than that: what the read that was given up takes, should it
/// be carried out after all, is found when a later one ends.
const IN_DOUBT: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(1));
/// Between the end of one look at what failed before and the next, at least (and no longer than the time such records rest).
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long, once its member has ended, a lost shard's `assigned` may take before `lost` is called all the same.
const CALLBACK_GRACE: Duration = Duration::from_secs(2);
/// How often a blocked read is asked to end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// As [`live`]. Should it ever panic, the member ends as if the process had died: nobody would read the shard any more.
pub(super) async fn live_watched(session: Arc<ShardSession>, previous: Option<Arc<ShardSession>>) {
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

/// Anything from half of a pause to one and a half times: readers who lost Redis together must not come back together.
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
        member.core.redis.end_blocking(&session.key);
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
pub(super) enum Outcome {
    /// Nothing was in flight any more.
    Drained,
    /// It was taken away, or its handler did not end in time.
    Abandoned,
}

struct Reader<'a> {
    session: &'a Arc<ShardSession>,
    /// What is to be claimed.
    scan: Option<PendingScan>,
    backoff: Duration,
    /// Records asked for at once, at most: fewer after an answer did not come in time, because it may have been too long.
    batch_size: usize,
    /// What kind of failure was told last.
    last_error_kind: Option<String>,
    /// When to look for what failed before, by the core's clock.
    redeliver_at: Duration,
    /// Until then a read that was given up may well be carried out.
    in_doubt_until: Duration,
    /// Everything that is pending up to this id is known: it was read here, or seen by a look over everything.
    known_up_to: MessageId,
    /// When to look for unused names.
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

    /// Reads and drains, as the phase says, until the shard is given back or lost.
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

    /// Reads while the phase says so.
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
            signals::redelivered(&self.session.member.core.group, self.session.push(claimed.deliveries));
            if scan.is_full() {
                self.known_up_to = self.known_up_to.max(claimed.seen_up_to);
            }
            self.scan = claimed.next;
            if self.scan.is_none() {
                // The pause is between the end of one look and the beginning of the next, however long it took.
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
                tracing::debug!(stream = self.session.key, %error, "unused consumer names are not removed");
            }
        }
        // What failed before must not keep new records away: half of the room at least is for them.
        self.read_new(self.session.free_capacity(options.batch).min(self.batch_size).max(capacity / 2).max(1))
            .await
    }

    /// `XREADGROUP >`, for as long as it may block, and in the same breath a look whether another read has taken records before these:
    /// a former owner's that was on its way when its lease ended, or one of ours whose answer was lost, may be carried out at any time,
    /// and nothing in Redis can refuse it. Then everything that is pending is taken over in the order of the ids before anything
    /// is handled.
    async fn read_new(&mut self, capacity: usize) -> Result<(), CommandError> {
        let core = &self.session.member.core;
        let now = core.clock.now();
        let until_redelivery = self.redeliver_at.saturating_sub(now);
        // As late as possible: what came before has taken its time.
        let lease_budget = self.session.lease_left().saturating_sub(LEASE_MARGIN);
        if lease_budget.is_zero() {
            return Ok(());
        }
        // 0 would block for ever.
        let block = match &self.scan {
            Some(_) => Duration::ZERO,
            // Some of it is for the way there.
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
            // The shard went to another node while the read waited for records, and the next read goes there.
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
                // What was read is pending, and claimed in its turn.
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
                "a read that came late has taken records: they are taken over before newer ones"
            );
            signals::late_read(&self.session.member.core.group);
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
        signals::read(&core.group, entries.len());
        let is_uncounted = claims::counts_deliveries(self.session);
        let first = |entry: Entry| Delivery { id: entry.id, fields: entry.fields, count: 1, is_uncounted };
        self.session.push(entries.into_iter().map(first).collect());
        Ok(())
    }

    /// So many records came in time.
    fn grow_batch(&mut self, messages: usize) {
        if messages >= self.batch_size {
            self.batch_size = self.batch_size.saturating_mul(2).min(self.session.member.core.options.batch);
        }
    }

    /// A read to its end; it is asked to end soon when the phase changes.
    async fn unblock_on_phase_change<T>(&self, reading: impl Future<Output = T>) -> T {
        tokio::pin!(reading);
        tokio::select! {
            reply = &mut reading => return reply,
            () = self.session.left_phase(Phase::Reading) => {}
        }
        loop {
            // It may not be there yet when it is asked to end.
            if let Err(failure) = self.session.member.core.redis.unblock(&self.session.key).await {
                let error = failure.into_error();
                tracing::debug!(stream = self.session.key, %error, "a read is not ended early");
                return reading.await;
            }
            tokio::select! {
                reply = &mut reading => return reply,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Waits for something to do.
    async fn idle(&self, max: Duration) {
        tokio::select! {
            () = self.session.wake_reader.notified() => {}
            () = self.session.left_phase(Phase::Reading) => {}
            () = tokio::time::sleep(max) => {}
        }
    }

    /// After a failure: not at once again, and what may have been delivered without our hearing of it is looked for.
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
        signals::read_failed(&self.session.member.core.group);
        let kind = match &failure {
            // Whoever waited when the stream or its group went is told in other words than who comes later.
            CommandError::Rejected(server_error) if server_error.code == "UNBLOCKED" => "NOGROUP".to_owned(),
            CommandError::Rejected(server_error) => server_error.code.clone(),
            CommandError::NotSent(_) | CommandError::Unknown(_) => "unavailable".to_owned(),
        };
        let error = claims::describe_failure(self.session, failure);
        let stream = &self.session.key;
        // The same again is no news; something else is.
        if self.last_error_kind.as_ref() == Some(&kind) {
            tracing::debug!(stream, %error, "a shard cannot be read");
        } else if kind == "NOGROUP" {
            tracing::warn!(
                stream,
                %error,
                "the shard's stream or its consumer group is not there: rsc doctor says what to do; waits"
            );
        } else {
            tracing::warn!(stream, %error, "a shard cannot be read; it is tried again");
        }
        self.last_error_kind = Some(kind);
        let backoff = jitter(self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF.1);
        tokio::select! {
            () = self.session.left_phase(Phase::Reading) => {}
            () = tokio::time::sleep(backoff) => {}
        }
    }

    /// Finishes what the handler has, gives the rest back; `None`: the shard came back, or was lost.
    async fn drain(&mut self) -> Option<Outcome> {
        let unhandled = self.session.clear_queue();
        if !unhandled.is_empty() {
            // If the shard comes back, they are claimed again.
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
                tracing::warn!(
                    stream = self.session.key,
                    "a handler has not ended within the drain timeout; it is given up and its record stays pending"
                );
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
    fn readers_who_failed_together_come_back_at_different_times() {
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
