//! The calls of a `Group`.

use std::time::SystemTime;

use rsc_client::RequestError;
use rsc_client::group::{Group, KeyStatus, SkipOptions};
use serde::Deserialize;
use serde_json::{Value, json};

use super::frames::Answer;

/// A method of [`Group`], with its arguments other than the key.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Operation {
    Status,
    Retry,
    Skip { backlog: bool, discard: bool, cancel: bool, reason: String },
    DeadLetters { limit: usize },
    Redrive,
}

impl Operation {
    /// Calls the method, and returns its result as the parent expects it.
    pub(super) async fn run(self, group: &Group, key: &[u8]) -> Result<Answer, RequestError> {
        let value = match self {
            Operation::Status => describe_status(&group.key_status(key).await?),
            Operation::Retry => {
                let retried = group.retry(key).await?;
                json!({ "count": retried.count, "warnings": retried.warnings })
            }
            Operation::Skip { backlog, discard, cancel, reason } => {
                let skipped = group.skip(key, SkipOptions { backlog, discard, cancel, reason }).await?;
                json!({
                    "count": skipped.count,
                    "isLowerBound": skipped.is_lower_bound,
                    "isFinished": skipped.is_finished,
                    "warnings": skipped.warnings,
                })
            }
            Operation::DeadLetters { limit } => {
                return group.dead_letters(key, limit).await.map(Answer::DeadLetters);
            }
            Operation::Redrive => group.redrive(key).await?.into(),
        };
        Ok(Answer::Value(value))
    }
}

fn describe_status(status: &KeyStatus) -> Value {
    let format = |time: SystemTime| humantime::format_rfc3339_millis(time).to_string();
    json!({
        "state": status.state,
        "reason": status.reason,
        "behindSince": status.behind_since.map(format),
        "waiting": status.waiting,
        "isLowerBound": status.is_lower_bound,
        "oldestPublishedAt": status.oldest_published_at.map(format),
        "attempts": status.attempts,
        "lastError": status.last_error,
        "nextAttemptAt": status.next_attempt_at.map(format),
        "isSkippingBacklog": status.is_skipping_backlog,
    })
}
