//! Loads parked messages again when their turn comes.
//!
//! The fetcher runs beside the shard's reader, so that a retry does not wait for a new message. It also
//! corrects the delivery counts of messages that were just parked. Doing both in one task keeps a
//! correction from overwriting the count of a later attempt.

use std::time::Duration;

use rsc_protocol::backoff::{Backoff, jitter};
use rsc_redis::CommandError;
use tokio::time::{sleep, timeout};

use super::claims;
use super::session::ShardSession;
use crate::consumer::lease::Phase;
use crate::consumer::schedule::FetchPlan;

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A shard's share of the budget can grow without waking the fetcher.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Fetches messages until the shard is revoked or lost.
pub(super) async fn run(session: &ShardSession) {
    let context = &session.context;
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut max_messages = context.options.read_ahead;
    while session.lease.phase() == Phase::Reading {
        session.messages.advance();
        let plan = session.messages.update_quietly(|shard| shard.plan_fetch(max_messages));
        let result = match correct_counts(session).await {
            Ok(()) if plan.messages.is_empty() => {
                wait_for_work(session).await;
                continue;
            }
            Ok(()) => fetch(session, &plan).await,
            Err(failure) => Err(failure),
        };
        let Err(failure) = result else {
            backoff.reset();
            max_messages = (max_messages * 2).min(context.options.read_ahead);
            continue;
        };
        // The reply may have been too large to arrive within the timeout.
        if matches!(failure, CommandError::Unknown(_)) && !plan.messages.is_empty() {
            max_messages = plan.messages.len().div_ceil(2);
        }
        context.metrics.read_failed();
        if !claims::is_shard_missing(&failure) {
            context.redis_activity.record_failure();
        }
        if backoff.retries() == 0 && session.lease.is_valid() {
            let error = claims::describe_failure(session, failure);
            log!(
                warn,
                session.context.group,
                shard = session.key(),
                error,
                "failed to fetch parked messages; retrying"
            );
        }
        session.lease.while_reading(sleep(jitter(backoff.next_delay(), rand::random()))).await;
    }
}

/// Stores the true delivery counts of newly parked messages, or keeps them for the next attempt.
async fn correct_counts(session: &ShardSession) -> Result<(), CommandError> {
    let miscounted = session.messages.update_quietly(|shard| shard.buffer.take_miscounted());
    let result = claims::try_record_waiting(session, &miscounted).await;
    if result.is_err() {
        session.messages.update_quietly(|shard| shard.buffer.restore_miscounted(miscounted));
    }
    result
}

async fn fetch(session: &ShardSession, plan: &FetchPlan) -> Result<(), CommandError> {
    let dispatcher = &session.messages.dispatcher;
    let reserving = dispatcher.budget.reserve(plan.bytes, || dispatcher.has_idle_receivers());
    let Some(_reservation) = session.lease.while_reading(reserving).await else { return Ok(()) };
    let fetched = claims::fetch(session, &plan.messages).await?;
    session.context.redis_activity.record_success();
    session.messages.update(|shard| shard.finish_fetch(plan, fetched));
    Ok(())
}

async fn wait_for_work(session: &ShardSession) {
    let now = session.context.clock.now();
    let next_retry = session.messages.inspect(|shard| shard.buffer.next_retry());
    let until_retry = next_retry.map_or(Duration::MAX, |due| due.saturating_sub(now));
    let woken = timeout(until_retry.min(RECHECK_INTERVAL), session.messages.signals.fetcher.notified());
    session.lease.while_reading(woken).await;
}
