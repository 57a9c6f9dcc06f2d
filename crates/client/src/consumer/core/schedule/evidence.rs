//! Tells a message that crashes the process from a process that crashes on any message (protocol: "Retries").

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

/// The latest successes and crashes among a consumer's messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    /// The latest start of a call that has handled a message.
    last_success: Option<Duration>,
    crashed_since: Crashed,
}

/// The messages that have been found crashed since the last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Crashed {
    #[default]
    None,
    One(EntryId),
    Several,
}

impl Evidence {
    pub(super) fn add_success(&mut self, started_at: Duration) {
        self.last_success = self.last_success.max(Some(started_at));
        self.crashed_since = Crashed::None;
    }

    pub(crate) fn add_crash(&mut self, id: EntryId) {
        let is_only_one = self.crashed_since == Crashed::None || self.crashed_since == Crashed::One(id);
        self.crashed_since = if is_only_one { Crashed::One(id) } else { Crashed::Several };
    }

    /// Returns whether the messages other than `id` are succeeding, or `None` if nothing is known of them
    /// since `id` crashed at `crashed_at`.
    pub(crate) fn are_others_succeeding(&self, id: EntryId, crashed_at: Duration) -> Option<bool> {
        if self.crashed_since != Crashed::None && self.crashed_since != Crashed::One(id) {
            return Some(false);
        }
        // An earlier call may have succeeded only because an outage had not begun.
        self.last_success.is_some_and(|start| start >= crashed_at).then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_counts_only_after_the_crash_and_until_another_message_crashes() {
        let suspect = EntryId::MIN;
        let other = EntryId::MAX;
        let crashed_at = Duration::from_secs(10);
        let mut evidence = Evidence::default();
        evidence.add_success(crashed_at / 2);
        evidence.add_crash(suspect);
        assert_eq!(evidence.are_others_succeeding(suspect, crashed_at), None);
        evidence.add_success(crashed_at * 2);
        assert_eq!(evidence.are_others_succeeding(suspect, crashed_at), Some(true));
        evidence.add_crash(other);
        assert_eq!(evidence.are_others_succeeding(suspect, crashed_at), Some(false));
    }
}
