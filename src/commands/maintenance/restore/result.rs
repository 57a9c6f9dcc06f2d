//! The result of restoring one group.

use rsc_protocol::GroupKey;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    Restored,
    RestoredNotIndexed,
    RestoredWithoutHistory,
    WouldBeRestored,
    Unchanged,
    Skipped,
    Refused,
    Failed,
}

impl Outcome {
    pub(super) fn is_failure(self) -> bool {
        matches!(
            self,
            Outcome::RestoredNotIndexed
                | Outcome::RestoredWithoutHistory
                | Outcome::Refused
                | Outcome::Failed
        )
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Outcome::Restored => "restored",
            Outcome::RestoredNotIndexed => "restored, index not written: rsc repair index",
            Outcome::RestoredWithoutHistory => "restored, history not written: rsc doctor",
            Outcome::WouldBeRestored => "would restore",
            Outcome::Unchanged => "unchanged",
            Outcome::Skipped => "skipped",
            Outcome::Refused => "refused",
            Outcome::Failed => "failed",
        }
    }
}

/// One row of the output.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupResult {
    pub(super) stream_prefix: String,
    pub(super) consumer_group: String,
    pub(super) outcome: Outcome,
    pub(super) message: String,
}

impl GroupResult {
    pub(super) fn new(group: &GroupKey, outcome: Outcome, message: impl Into<String>) -> Self {
        GroupResult {
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            outcome,
            message: message.into(),
        }
    }
}

pub(super) fn unchanged(group: &GroupKey) -> GroupResult {
    GroupResult::new(group, Outcome::Unchanged, "the stored metadata matches the backup")
}
