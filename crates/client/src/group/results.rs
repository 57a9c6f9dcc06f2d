//! The results of the calls of a [`Group`](super::Group).

use std::time::SystemTime;

use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::pending::{KeyState, SkipResponse};
use rsc_protocol::streams::DeadLetter;
use rsc_protocol::{ShardSet, key_operations};

use crate::clock::system_time;
use crate::consumer::Message;

/// How one key is doing, as its consumers last reported it.
///
/// The attempts, the error and the times are those of the key's oldest unfinished message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyStatus {
    /// The reason why the key waits. `Ok` means only that nothing is stuck: the key may have no messages, or only
    /// dead letters. `Unknown` does not mean that it is well.
    pub state: KeyState,
    /// Why the state is `Behind` or `Unknown`, for example because no consumer is running.
    pub reason: Option<String>,
    /// If the state is `Behind`, the time from which the key's messages may not have started.
    pub behind_since: Option<SystemTime>,
    /// The number of unfinished messages. It is 0 if the state is `Ok`, and `None` if it is `Behind` or `Unknown`.
    pub waiting: Option<u64>,
    /// Whether there may be more messages than `waiting`.
    pub is_lower_bound: bool,
    /// When the message was published.
    pub oldest_published_at: Option<SystemTime>,
    /// The attempts that have started, including a running one.
    pub attempts: Option<u64>,
    /// The start of the error of the last attempt that failed.
    pub last_error: Option<String>,
    /// When the next attempt is due. It can be in the past while no handler is free.
    pub next_attempt_at: Option<SystemTime>,
    /// Whether a skip of the key's backlog has not finished yet.
    pub is_skipping_backlog: bool,
}

impl KeyStatus {
    pub(super) fn from_response(status: key_operations::KeyStatus) -> Self {
        KeyStatus {
            state: status.state,
            reason: status.reason,
            behind_since: status.behind_since.map(system_time),
            waiting: status.waiting,
            is_lower_bound: status.is_lower_bound,
            oldest_published_at: status.oldest_published_at.map(system_time),
            attempts: status.attempts,
            last_error: status.last_error,
            next_attempt_at: status.next_attempt_at.map(system_time),
            is_skipping_backlog: status.is_skipping_backlog,
        }
    }
}

/// The result of [`Group::retry`](super::Group::retry).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retried {
    /// The number of messages that are due now, or as soon as their running attempt fails.
    pub count: u64,
    /// Why a message may have been missed, or why the retry has to wait.
    pub warnings: Vec<String>,
}

/// The result of [`Group::skip`](super::Group::skip).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// The number of messages, without one whose running call has succeeded instead. For a backlog whose
    /// dead letters are not counted yet, or that is discarded, it is the key's [`waiting`](KeyStatus::waiting),
    /// or `None` if they are not counted. They can then be many.
    pub count: Option<u64>,
    /// Whether the skip may cover more messages than `count`.
    pub is_lower_bound: bool,
    /// Whether the key has moved past all of them. Otherwise the consumers go on in the background.
    pub is_finished: bool,
    /// Why a message may have been missed, or why the skip has to wait.
    pub warnings: Vec<String>,
}

impl Skipped {
    pub(super) fn from_responses(dry_run: &SkipResponse, response: SkipResponse) -> Self {
        let mut warnings = response.warnings;
        let Some((planned, backlog)) = dry_run.backlog.as_ref().zip(response.backlog) else {
            let handled = response.messages.iter().filter(|message| message.was_handled()).count();
            return Skipped {
                count: Some((response.messages.len() - handled) as u64),
                is_lower_bound: false,
                is_finished: response.messages.iter().all(|message| message.is_acknowledged),
                warnings,
            };
        };
        if !backlog.shards_without_owner.is_empty() {
            let shards: ShardSet = backlog.shards_without_owner.into_iter().collect();
            warnings.push(format!("the skip in {} waits for an owner", shards.describe()));
        }
        // The dry run has fixed the end of the backlog, so its count applies until the real one is known.
        Skipped {
            count: backlog.skipped.or(planned.waiting),
            is_lower_bound: backlog.skipped.is_none() && planned.is_lower_bound,
            is_finished: backlog.is_finished,
            warnings,
        }
    }
}

/// Returns the message of which `letter` is a copy. `key` has selected it.
pub(super) fn original_message(stream: &str, key: &[u8], letter: &DeadLetter) -> Message {
    let (header, fields) = dead_letter::split(&letter.entry.fields);
    let id = letter.source_id.unwrap_or(letter.entry.id);
    let mut message = Message::builder()
        .stream(stream)
        .shard(letter.shard_index.unwrap_or_default())
        .entry_id(id.milliseconds, id.sequence)
        .member_id("")
        .delivery_count(letter.attempts.unwrap_or_default())
        .fencing_token(None)
        .lost();
    if let Some(error) = envelope::field(header, dead_letter::ERROR) {
        message = message.last_error(String::from_utf8_lossy(error));
    }
    for (name, value) in fields {
        message = message.field(name, value);
    }
    message.key(key).build()
}
