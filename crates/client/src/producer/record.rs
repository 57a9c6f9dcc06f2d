//! What is published, and what came of it.

/// One record: a partition key, which decides the shard, and the fields of the stream entry.
///
/// The key itself is not among the fields unless it is put there.
///
/// ```
/// use rsc_client::producer::Record;
///
/// let record = Record::new("customer-7").field("kind", "invoice").field("amount", 12.to_string());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) key: Vec<u8>,
    pub(super) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Message {
    /// A record without fields, which cannot be published yet.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Message { key: key.as_ref().to_vec(), fields: Vec::new() }
    }

    /// One more field; the same name may come several times.
    #[must_use]
    pub fn field(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.fields.push((name.as_ref().to_vec(), value.as_ref().to_vec()));
        self
    }

    /// Bytes of all names and values.
    pub(super) fn size(&self) -> usize {
        self.fields.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// A record that Redis has taken.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Published {
    /// The shard, 0-based.
    pub shard: u32,
    /// The shard's stream.
    pub stream_key: String,
    /// The entry's id in it, such as `1796000000000-0`.
    pub id: String,
}
