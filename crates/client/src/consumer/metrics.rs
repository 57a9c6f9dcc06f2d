//! Consumer metrics, documented in `docs/reference/metrics.md`.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Label};
use rsc_consumer_core::HandlerOutcome;
use rsc_protocol::GroupKey;

use crate::metrics::{counter, gauge, histogram};

/// The metrics of one consumer.
///
/// It holds the handles of three kinds of series: those that are updated for every message, the
/// counters that alerts need from zero, and those with the label `member`. The Python package exports
/// a member's series for as long as their handles exist.
pub(crate) struct Metrics {
    /// Every series has these labels, because one process may consume from several groups.
    group: Vec<Label>,
    done: Counter,
    handler_seconds: Histogram,
    read: Counter,
    read_failures: Counter,
    acks_expired: Counter,
    heartbeat_failures: Counter,
    lease_remaining: Gauge,
    heartbeat_age: Gauge,
    command_missing: Gauge,
    owned_shards: Gauge,
    draining_shards: Gauge,
    buffered_bytes: Gauge,
    parked: Gauge,
    retrying: Gauge,
}

impl Metrics {
    pub(crate) fn new(group: &GroupKey, member_id: &str) -> Self {
        let group = vec![
            Label::new("stream", group.stream_prefix().to_owned()),
            Label::new("group", group.consumer_group().to_owned()),
        ];
        let member = with(&group, "member", member_id);
        let metrics = Metrics {
            done: counter!("rsc_client_messages_handled_total", with(&group, "outcome", "done")),
            handler_seconds: histogram!("rsc_client_handler_seconds", group.iter()),
            read: counter!("rsc_client_messages_read_total", group.iter()),
            read_failures: counter!("rsc_client_read_failures_total", group.iter()),
            acks_expired: counter!("rsc_client_acks_expired_total", group.iter()),
            heartbeat_failures: counter!("rsc_client_heartbeat_failures_total", member.iter()),
            lease_remaining: gauge!("rsc_client_lease_remaining_seconds", member.iter()),
            heartbeat_age: gauge!("rsc_client_heartbeat_age_seconds", member.iter()),
            command_missing: gauge!("rsc_client_command_missing", with(&member, "role", "consumer")),
            owned_shards: gauge!("rsc_client_shards", with(&member, "state", "owned")),
            draining_shards: gauge!("rsc_client_shards", with(&member, "state", "draining")),
            buffered_bytes: gauge!("rsc_client_buffered_bytes", member.iter()),
            parked: gauge!("rsc_client_parked_messages", member.iter()),
            retrying: gauge!("rsc_client_retrying_seconds", member.iter()),
            group,
        };
        metrics.not_running();
        metrics
    }

    /// Resets the gauges. Those that alerts read become NaN, because a recorder cannot remove a
    /// series, and a lease of zero would fire an alert until the process ends.
    pub(crate) fn not_running(&self) {
        self.lease_remaining.set(f64::NAN);
        self.heartbeat_age.set(f64::NAN);
        self.command_missing.set(f64::NAN);
        self.shards(0, 0);
        self.buffer(0, 0, Duration::ZERO);
    }

    pub(crate) fn lease(&self, remaining: Duration, heartbeat_age: Option<Duration>) {
        self.lease_remaining.set(remaining);
        if let Some(age) = heartbeat_age {
            self.heartbeat_age.set(age);
        }
    }

    pub(crate) fn command_missing(&self, is_missing: bool) {
        self.command_missing.set(f64::from(u8::from(is_missing)));
    }

    pub(crate) fn shards(&self, owned: usize, draining: usize) {
        self.owned_shards.set(owned as f64);
        self.draining_shards.set(draining as f64);
    }

    pub(crate) fn buffer(&self, bytes: usize, parked: u64, failing_for: Duration) {
        self.buffered_bytes.set(bytes as f64);
        self.parked.set(parked as f64);
        self.retrying.set(failing_for);
    }

    pub(crate) fn heartbeat_failed(&self) {
        self.heartbeat_failures.increment(1);
    }

    pub(crate) fn read(&self, messages: usize) {
        self.read.increment(messages as u64);
    }

    pub(crate) fn read_failed(&self) {
        self.read_failures.increment(1);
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
        self.acks_expired.increment(messages as u64);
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
