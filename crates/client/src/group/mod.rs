//! Asks how one key of a consumer group is doing, and acts on it.
//!
//! ```no_run
//! use rsc_client::group::{Group, KeyState, SkipOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let group = Group::builder().stream("webhook-events").group("dispatch").build()?;
//! if group.key_status("acme").await?.state == KeyState::Failing {
//!     group.skip("acme", SkipOptions { backlog: true, ..SkipOptions::default() }).await?;
//! }
//! # Ok(())
//! # }
//! ```

mod builder;
mod results;

use std::fmt;
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_protocol::key_operations::RetryResponse;
use rsc_protocol::monitoring::{EntryId, FieldText};
#[doc(inline)]
pub use rsc_protocol::pending::KeyState;
use rsc_protocol::pending::SkipResponse;
use rsc_protocol::selection::MAX_SELECTION_BYTES;
use rsc_protocol::streams::{DeadLetterList, DeadLetterResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

pub use self::builder::GroupBuilder;
pub use self::results::{KeyStatus, Retried, Skipped};
use crate::consumer::Message;
use crate::error::RequestError;
use crate::transport::coordinator::{CoordinatorClient, GroupRequest};

/// The requester in audit entries and dead letters. An audit entry also names the user.
const REQUESTER: &str = "application";
/// How long a coordinator may work on a change, in addition to the timeout.
const CHANGE_TIME: Duration = Duration::from_mins(1);
/// The most dead letters that a coordinator returns at once.
const MAX_PAGE_SIZE: usize = 1_000;

/// A client for the keys of one consumer group. It uses only the coordinators, and needs the `KEYS` role.
///
/// Clones share their connections and their login. The calls require a tokio runtime with timers enabled.
///
/// A request that fails is repeated, also at the other coordinators, until the
/// [timeout](GroupBuilder::timeout). A repeated change covers no further messages, but its count omits
/// those that a lost reply had counted. If a change fails nevertheless, and the error is not
/// [permanent](RequestError::is_permanent), it may have been made.
#[derive(Clone)]
pub struct Group {
    coordinator: CoordinatorClient,
    name: GroupKey,
    timeout: Duration,
}

/// The options of [`Group::skip`]. By default, it dead-letters the one message that blocks the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkipOptions {
    /// Skips all of the key's unfinished messages, but none that is published after `skip` has returned.
    pub backlog: bool,
    /// Keeps no dead letters, so the messages are lost. It requires `backlog` and a `reason`.
    pub discard: bool,
    /// Cancels the key's running handler, whose messages are then skipped whatever it returns. It requires
    /// `backlog`. `skip` returns once the request is stored, and the handler is cancelled about a second later.
    ///
    /// A batch that also has other keys, a request of the HTTP sidecar and a pulled message are not cancelled.
    pub cancel: bool,
    /// The reason for the audit log, which must not contain the key if that is confidential.
    pub reason: String,
}

/// The response to a dry run.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Plan<T> {
    /// The request fields that limit the change to the messages that the dry run has found.
    confirm_with: Map<String, Value>,
    #[serde(flatten)]
    response: T,
}

impl Group {
    /// Creates a builder. The stream and group are required.
    pub fn builder() -> GroupBuilder {
        GroupBuilder::default()
    }

    /// Returns the status of a key, which is usually about a second old.
    ///
    /// # Errors
    /// Fails if no coordinator answers, or if it rejects the request.
    pub async fn key_status(&self, key: impl AsRef<[u8]>) -> Result<KeyStatus, RequestError> {
        let query = vec![key_parameter(key.as_ref())];
        self.read("pending", query).await.map(KeyStatus::from_response)
    }

    /// Makes the next attempt of the message that blocks a key due now. The key stays in order.
    ///
    /// # Errors
    /// Fails if no coordinator answers, or if it rejects the request.
    pub async fn retry(&self, key: impl AsRef<[u8]>) -> Result<Retried, RequestError> {
        let path = &["retry"];
        let body = change_of(key.as_ref());
        let plan: Plan<RetryResponse> = self.plan(path, &body, self.timeout).await?;
        let response = if plan.response.messages.is_empty() {
            plan.response
        } else {
            self.confirm(path, body, plan.confirm_with).await?
        };
        Ok(Retried { count: response.messages.len() as u64, warnings: response.warnings })
    }

    /// Dead-letters the message that blocks a key, or skips its whole backlog.
    ///
    /// A handler that is running finishes first, unless it is [cancelled](SkipOptions::cancel).
    ///
    /// # Errors
    /// Fails if no coordinator answers, or if it rejects the request.
    pub async fn skip(&self, key: impl AsRef<[u8]>, options: SkipOptions) -> Result<Skipped, RequestError> {
        let path = &["skip"];
        let mut body = change_of(key.as_ref());
        body.insert("backlog".to_owned(), options.backlog.into());
        body.insert("discard".to_owned(), options.discard.into());
        body.insert("cancel".to_owned(), options.cancel.into());
        body.insert("reason".to_owned(), options.reason.into());
        let plan: Plan<SkipResponse> = self.plan(path, &body, self.timeout).await?;
        let response = self.confirm(path, body, plan.confirm_with).await?;
        Ok(Skipped::from_responses(&plan.response, response))
    }

    /// Returns up to `limit` of a key's dead letters, oldest first.
    ///
    /// Each has the ID, the [publish time](Message::published_at) and the fields of its original, its
    /// number of attempts and its last error. The fields of one that exceeds 4 MiB are cut short.
    ///
    /// # Errors
    /// Fails if no coordinator answers, or if it rejects the request.
    pub async fn dead_letters(
        &self,
        key: impl AsRef<[u8]>,
        limit: usize,
    ) -> Result<Vec<Message>, RequestError> {
        let key = key.as_ref();
        let key_parameter = key_parameter(key);
        let mut messages = Vec::new();
        // Without `after`, the coordinator would also count all of the key's dead letters.
        let mut next = Some(EntryId::MIN);
        while let Some(after) = next
            && messages.len() < limit
        {
            let page_size = (limit - messages.len()).min(MAX_PAGE_SIZE);
            let query =
                vec![key_parameter.clone(), ("after", after.to_string()), ("limit", page_size.to_string())];
            let page: DeadLetterList = self.read("dead-letters", query).await?;
            let stream = self.name.stream_prefix();
            messages
                .extend(page.messages.iter().map(|letter| results::original_message(stream, key, letter)));
            next = page.next;
        }
        Ok(messages)
    }

    /// Publishes a key's dead letters again, for this group only, and returns their number.
    ///
    /// They keep their order, but follow any newer messages of the key.
    ///
    /// # Errors
    /// Fails if no coordinator answers, or if it rejects the request.
    pub async fn redrive(&self, key: impl AsRef<[u8]>) -> Result<u64, RequestError> {
        let path = &["dead-letters", "redrive"];
        let body = change_of(key.as_ref());
        // This dry run reads all of the group's dead letters.
        let plan: Plan<DeadLetterResponse> = self.plan(path, &body, self.timeout + CHANGE_TIME).await?;
        if plan.response.count == 0 {
            return Ok(0);
        }
        let response: DeadLetterResponse = self.confirm(path, body, plan.confirm_with).await?;
        Ok(response.count)
    }

    async fn read<T: DeserializeOwned>(
        &self,
        resource: &'static str,
        query: Vec<(&'static str, String)>,
    ) -> Result<T, RequestError> {
        self.coordinator.repeat(&GroupRequest::Read { resource, query }, self.timeout, self.timeout).await
    }

    async fn plan<T: DeserializeOwned>(
        &self,
        path: &'static [&'static str],
        body: &Map<String, Value>,
        timeout: Duration,
    ) -> Result<Plan<T>, RequestError> {
        let mut body = body.clone();
        body.insert("dryRun".to_owned(), true.into());
        self.coordinator.repeat(&GroupRequest::Change { path, body }, timeout, self.timeout).await
    }

    /// Makes a planned change. `limit` makes it safe to repeat.
    async fn confirm<T: DeserializeOwned>(
        &self,
        path: &'static [&'static str],
        mut body: Map<String, Value>,
        limit: Map<String, Value>,
    ) -> Result<T, RequestError> {
        body.extend(limit);
        let request = GroupRequest::Change { path, body };
        self.coordinator.repeat(&request, self.timeout + CHANGE_TIME, self.timeout).await
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Group").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns the request fields that all changes to `key` have.
/// Cuts a key that is too long to a length that a URL can have, and that the coordinator still rejects.
fn key_parameter(key: &[u8]) -> (&'static str, String) {
    FieldText(key.iter().take(MAX_SELECTION_BYTES + 1).copied().collect()).key_parameter()
}

fn change_of(key: &[u8]) -> Map<String, Value> {
    let fields = [("key", json!(FieldText(key.to_vec()))), ("requestedBy", REQUESTER.into())];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
