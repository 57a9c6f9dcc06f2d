//! Logs and counts the core's notices.

use rsc_consumer_core::{
    Consequence, FailedAttempt, FailedRequest, Notice, RequestError, RequestErrorKind, Work,
};
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_redis::{KeyHint, RedisClientError, WrongTypeError};

use crate::consumer::context::Context;
use crate::consumer::failure_log::{self, Event, Line, key_text, printable_key};
use crate::consumer::shard_log::{Retried, ShardEvent};

pub(super) fn report(context: &Context, shard: u32, notice: Notice) {
    let metrics = &context.metrics;
    match notice {
        Notice::AttemptEnded(outcome, elapsed) => metrics.handled(outcome, elapsed),
        Notice::MessagesRead(messages) => metrics.read(messages),
        Notice::MessagesClaimed { foreign, own } => metrics.claimed(foreign, own),
        notice => log_notice(context, shard, notice),
    }
}

/// Reports a notice that is rare enough to have a line in the log.
fn log_notice(context: &Context, index: u32, notice: Notice) {
    let Context { group, metrics, shard_events, .. } = context;
    let shard = &*shard_key(group.stream_prefix(), index);
    if matches!(notice, Notice::ShardDrained | Notice::ShardLost) {
        context.failing_shards.forget(index);
    }
    let consumer = &context.lease.member_id;
    match notice {
        Notice::AttemptEnded(..) | Notice::MessagesRead(_) | Notice::MessagesClaimed { .. } => {}
        Notice::ShardAssigned => log!(debug, group, consumer, shard, "shard assigned"),
        Notice::ShardDrained => log!(debug, group, consumer, shard, "shard drained"),
        // The line about the wrong Redis stands for all shards.
        Notice::ShardLost if context.deployment.failure().is_some() => {}
        Notice::ShardLost => shard_events.add(ShardEvent::Lost, index),
        Notice::DrainTimedOut => shard_events.add(ShardEvent::DrainTimedOut, index),
        Notice::MessagesDeleted { first_id, messages, is_first } => {
            metrics.deleted(messages);
            if is_first {
                log!(warn, group, shard, %first_id, "unhandled messages no longer exist: lost in a Redis failover, trimmed or deleted");
            }
        }
        Notice::LateRead => {
            metrics.late_read();
            log!(debug, group, shard, "late read detected; claiming its messages first");
        }
        Notice::LostWrites => shard_events.add(ShardEvent::LostWrites, index),
        Notice::KeylessMessage => {
            log!(info, group, shard, "messages without a key run one at a time per shard")
        }
        Notice::ParkedLimit(messages) => {
            log!(warn, group, shard, messages, "too many messages behind blocked keys; the shard waits");
        }
        Notice::Skipped(id) => log!(warn, group, shard, %id, "message skipped by an operator"),
        Notice::SkippingBacklog(entry) => {
            let key = printable_key(&entry);
            log!(warn, group, shard, key, first_id = %entry.id(), "skipping a key's backlog on request");
        }
        Notice::SkippedBacklog { key, dead_lettered, discarded, is_routine } => {
            let key = key_text(&key);
            if is_routine {
                log!(info, group, shard, key, dead_lettered, discarded, "skipped a key's backlog on request");
            } else {
                log!(warn, group, shard, key, dead_lettered, discarded, "skipped a key's backlog on request");
            }
        }
        Notice::CallCancelled(entry) => {
            let key = printable_key(&entry);
            log!(info, group, shard, key, id = %entry.id(), "cancelling a handler on request");
        }
        Notice::Unacknowledged { messages, reason } => {
            metrics.unacknowledged(messages);
            log!(
                warn,
                group,
                shard,
                messages,
                reason,
                "handled messages not acknowledged; they may be redelivered"
            );
        }
        Notice::RequestFailed(request) => log_failed_request(context, index, shard, *request),
        Notice::PutBack { entry, reason } => {
            let reason = (context.options.logged_error)(&reason);
            log!(debug, group, shard, id = entry.id(), %reason, "message not handled; it stays pending");
        }
        Notice::KeepsDeclining(entry) => {
            failure_log::log(context, Event::LastingDecline, &Line::new(shard, &entry, ""));
        }
        Notice::Failed(attempt) => log_failed_attempt(context, shard, &attempt),
        Notice::DeadLettered(entry) => {
            metrics.dead_letter();
            log!(debug, group, shard, key = printable_key(&entry), id = entry.id(), "message dead-lettered");
        }
        Notice::SlowCall { entry, are_all_handlers_taken } => {
            let key = printable_key(&entry);
            let threshold_ms = context.options.core.stalled_after.as_millis();
            let harm = if are_all_handlers_taken { "other keys wait too" } else { "its key is blocked" };
            log!(warn, group, shard, key, id = %entry.id(), threshold_ms, "handler is still running; {harm}");
        }
        Notice::HandlersTaken(0) => {
            log!(warn, group, consumer, "no handler asks for messages; all keys wait")
        }
        Notice::HandlersTaken(1) => log!(warn, group, consumer, "the only handler is taken; other keys wait"),
        Notice::HandlersTaken(2) => log!(warn, group, consumer, "both handlers are taken; other keys wait"),
        Notice::HandlersTaken(handlers) => {
            log!(warn, group, consumer, "all {handlers} handlers are taken; other keys wait");
        }
        Notice::OverdueCall(entry) => {
            let key = printable_key(&entry);
            log!(warn, group, shard, key, id = %entry.id(), "handler is overdue; its key is blocked until it returns");
        }
        Notice::KeysRetained(keys) => log!(info, group, shard, keys, "running handlers keep their keys"),
        Notice::RetainedKeyLost { id, reason, succeeded } => {
            metrics.unacknowledged(succeeded);
            log!(warn, group, shard, %id, reason, "running handler lost its key; its messages may be redelivered");
        }
        Notice::RecordsExpired(handoffs) => {
            log!(warn, group, shard, handoffs, "previous consumer timed out; taking over its running keys")
        }
    }
}

fn log_failed_attempt(context: &Context, shard: &str, attempt: &FailedAttempt) {
    let logged_error = context.options.logged_error;
    let mut line = Line::new(shard, &attempt.entry, logged_error(&attempt.error));
    let event = match &attempt.consequence {
        Consequence::Retry { deliveries, delay, earlier_error } => {
            line.deliveries = Some(*deliveries);
            line.retry_in = Some(*delay);
            let is_new = earlier_error
                .as_ref()
                .is_none_or(|earlier| failure_log::errors_differ(logged_error(earlier), line.error));
            if is_new { Event::FirstFailure } else { Event::RepeatedFailure }
        }
        Consequence::DeadLetter { deliveries } => {
            line.deliveries = Some(*deliveries);
            Event::DeadLetter
        }
        Consequence::SplitBatch(messages) => {
            line.batch_size = Some(*messages);
            Event::FailedBatch
        }
    };
    failure_log::log(context, event, &line);
}

fn log_failed_request(context: &Context, index: u32, shard: &str, request: FailedRequest) {
    let FailedRequest { work, error: failure, is_repeat, has_lease_expired } = request;
    let group = &context.group;
    if matches!(work, Work::Read | Work::Fetch) {
        context.metrics.read_failed();
    }
    let is_missing = failure.is_shard_missing();
    let lacks_group = failure.code() == Some("NOGROUP");
    let error = match (&work, &failure.kind) {
        (Work::DeadLetter(_), _) => describe_dead_letter_failure(context, &failure),
        (Work::UpdateRecords, _) => failure.to_string(),
        // Redis is not to blame for a command that an expired lease has blocked.
        (_, RequestErrorKind::NotSent) if has_lease_expired => "the consumer timed out".to_owned(),
        _ => failure.to_string(),
    };
    let is_news = |kind| context.failing_shards.add_failure(kind, index, failure.code());
    match work {
        Work::DeadLetter(entry) => {
            failure_log::log(context, Event::UnstoredDeadLetter, &Line::new(shard, &entry, &error))
        }
        Work::Read if is_repeat => log!(debug, group, shard, %error, "shard read failed again"),
        _ if is_repeat => {}
        Work::Read if !is_news(Retried::Read) => log!(debug, group, shard, %error, "shard read failed too"),
        Work::Read if lacks_group => {
            log!(warn, group, shard, %error, "shard stream or consumer group is missing; run `rsc doctor`");
        }
        Work::Read => log!(warn, group, shard, %error, "shard read failed; retrying"),
        Work::Acknowledge if is_missing => log!(error, group, shard, %error, "acknowledgement rejected"),
        // The loss of the shard has a line of its own.
        Work::Acknowledge | Work::Fetch if has_lease_expired => {}
        Work::Acknowledge if !is_news(Retried::Acknowledgement) => {
            log!(debug, group, shard, %error, "acknowledgement failed too");
        }
        Work::Fetch if !is_news(Retried::Read) => log!(debug, group, shard, %error, "shard read failed too"),
        Work::Acknowledge => log!(warn, group, shard, %error, "acknowledgement failed; retrying"),
        Work::Fetch => log!(warn, group, shard, error, "failed to fetch waiting messages; retrying"),
        Work::StoreAttempts => log!(debug, group, shard, %error, "failed to store attempts"),
        Work::Report => log!(debug, group, shard, %error, "failed to report blocked keys"),
        Work::StoreRecords => log!(warn, group, shard, error, "failed to reserve running keys; retrying"),
        Work::UpdateRecords => log!(warn, group, shard, %error, "failed to update running keys; retrying"),
    }
}

/// Adds the key of the dead letters to the error, because Redis does not name it.
fn describe_dead_letter_failure(context: &Context, failure: &RequestError) -> String {
    if failure.is_shard_full() {
        return "the shard is full, and another group still needs the message".to_owned();
    }
    let key = dead_letter_key(&context.group);
    match failure.cause.downcast_ref().and_then(RedisClientError::server_error) {
        Some(error) if error.code == "WRONGTYPE" => {
            WrongTypeError { key, found: None, expected: "a stream for dead letters", hint: KeyHint::Rename }
                .to_string()
        }
        Some(error) => error.clone().with_key(&key).into_error().to_string(),
        None => failure.to_string(),
    }
}
