//! Updates the gauges, and takes the member out of its group while it cannot use Redis.
//!
//! Heartbeats do not depend on Redis, so without this a consumer that has lost its password, a
//! permission or its route to Redis, or that uses the wrong database, would keep shards that it cannot
//! work on.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, select_ok};
use rsc_consumer_core::{ConsumerCore, StoredAttempts};
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail, RedisClientError, ServerError};
use tokio::time::{sleep, timeout};

use super::member::{Command, Member};
use super::startup;
use crate::consumer::context::Context;
use crate::consumer::io::is_shard_missing;
use crate::consumer::permissions;
use crate::error::OtherDeployment;
use crate::transport::coordinator::RoutingResponse;
use crate::transport::permissions::{CHECK_INTERVALS, RECHECK_INTERVAL};

/// Redis is probed after a failed command, or when none has succeeded for this share of the lease.
/// The wait for the messages of idle shards ends every half lease, and counts as a command.
const SILENCE: f64 = 0.6;
/// The member leaves when probes have failed for this share of the lease.
const OUTAGE: f64 = 0.75;
/// The timeout of a probe and the interval between checks, as shares of the lease.
const PROBE_TIMEOUT: f64 = 0.25;
const INTERVAL: f64 = 0.1;
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two updates of the gauges.
const GAUGE_INTERVAL: Duration = Duration::from_millis(250);
/// After this many leases, missing shards may have been removed by a resize and never come back.
const MISSING_FOR_LEASES: u32 = 10;
/// The maximum number of shards probed.
const MAX_PROBES: usize = 16;
/// An ID beyond all messages. Reading the consumer's history after it returns nothing.
const END_OF_HISTORY: &str = "9000000000000000000-0";

/// The reason for leaving if Redis works but lacks the shards.
#[derive(Debug, thiserror::Error)]
#[error(
    "none of the assigned shards exists with its consumer group ({0}); check that the Redis server \
     and database are those of the stream, then run `rsc doctor`"
)]
struct ShardsMissing(ServerError);

/// Runs all checks until the member terminates.
pub(crate) async fn run(member: Arc<Member>) {
    let watch_access = async {
        startup::wait_until_usable(&member).await;
        join(watch_permissions(&member), watch_redis(&member)).await
    };
    let context = &member.context;
    let watch_until_fatal = async {
        tokio::select! {
            _ = watch_access => {}
            other = context.deployment.run(&context.redis) => stop_for_other_deployment(&member, other),
        }
    };
    tokio::select! {
        _ = member.terminated() => {}
        _ = join(update_gauges(&member), watch_until_fatal) => {}
    }
}

/// Leaves the group for good, so that the shards return to the members with the right Redis at once.
fn stop_for_other_deployment(member: &Member, other: OtherDeployment) {
    let context = &member.context;
    log!(error, context.group, consumer = member.id(), error = %other, "wrong Redis or coordinator; stopping the consumer");
    context.redis_activity.set_outage(Some(other.to_redis_error()));
    member.status.lock().fatal_error = Some(other.into());
    member.begin_stop();
}

async fn update_gauges(member: &Member) {
    let context = &member.context;
    loop {
        sleep(GAUGE_INTERVAL).await;
        let now = context.clock.now();
        context.failure_log.summarize_if_due(&context.group, now);
        context.shard_events.flush(&context.group, member.id());
        let mut failing_for = Duration::ZERO;
        let mut parked = 0;
        for session in member.sessions() {
            parked += session.parked;
            if let Some(failed) = member.driver.inspect(|core| core.oldest_failure(session.id)) {
                failing_for = failing_for.max(failed.failing_for(now));
            }
        }
        context.metrics.buffer(member.driver.inspect(ConsumerCore::buffered_bytes), parked, failing_for);
    }
}

/// Keeps the member out of its group while it lacks a command.
async fn watch_permissions(member: &Member) {
    let context = &member.context;
    let activity = &context.redis_activity;
    let mut intervals = CHECK_INTERVALS;
    loop {
        while let Some(denial) = activity.denial() {
            intervals.reset();
            sleep(RECHECK_INTERVAL).await;
            refresh_wait_replicas(member).await;
            if let Ok(denial) = permissions::check(context, denial.shard).await {
                activity.set_denial(&context.group, denial);
            }
            if activity.denial().is_none() {
                member.send(Command::Rejoin);
            }
        }
        let was_denied = timeout(intervals.next_delay(), activity.command_denied.notified()).await.is_ok();
        let mut shards: Vec<u32> = member.sessions().iter().map(|session| session.shard).collect();
        if !was_denied {
            // Shards rarely differ, so one stands for all. A member without any checks the first.
            shards = vec![shards.first().copied().unwrap_or(0)];
        }
        for shard in shards {
            if let Ok(Some(denial)) = permissions::check(context, shard).await {
                activity.set_denial(&context.group, Some(denial));
                member.send(Command::Leave);
                break;
            }
        }
    }
}

/// Finds out whether `WAIT` is still needed. A member that stays out of its group sends no heartbeats.
pub(super) async fn refresh_wait_replicas(member: &Member) {
    let context = &member.context;
    if context.replicas.minimum() > 0
        && let Ok(RoutingResponse::Fresh { routing, .. }) =
            member.coordinator.routing(None, RECHECK_INTERVAL).await
    {
        context.replicas.update(routing.wait_replicas, &routing.replicated_masters, RECHECK_INTERVAL);
    }
}

async fn watch_redis(member: &Member) {
    let context = &member.context;
    let mut last_success = context.clock.now();
    let mut failing_since = None;
    // The shards to probe. They are kept after leaving, to detect the recovery.
    let mut shards: Vec<u32> = Vec::new();
    loop {
        let lease = context.lease.duration();
        sleep(lease.mul_f64(INTERVAL).min(MAX_INTERVAL)).await;
        if context.redis_activity.denial().is_some() {
            failing_since = None;
            continue;
        }
        let now = context.clock.now();
        let (has_succeeded, has_failed) = context.redis_activity.take();
        if context.redis_activity.error().is_none() {
            shards = member.sessions().iter().take(MAX_PROBES).map(|session| session.shard).collect();
        }
        if has_succeeded || shards.is_empty() {
            last_success = now;
        }
        if shards.is_empty() {
            failing_since = None;
        }
        let is_suspect = has_failed || failing_since.is_some() || now - last_success > lease.mul_f64(SILENCE);
        if shards.is_empty() || !is_suspect {
            continue;
        }
        // If any shard works, the fault is more likely in Redis, and leaving would not help.
        let timeout = lease.mul_f64(PROBE_TIMEOUT);
        let probes = select_ok(shards.iter().map(|shard| probe(context, *shard, timeout).boxed()));
        let failure = match probes.await.map(drop) {
            Ok(()) => {
                last_success = context.clock.now();
                failing_since = None;
                if context.redis_activity.set_outage(None) {
                    log!(
                        info,
                        context.group,
                        consumer = member.id(),
                        "Redis is usable again; rejoining the group"
                    );
                    member.send(Command::Rejoin);
                }
                continue;
            }
            Err(failure) => failure,
        };
        // Compare the start times of two probes, so that one failure after a pause is not enough.
        let failing_for = now - *failing_since.get_or_insert(now);
        if is_shard_missing(&failure) && failing_for >= lease * MISSING_FOR_LEASES {
            // Every resize keeps the first shard, so finding it shows that the database is right.
            if !shards.contains(&0) {
                shards.push(0);
            }
        }
        let error = explain(failure);
        if failing_for >= lease.mul_f64(OUTAGE) && !context.redis_activity.set_outage(Some(error.clone())) {
            log!(error, context.group, consumer = member.id(), %error, "cannot use Redis; releasing all shards");
            member.send(Command::Leave);
        }
    }
}

fn explain(failure: CommandError) -> RedisClientError {
    let is_missing = is_shard_missing(&failure);
    match failure {
        CommandError::Rejected(reply) if is_missing => {
            ErrorDetail::other(ShardsMissing(reply)).misconfigured()
        }
        failure => failure.into_error(),
    }
}

/// Sends each essential command, on its usual connection, in a form that affects no message.
async fn probe(context: &Context, shard: u32, timeout: Duration) -> Result<(), CommandError> {
    let no_message = EntryId::MIN;
    let commands = context.commands(shard);
    let key = &commands.shard;
    let mut pending = commands.on_group("XPENDING");
    pending.arg("-").arg("+").arg(1);
    let reads = [commands.read(1, END_OF_HISTORY), pending];
    let mut writes = commands.claim(&[(no_message, StoredAttempts::READ)]);
    writes.push(commands.acknowledge(&[no_message]));
    let (reads, writes) = join(
        context.redis.send_with_timeout(ConnectionRole::Bulk, key, &reads, timeout),
        context.redis.send_with_timeout(ConnectionRole::Default, key, &writes, timeout),
    )
    .await;
    reads.into_iter().chain(writes).try_for_each(|reply| reply.map(drop))
}
