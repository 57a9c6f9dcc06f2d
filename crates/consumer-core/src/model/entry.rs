//! Stream entries, and the rows that describe the pending ones.

use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;

/// An estimate of the bytes that a buffered message needs beyond its fields.
const ENTRY_OVERHEAD: usize = 384;
/// An estimate of the bytes that a field needs beyond its name and value.
pub const FIELD_OVERHEAD: usize = 80;

/// A field name and its value.
pub type Field = (Vec<u8>, Vec<u8>);

/// A stream entry.
#[derive(Debug)]
pub struct Entry {
    /// The ID as Redis has returned it.
    pub id: String,
    /// The parsed ID.
    pub position: EntryId,
    /// The reserved fields (protocol: "Message envelope").
    pub envelope: Vec<Field>,
    /// The application's fields.
    pub fields: Vec<Field>,
    /// The index in `fields` of the key of a message that has no `rsc-key`.
    key_index: Option<usize>,
    /// The approximate memory use in bytes.
    pub size: usize,
    /// False if only the key and the epoch were loaded, so that the message has to be parked.
    pub(crate) has_payload: bool,
}

impl Entry {
    /// Separates the envelope from the application's fields.
    ///
    /// `id` is the text of `position`. Keeping it is cheaper than formatting it again.
    #[must_use]
    pub fn new(id: String, position: EntryId, mut fields: Vec<Field>) -> Self {
        let data: usize = fields.iter().map(|(name, value)| name.len() + value.len() + FIELD_OVERHEAD).sum();
        let envelope = fields.extract_if(.., |(name, _)| envelope::is_reserved(name)).collect();
        Entry {
            id,
            position,
            envelope,
            fields,
            key_index: None,
            size: data + ENTRY_OVERHEAD,
            has_payload: true,
        }
    }

    /// Stands for a message whose fields need `data` bytes once they are loaded.
    #[must_use]
    pub fn without_payload(position: EntryId, key: Vec<u8>, epoch: Vec<u8>, data: usize) -> Self {
        Entry {
            id: position.to_string(),
            position,
            envelope: vec![(envelope::KEY.into(), key), (envelope::EPOCH.into(), epoch)],
            fields: Vec::new(),
            key_index: None,
            size: data.saturating_add(ENTRY_OVERHEAD),
            has_payload: false,
        }
    }

    /// Takes the key from the last field with this name, unless the message has an `rsc-key`.
    pub fn use_key_field(&mut self, name: &str) {
        if self.reserved(envelope::KEY).is_none() {
            self.key_index = self.fields.iter().rposition(|(field, _)| field == name.as_bytes());
        }
    }

    /// Returns the key that orders the message, if it has one.
    pub fn key(&self) -> Option<&[u8]> {
        self.reserved(envelope::KEY).or_else(|| self.key_field_value())
    }

    /// Returns the value of the consumer's `key_field`, if that is the message's key.
    pub fn key_field_value(&self) -> Option<&[u8]> {
        let (_name, value) = self.fields.get(self.key_index?)?;
        Some(value)
    }

    /// Returns the epoch of the layout that routed the message, or 0 if it has none.
    pub fn epoch(&self) -> u64 {
        let stamp = self.reserved(envelope::EPOCH).and_then(|stamp| str::from_utf8(stamp).ok());
        stamp.and_then(|stamp| stamp.parse().ok()).unwrap_or(0)
    }

    /// Returns the value of an envelope field.
    pub fn reserved(&self, name: &str) -> Option<&[u8]> {
        envelope::field(&self.envelope, name)
    }
}

/// One row of `XPENDING`.
#[derive(Clone, Debug)]
pub struct PendingEntry {
    /// The message's ID.
    pub id: EntryId,
    /// Empty after another client's `XNACK`.
    pub consumer: String,
    /// Milliseconds since the last delivery; negative after `XNACK`, or if the Redis clock went back.
    pub idle: i64,
    /// The delivery count.
    pub count: u64,
}
