//! The input and result of a publish.

use rsc_protocol::envelope;
use serde::Serialize;

use super::error::PublishError;
use crate::trace_context::{self, TraceContext};

/// A message to publish: a partition key, which selects the shard, and the entry's fields.
///
/// The key and the trace context of the span that creates the message are stored in reserved fields
/// (protocol: "Message envelope").
///
/// ```
/// use rsc_client::producer::Message;
///
/// let typed = Message::new("customer-7").data(&serde_json::json!({ "amount": 12 }))?;
/// let raw = Message::new("customer-7").field("kind", "invoice").field("amount", "12");
/// # Ok::<(), rsc_client::producer::PublishError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) key: Vec<u8>,
    pub(super) fields: Vec<(Vec<u8>, Vec<u8>)>,
    trace: Option<TraceContext>,
    only_group: Option<Box<str>>,
}

impl Message {
    /// Creates a message. Add its data or at least one field before publishing it.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Message {
            key: key.as_ref().to_vec(),
            fields: Vec::new(),
            trace: trace_context::current(),
            only_group: None,
        }
    }

    /// Appends the field `data`, with `data` as a JSON document (protocol: "Typed messages").
    ///
    /// # Errors
    /// Returns [`PublishError::InvalidData`] if JSON cannot express the value.
    pub fn data<T: Serialize + ?Sized>(mut self, data: &T) -> Result<Self, PublishError> {
        let mut document = Vec::new();
        serde_path_to_error::serialize(data, &mut serde_json::Serializer::new(&mut document))
            .map_err(|error| PublishError::InvalidData { reason: error.to_string() })?;
        self.fields.push((envelope::DATA.into(), document));
        Ok(self)
    }

    /// Appends a field. Names may repeat.
    #[must_use]
    pub fn field(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.fields.push((name.as_ref().to_vec(), value.as_ref().to_vec()));
        self
    }

    /// Like [`Self::field`], without copying the value.
    #[doc(hidden)]
    #[must_use]
    pub fn owned_field(mut self, name: &str, value: Vec<u8>) -> Self {
        self.fields.push((name.into(), value));
        self
    }

    /// Sets the W3C `traceparent` and `tracestate`, instead of taking them from the current span.
    #[must_use]
    pub fn trace_context(mut self, traceparent: impl Into<String>, tracestate: Option<String>) -> Self {
        self.trace = Some(TraceContext { parent: traceparent.into(), state: tracestate });
        self
    }

    /// Makes every other consumer group skip the message. Only `rsc relay` offers this.
    #[doc(hidden)]
    #[must_use]
    pub fn only_group(mut self, group: &str) -> Self {
        self.only_group = Some(group.into());
        self
    }

    /// Returns the fields to store: the application's, then the envelope.
    pub(super) fn stored_fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let trace = self.trace.as_ref();
        let envelope = [
            (envelope::KEY, Some(self.key.as_slice())),
            (envelope::TRACEPARENT, trace.map(|trace| trace.parent.as_bytes())),
            (envelope::TRACESTATE, trace.and_then(|trace| trace.state.as_deref()).map(str::as_bytes)),
            (envelope::ONLY_GROUP, self.only_group.as_deref().map(str::as_bytes)),
        ];
        let envelope = envelope.into_iter().filter_map(|(name, value)| Some((name.as_bytes(), value?)));
        self.fields.iter().map(|(name, value)| (name.as_slice(), value.as_slice())).chain(envelope)
    }

    /// Returns the total bytes of all field names and values, or the key's length if that is larger.
    pub(super) fn size(&self) -> usize {
        self.key.len().max(self.fields.iter().map(|(name, value)| name.len() + value.len()).sum())
    }
}

/// The location of a published message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Published {
    /// The shard index.
    pub shard: u32,
    /// The shard's stream key.
    pub stream_key: String,
    /// The [ID](crate::consumer::Message::id) that its handler sees, such as `1796000000000-0@3`.
    pub id: String,
    /// The ID that Redis uses, such as `1796000000000-0`. It is unique only within the shard.
    pub entry_id: String,
}
