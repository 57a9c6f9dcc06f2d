//! Lists the failing messages that do not fit into a shard's report (protocol: "Reports").
//!
//! A skip selects by error from this list. It is much longer than the report, so it is stored only
//! while the report is incomplete, and the less often the longer it is.

use rsc_protocol::pending::{KeyReport, KeyState, MAX_LISTED_FAILURES, ShardReport, shorten_error};

use crate::consumer::core::schedule::{FailedMessage, Shard};

/// Storing a list delays the next one by a round for each multiple of this size.
const BYTES_PER_ROUND: usize = 32 * 1_024;

/// The list that a session has stored. An empty text stands for no list.
#[derive(Debug, Default)]
pub(super) struct FailureList {
    stored: String,
    rounds_to_wait: usize,
}

impl FailureList {
    pub(super) fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    /// Returns the list to store beside the encoded `report`, if any. `repeat` includes an unchanged one.
    pub(super) fn due(
        &mut self,
        report: &str,
        repeat: bool,
        list_failures: impl FnOnce() -> ShardReport,
    ) -> Option<String> {
        if self.rounds_to_wait > 0 {
            self.rounds_to_wait -= 1;
            return None;
        }
        let report = ShardReport::decode(report.as_bytes()).unwrap_or_default();
        let reported = report.keys.iter().filter(|row| row.state != KeyState::Busy).count();
        if report.blocked_keys <= reported as u64 {
            return (!self.is_empty()).then(String::new);
        }
        let list = list_failures().encode_failures();
        (repeat || list != self.stored).then_some(list)
    }

    pub(super) fn set_stored(&mut self, list: String) {
        self.rounds_to_wait = list.len() / BYTES_PER_ROUND;
        self.stored = list;
    }
}

/// Returns a row for each of the oldest messages that are being retried.
pub(super) fn rows(shard: &Shard) -> Vec<KeyReport> {
    let mut retried: Vec<_> = shard.buffer.failures().collect();
    retried.sort_unstable_by_key(|(message, _)| message.id);
    let to_row = |(message, queue_length): (FailedMessage, usize)| KeyReport {
        id: message.id,
        state: KeyState::Failing,
        key: message.key_field_value,
        attempts: message.attempts,
        last_error: Some(shorten_error(&message.failure.error).to_owned()),
        queue_length: queue_length as u64,
        running_ms: None,
    };
    retried.into_iter().take(MAX_LISTED_FAILURES).map(to_row).collect()
}
