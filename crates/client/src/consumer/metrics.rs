//! Consumer metrics, documented in `docs/reference/metrics.md`.

use std::time::Duration;

use metrics::{counter, gauge, histogram};
use rsc_protocol::GroupKey;

#[derive(Clone, Copy, Debug)]
pub(crate) enum HandlerOutcome {
    Done,
    Failed,
    Panicked,
    Undecodable,
    Cancelled,
}

/// Every series has these labels, because one process may consume from several groups.
fn group_labels(group: &GroupKey) -> [(&'static str, String); 2] {
    [("stream", group.stream_prefix().to_owned()), ("group", group.consumer_group().to_owned())]
}

fn labels_with(group: &GroupKey, name: &'static str, value: &str) -> [(&'static str, String); 3] {
    let [stream, group] = group_labels(group);
    [stream, group, (name, value.to_owned())]
}

pub(crate) fn lease(group: &GroupKey, member: &str, remaining: Duration, heartbeat_age: Option<Duration>) {
    let labels = labels_with(group, "member", member);
    gauge!("rsc_client_lease_remaining_seconds", &labels).set(remaining);
    if let Some(age) = heartbeat_age {
        gauge!("rsc_client_heartbeat_age_seconds", &labels).set(age);
    }
}

pub(crate) fn shards(group: &GroupKey, member: &str, state: &str, count: usize) {
    let [stream, group, member] = labels_with(group, "member", member);
    let labels = [stream, group, member, ("state", state.to_owned())];
    gauge!("rsc_client_shards", &labels).set(u32::try_from(count).unwrap_or(u32::MAX));
}

pub(crate) fn heartbeat_failed(group: &GroupKey, member: &str) {
    counter!("rsc_client_heartbeat_failures_total", &labels_with(group, "member", member)).increment(1);
}

pub(crate) fn read(group: &GroupKey, messages: usize) {
    counter!("rsc_client_messages_read_total", &group_labels(group)).increment(count(messages));
}

pub(crate) fn read_failed(group: &GroupKey) {
    counter!("rsc_client_read_failures_total", &group_labels(group)).increment(1);
}

pub(crate) fn late_read(group: &GroupKey) {
    counter!("rsc_client_late_reads_total", &group_labels(group)).increment(1);
}

pub(crate) fn claimed(group: &GroupKey, foreign: usize, all: usize) {
    let from = |from| counter!("rsc_client_messages_claimed_total", &labels_with(group, "from", from));
    from("others").increment(count(foreign.min(all)));
    from("self").increment(count(all.saturating_sub(foreign)));
}

pub(crate) fn redelivered(group: &GroupKey, messages: usize) {
    counter!("rsc_client_redeliveries_total", &group_labels(group)).increment(count(messages));
}

pub(crate) fn deleted(group: &GroupKey) {
    counter!("rsc_client_messages_deleted_total", &group_labels(group)).increment(1);
}

pub(crate) fn unacknowledged(group: &GroupKey, messages: usize) {
    counter!("rsc_client_acks_expired_total", &group_labels(group)).increment(count(messages));
}

pub(crate) fn dead_letter(group: &GroupKey) {
    counter!("rsc_client_dead_letters_total", &group_labels(group)).increment(1);
}

pub(crate) fn handled(group: &GroupKey, result: HandlerOutcome, elapsed: Duration) {
    let outcome = match result {
        HandlerOutcome::Done => "done",
        HandlerOutcome::Failed => "failed",
        HandlerOutcome::Panicked => "panicked",
        HandlerOutcome::Undecodable => "undecodable",
        HandlerOutcome::Cancelled => "cancelled",
    };
    counter!("rsc_client_messages_handled_total", &labels_with(group, "outcome", outcome)).increment(1);
    histogram!("rsc_client_handler_seconds", &group_labels(group)).record(elapsed.as_secs_f64());
}

fn count(messages: usize) -> u64 {
    u64::try_from(messages).unwrap_or(u64::MAX)
}
