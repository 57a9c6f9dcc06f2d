//! A row of the outbox, and the message that it becomes.

use std::collections::BTreeMap;

use rsc_client::producer::Message;
use rsc_protocol::envelope;
use thiserror::Error;
use uuid::Uuid;

const EVENT_ID: &str = "event_id";
const RESERVED_PREFIX: &str = "rsc-";

/// Identifies a row. Each part alone can be used again for another row.
pub(crate) struct RowId {
    /// The row's `ctid`, which finds it without an index.
    pub(crate) place: String,
    pub(crate) id: i64,
    pub(crate) event_id: Uuid,
}

/// A row of the outbox. Its texts are bytes, because a `SQL_ASCII` database does not check them.
pub(crate) struct Event {
    pub(crate) row: RowId,
    pub(crate) key: Vec<u8>,
    /// `None` only if the table lacks the schema's `NOT NULL`.
    pub(crate) data: Option<Vec<u8>>,
    pub(crate) headers: Option<Vec<u8>>,
}

/// Why a row cannot become a message.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum InvalidEvent {
    #[error("the row's {column} is not UTF-8")]
    NotUtf8 { column: &'static str },
    #[error("the row's data is NULL")]
    NoData,
    #[error("the row's headers are not a JSON object of text values")]
    MalformedHeaders,
    #[error("the row's header {0:?} has a reserved name")]
    ReservedHeader(String),
    #[error("the row's header {} is empty", envelope::ONLY_GROUP)]
    NoGroup,
}

impl Event {
    /// Returns the message, which has the row's text as it is.
    pub(crate) fn message(&self) -> Result<Message, InvalidEvent> {
        let key = text(&self.key, "event_key")?;
        let data = text(self.data.as_deref().ok_or(InvalidEvent::NoData)?, "data")?;
        let message =
            Message::new(key).field(envelope::DATA, data).field(EVENT_ID, self.row.event_id.to_string());
        match &self.headers {
            Some(headers) => add_headers(message, text(headers, "headers")?),
            None => Ok(message),
        }
    }
}

fn text<'a>(bytes: &'a [u8], column: &'static str) -> Result<&'a str, InvalidEvent> {
    str::from_utf8(bytes).map_err(|_| InvalidEvent::NotUtf8 { column })
}

/// Repeats the checks of the schema, because some migration tools drop its constraints.
fn add_headers(mut message: Message, json: &str) -> Result<Message, InvalidEvent> {
    let mut headers: BTreeMap<String, String> =
        serde_json::from_str(json).map_err(|_| InvalidEvent::MalformedHeaders)?;
    // W3C Trace Context gives a state no meaning without a parent.
    let trace_state = headers.remove("tracestate").filter(|state| !state.is_empty());
    if let Some(trace_parent) = headers.remove("traceparent") {
        message = message.trace_context(trace_parent, trace_state);
    }
    for (name, value) in headers {
        message = match name.as_str() {
            envelope::ONLY_GROUP if value.is_empty() => return Err(InvalidEvent::NoGroup),
            envelope::ONLY_GROUP => message.only_group(&value),
            envelope::DATA | EVENT_ID => return Err(InvalidEvent::ReservedHeader(name)),
            _ if name.starts_with(RESERVED_PREFIX) => return Err(InvalidEvent::ReservedHeader(name)),
            _ => message.field(name, value),
        };
    }
    Ok(message)
}
