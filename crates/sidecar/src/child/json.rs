//! The JSON that the child and its parent exchange (`docs/internals/child-process.md`).

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use rsc_client::Failure;
use rsc_client::consumer::{BoxError, Declined, Interrupted, Permanent};
use rsc_protocol::monitoring::FieldText;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::group::Operation;
use super::settings::Settings;
use super::testing::Inspection;

/// The batches that a consumer's handler takes.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Batches {
    pub(super) max_messages: NonZeroUsize,
    pub(super) per_key: bool,
}

/// The line with which the parent starts. Its `id`, `name` and `version` are the same in every version.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Greeting {
    Hello(Hello),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Hello {
    pub(super) id: u64,
    /// The parent's language or runtime, as errors should name it.
    pub(super) name: String,
    pub(super) version: String,
    /// A Unix socket on which the parent listens, in order to hold the wills.
    pub(super) will_socket: Option<PathBuf>,
    #[serde(default)]
    pub(super) wants_pings: bool,
}

/// A JSON frame from the parent. One with an `id` gets exactly one answer.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Request {
    /// Runs a consumer. The reply comes when it has stopped, or has failed to start.
    Consume { id: u64, group: String, batches: Option<Batches>, settings: Settings },
    /// Starts a producer.
    Produce { id: u64, settings: Settings },
    /// Fails unless the servers of a producer can be used, whatever its stream. It opens no client.
    Probe { id: u64, settings: Settings },
    /// Creates a client for the keys of a group.
    OpenGroup { id: u64, group: String, settings: Settings },
    /// Calls such a client.
    Key { id: u64, client: u64, key: FieldText, operation: Operation },
    /// Starts a consumer's shutdown, or drops another client whose requests have ended.
    Stop { client: u64 },
    /// Asks why a client is not ready.
    Health { id: u64, client: u64 },
    /// Waits until the start of a client has ended. A consumer's failure comes earlier, as the reply to `Consume`.
    Ready { id: u64, client: u64 },
    /// Asks a question of a test helper.
    Inspect(Inspection),
    /// Answers an [`Event::Ping`], with the milliseconds on a monotonic clock of the parent.
    Pong { at: i64 },
    /// Asks for the metrics of all clients, in the text format of Prometheus.
    Metrics { id: u64 },
    /// The handler has been asked to stop, so its outcome no longer counts.
    Aborted { call: u64 },
    /// The handler has returned without success.
    Ended { call: u64, outcome: Outcome },
    /// Ends the child. The parent has no clients and no running handlers, and still reads the log.
    Close {},
}

/// The way a handler has ended.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Outcome {
    /// It has a frame of its own.
    #[serde(skip)]
    Done,
    Failed(String),
    Permanent(String),
    /// With the delay in milliseconds.
    Declined(u64),
    /// The child has stopped waiting for it, because the parent is frozen.
    #[serde(skip)]
    Abandoned,
}

impl Outcome {
    pub(super) fn into_result(self) -> Result<(), BoxError> {
        match self {
            Outcome::Done => Ok(()),
            Outcome::Failed(error) => Err(error.into()),
            Outcome::Permanent(error) => Err(Permanent::new(error).into()),
            Outcome::Declined(delay) => Err(Declined::after(Duration::from_millis(delay)).into()),
            Outcome::Abandoned => Err(Interrupted::Cancelled.into()),
        }
    }
}

/// A JSON frame to the parent.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Event<'a> {
    Reply {
        id: u64,
        value: Option<&'a Value>,
        failure: Option<&'a Failure>,
    },
    Ping,
    /// Asks a handler to stop. Unless the call has ended, [`Request::Aborted`] answers.
    Abort {
        call: u64,
        cause: &'static str,
        reason: String,
    },
}
