//! Consumer metrics, documented in `docs/reference/metrics.md`.

use std::time::Duration;

use metrics::{Counter, Histogram, Label, counter, gauge, histogram};
use rsc_protocol::GroupKey;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandlerOutcome {
    Done,
    Failed,
    Panicked,
    Undecodable,
    TimedOut,
    Cancelled,
}

/// The metrics of one consumer. Series that are updated for every message are looked up once.
pub(crate) struct Metrics {
    /// Every series has these labels, because one process may consume from several groups.
    group: Vec<Label>,
    member: Vec<Label>,
    done: Counter,
    handler_seconds: Histogram,
    read: Counter,
}

impl Metrics {
    pub(crate) fn new(group: &GroupKey, member_id: &str) -> Self {
        let group = vec![
            Label::new("stream", group.stream_prefix().to_owned()),
            Label::new("group", group.consumer_group().to_owned()),
        ];
        Metrics {
            member: with(&group, "member", member_id),
            done: counter!("rsc_client_messages_handled_total", with(&group, "outcome", "done")),
            handler_seconds: histogram!("rsc_client_handler_seconds", group.iter()),
            read: counter!("rsc_client_messages_read_total", group.iter()),
            group,
        }
    }

    pub(crate) fn lease(&self, remaining: Duration, heartbeat_age: Option<Duration>) {
        gauge!("rsc_client_lease_remaining_seconds", self.member.iter()).set(remaining);
        if let Some(age) = heartbeat_age {
            gauge!("rsc_client_heartbeat_age_seconds", self.member.iter()).set(age);
        }
    }

    pub(crate) fn shards(&self, state: &str, count: usize) {
        gauge!("rsc_client_shards", with(&self.member, "state", state)).set(count as f64);
    }

    pub(crate) fn buffer(&self, bytes: usize, parked: u64, failing_for: Duration) {
        gauge!("rsc_client_buffered_bytes", self.member.iter()).set(bytes as f64);
        gauge!("rsc_client_parked_messages", self.member.iter()).set(parked as f64);
        gauge!("rsc_client_retrying_seconds", self.member.iter()).set(failing_for);
    }

    pub(crate) fn heartbeat_failed(&self) {
        counter!("rsc_client_heartbeat_failures_total", self.member.iter()).increment(1);
    }

    pub(crate) fn read(&self, messages: usize) {
        self.read.increment(messages as u64);
    }

    pub(crate) fn read_failed(&self) {
        self.count("rsc_client_read_failures_total", 1);
    }

    pub(crate) fn late_read(&self) {
        self.count("rsc_client_late_reads_total", 1);
    }

    pub(crate) fn claimed(&self, foreign: usize, own: usize) {
        for (from, messages) in [("others", foreign), ("self", own)] {
            let labels = with(&self.group, "from", from);
            counter!("rsc_client_messages_claimed_total", labels).increment(messages as u64);
        }
    }

    pub(crate) fn redelivered(&self) {
        self.count("rsc_client_redeliveries_total", 1);
    }

    pub(crate) fn deleted(&self, messages: usize) {
        self.count("rsc_client_messages_deleted_total", messages);
    }

    pub(crate) fn unacknowledged(&self, messages: usize) {
        self.count("rsc_client_acks_expired_total", messages);
    }

    pub(crate) fn dead_letter(&self) {
        self.count("rsc_client_dead_letters_total", 1);
    }

    pub(crate) fn handled(&self, outcome: HandlerOutcome, elapsed: Duration) {
        self.handler_seconds.record(elapsed);
        let outcome = match outcome {
            HandlerOutcome::Done => return self.done.increment(1),
            HandlerOutcome::Failed => "failed",
            HandlerOutcome::Panicked => "panicked",
            HandlerOutcome::Undecodable => "undecodable",
            HandlerOutcome::TimedOut => "timed_out",
            HandlerOutcome::Cancelled => "cancelled",
        };
        counter!("rsc_client_messages_handled_total", with(&self.group, "outcome", outcome)).increment(1);
    }

    fn count(&self, name: &'static str, increment: usize) {
        counter!(name, self.group.iter()).increment(increment as u64);
    }
}

fn with(labels: &[Label], name: &'static str, value: &str) -> Vec<Label> {
    labels.iter().cloned().chain([Label::new(name, value.to_owned())]).collect()
}
