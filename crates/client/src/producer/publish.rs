//! The publish path: routes messages, sends one pipeline per shard, and retries when it is safe.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ::redis::{Cmd, Value};
use futures_util::future::join_all;
use rand::RngExt;
use rsc_redis::{CommandError, RedisClientError};
use tokio::time::{Instant, sleep};

use super::command::{XaddReply, rejected};
use super::error::PublishError;
use super::message::{Message, Published};
use super::shared::{InFlightGuard, Route, Shared};
use crate::transport::redis::{Redis, is_transient_code};

const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

type Outcome = Result<Published, PublishError>;

/// A message being published, with its index in the caller's batch.
struct Job<'r> {
    index: usize,
    message: &'r Message,
    guard: InFlightGuard,
    last_stream_key: Option<String>,
}

/// The messages routed to one shard, in order.
struct ShardBatch<'r> {
    shard: u32,
    stream_key: String,
    valid_until: Duration,
    jobs: Vec<Job<'r>>,
}

/// The result of one attempt to send a message.
enum Attempt {
    Final(Outcome),
    /// The message was not written, and a retry may succeed.
    Transient(PublishError),
    NoStream,
    RouteExpired,
}

/// Publishes messages and returns their outcomes in the same order.
pub(super) async fn publish(shared: &Arc<Shared>, messages: &[Message]) -> Vec<Outcome> {
    let started = Instant::now();
    let outcomes = deliver(shared, messages, started + shared.publish_timeout).await;
    let seconds = started.elapsed().as_secs_f64();
    for outcome in &outcomes {
        match outcome {
            Ok(_) => {
                shared.metrics.published.increment(1);
                shared.metrics.seconds.record(seconds);
            }
            Err(error) => shared.metrics.failed(error),
        }
    }
    outcomes
}

async fn deliver(shared: &Arc<Shared>, messages: &[Message], deadline: Instant) -> Vec<Outcome> {
    let checks: Vec<Result<(), PublishError>> =
        messages.iter().map(|message| shared.xadd.check(message)).collect();
    let valid = || messages.iter().enumerate().filter(|(index, _)| checks[*index].is_ok());
    // A message keeps the `Closed` outcome only if the producer closes before it is sent.
    let mut outcomes: Vec<Outcome> =
        checks.iter().map(|check| Err(check.clone().err().unwrap_or(PublishError::Closed))).collect();
    let Ok((redis, admitted)) = shared.admit(valid().map(|(_, message)| message.key.as_slice())) else {
        return outcomes;
    };
    let mut pending: Vec<_> = valid()
        .zip(admitted)
        .map(|((index, message), (guard, route))| {
            (Job { index, message, guard, last_stream_key: None }, route)
        })
        .collect();
    // Runs at most twice, because a message is rerouted only once.
    while !pending.is_empty() {
        let mut batches: Vec<ShardBatch<'_>> = Vec::new();
        let mut by_key: HashMap<String, usize> = HashMap::new();
        for (job, route) in pending {
            match route.resolve(deadline).await {
                Some(Route::Shard { shard, stream_key, valid_until }) => {
                    let index = *by_key.entry(stream_key).or_insert_with_key(|stream_key| {
                        let stream_key = stream_key.clone();
                        batches.push(ShardBatch { shard, stream_key, valid_until, jobs: Vec::new() });
                        batches.len() - 1
                    });
                    batches[index].valid_until = batches[index].valid_until.min(valid_until);
                    batches[index].jobs.push(job);
                }
                Some(Route::Failed(reason)) => {
                    outcomes[job.index] = Err(shared.routing_error(Some(reason), job.last_stream_key))
                }
                None if shared.is_closed() => {}
                None => outcomes[job.index] = Err(shared.routing_error(None, job.last_stream_key)),
            }
        }
        pending = Vec::new();
        let sent = batches.into_iter().map(|batch| send(shared, &redis, batch, deadline));
        for (mut job, stream_key, attempt) in join_all(sent).await.into_iter().flatten() {
            let route_expired = match attempt {
                Attempt::Final(outcome) => {
                    outcomes[job.index] = outcome;
                    continue;
                }
                Attempt::Transient(error) => {
                    outcomes[job.index] = Err(error);
                    continue;
                }
                Attempt::NoStream => false,
                Attempt::RouteExpired => true,
            };
            job.last_stream_key = Some(stream_key);
            let route = job.guard.reroute(route_expired);
            pending.push((job, route));
        }
    }
    outcomes
}

/// Sends a batch, retrying transient failures until the deadline or until the route expires.
///
/// Only failures at the end of the batch are retried, which preserves order.
async fn send<'r>(
    shared: &Shared,
    redis: &Redis,
    batch: ShardBatch<'r>,
    deadline: Instant,
) -> Vec<(Job<'r>, String, Attempt)> {
    let ShardBatch { shard, stream_key, valid_until, jobs } = batch;
    let commands: Vec<Cmd> = jobs.iter().map(|job| shared.xadd.command(&stream_key, job.message)).collect();
    let route_left = || valid_until.saturating_sub(shared.clock.now());
    let left = || route_left().min(deadline.saturating_duration_since(Instant::now()));
    let mut attempts: Vec<Attempt> = Vec::with_capacity(commands.len());
    let mut backoff = INITIAL_BACKOFF;
    let mut previous: Vec<Attempt> = Vec::new();
    loop {
        let replies = redis.send_independent(&stream_key, &commands[attempts.len()..], &left).await;
        let timed_out = left().is_zero();
        let mut previous_attempts = std::mem::take(&mut previous).into_iter();
        attempts.extend(replies.into_iter().map(|reply| {
            let latest = classify(shared, shard, &stream_key, reply);
            most_informative(previous_attempts.next().filter(|_| timed_out), latest)
        }));
        let settled = attempts.iter().rposition(|attempt| !matches!(attempt, Attempt::Transient(_)));
        let settled = settled.map_or(0, |last| last + 1);
        if settled == commands.len() {
            break;
        }
        let wait = backoff.mul_f64(rand::rng().random_range(0.5..1.5));
        if route_left() <= wait {
            // The route expires before the next attempt.
            sleep(route_left()).await;
            attempts[settled..].iter_mut().for_each(|attempt| *attempt = Attempt::RouteExpired);
            break;
        }
        if Instant::now() + wait >= deadline || shared.is_closed() {
            break;
        }
        sleep(wait).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
        previous = attempts.split_off(settled);
    }
    keep_order(&stream_key, &mut attempts);
    jobs.into_iter().zip(attempts).map(|(job, attempt)| (job, stream_key.clone(), attempt)).collect()
}

/// Prefers an earlier error reply from Redis over a last attempt that ran out of time.
fn most_informative(previous: Option<Attempt>, latest: Attempt) -> Attempt {
    match (previous, latest) {
        (
            Some(rejection @ Attempt::Transient(PublishError::Rejected { .. })),
            Attempt::Transient(PublishError::Unavailable { .. }),
        ) => rejection,
        (_, latest) => latest,
    }
}

/// Prevents rerouting a message if a later one was written, because that would reorder them.
fn keep_order(stream_key: &str, attempts: &mut [Attempt]) {
    let added = attempts.iter().rposition(|attempt| matches!(attempt, Attempt::Final(Ok(_)))).unwrap_or(0);
    for attempt in &mut attempts[..added] {
        if matches!(attempt, Attempt::NoStream | Attempt::RouteExpired) {
            let stream_key = stream_key.to_owned();
            *attempt = Attempt::Final(Err(PublishError::StaleRoute { stream_key, cause: None }));
        }
    }
}

fn classify(shared: &Shared, shard: u32, stream_key: &str, reply: Result<Value, CommandError>) -> Attempt {
    let stream_key = stream_key.to_owned();
    match reply {
        Ok(value) => match shared.xadd.parse_reply(&stream_key, value) {
            XaddReply::Added(id) => Attempt::Final(Ok(Published { shard, stream_key, id })),
            XaddReply::NoStream => Attempt::NoStream,
            XaddReply::Failed(error) => Attempt::Final(Err(error)),
        },
        Err(CommandError::Rejected(server_error)) => {
            let transient = is_transient_code(&server_error.code);
            let error = rejected(&stream_key, server_error);
            if transient { Attempt::Transient(error) } else { Attempt::Final(Err(error)) }
        }
        Err(CommandError::NotSent(error @ RedisClientError::Misconfigured(_))) => {
            Attempt::Final(Err(PublishError::Misconfigured { stream_key, cause: error.into() }))
        }
        Err(CommandError::NotSent(error)) => {
            Attempt::Transient(PublishError::Unavailable { stream_key, cause: error.into() })
        }
        Err(CommandError::Unknown(error)) => {
            Attempt::Final(Err(PublishError::Indeterminate { stream_key, cause: error.into() }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added() -> Attempt {
        Attempt::Final(Ok(Published { shard: 0, stream_key: "s:0".to_owned(), id: "1-0".to_owned() }))
    }

    #[test]
    fn prefers_server_error_over_final_timeout() {
        let transient = |error: fn(String) -> PublishError| Attempt::Transient(error("s:0".to_owned()));
        let rejected = |stream_key| {
            let cause = rsc_redis::ServerError::parse("READONLY x".to_owned(), Default::default());
            PublishError::Rejected { stream_key, cause: cause.into() }
        };
        let unavailable = |stream_key| PublishError::Unavailable {
            stream_key,
            cause: RedisClientError::Unexpected(String::new()).into(),
        };
        let is_rejected = |attempt| matches!(attempt, Attempt::Transient(PublishError::Rejected { .. }));
        assert!(is_rejected(most_informative(Some(transient(rejected)), transient(unavailable))));
        assert!(!is_rejected(most_informative(None, transient(unavailable))));
        assert!(is_rejected(most_informative(Some(transient(unavailable)), transient(rejected))));
        assert!(matches!(most_informative(Some(transient(rejected)), added()), Attempt::Final(Ok(_))));
    }

    #[test]
    fn does_not_reroute_message_after_later_one_was_written() {
        let mut attempt = [Attempt::NoStream, added(), Attempt::NoStream, Attempt::RouteExpired];
        keep_order("s:0", &mut attempt);
        assert!(matches!(
            attempt,
            [
                Attempt::Final(Err(PublishError::StaleRoute { .. })),
                Attempt::Final(Ok(_)),
                Attempt::NoStream,
                Attempt::RouteExpired
            ]
        ));
        let mut none_added = [Attempt::NoStream, Attempt::NoStream];
        keep_order("s:0", &mut none_added);
        assert!(none_added.iter().all(|attempt| matches!(attempt, Attempt::NoStream)));
    }
}
