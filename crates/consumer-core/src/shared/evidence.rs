//! Tells a message that crashes the process from a process that crashes on any message (protocol: "Crashes").

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

/// Tells the messages of a process apart. Those of two streams can be equal, which hides one of two crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessMessage {
    pub(crate) shard: u32,
    pub(crate) id: EntryId,
}

/// The latest successes and crashes among the messages of a process.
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
    One(ProcessMessage),
    Several,
}

impl Evidence {
    pub(crate) fn add_success(&mut self, started_at: Duration) {
        self.last_success = self.last_success.max(Some(started_at));
        self.crashed_since = Crashed::None;
    }

    pub(crate) fn add_crash(&mut self, message: ProcessMessage) {
        let is_only_one = self.crashed_since == Crashed::None || self.crashed_since == Crashed::One(message);
        self.crashed_since = if is_only_one { Crashed::One(message) } else { Crashed::Several };
    }

    /// Returns whether the messages other than `message` are succeeding, or `None` if nothing is known of them
    /// since `message` crashed at `crashed_at`.
    pub(crate) fn are_others_succeeding(
        &self,
        message: ProcessMessage,
        crashed_at: Duration,
    ) -> Option<bool> {
        if self.crashed_since != Crashed::None && self.crashed_since != Crashed::One(message) {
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
        let suspect = ProcessMessage { shard: 0, id: EntryId::MIN };
        let other = ProcessMessage { shard: 1, ..suspect };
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
