//! The input and result of a publish.

/// A message to publish: a partition key, which selects the shard, and the entry's fields.
///
/// The key is not stored unless you also add it as a field.
///
/// ```
/// use rsc_client::producer::Message;
///
/// let message = Message::new("customer-7").field("kind", "invoice").field("amount", "12");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) key: Vec<u8>,
    pub(super) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Message {
    /// Creates a message. Add at least one field before publishing it.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Message { key: key.as_ref().to_vec(), fields: Vec::new() }
    }

    /// Appends a field. Names may repeat.
    #[must_use]
    pub fn field(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.fields.push((name.as_ref().to_vec(), value.as_ref().to_vec()));
        self
    }

    /// Returns the total bytes of all field names and values.
    pub(super) fn size(&self) -> usize {
        self.fields.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// The location of a published message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Published {
    /// The shard index.
    pub shard: u32,
    /// The shard's stream key.
    pub stream_key: String,
    /// The entry ID, such as `1796000000000-0`.
    pub id: String,
}
