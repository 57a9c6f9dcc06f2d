//! Stream entries, and the rows that describe the pending ones.

use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;
use smallvec::SmallVec;

/// An estimate of the bytes that a buffered message needs beyond its fields.
const ENTRY_OVERHEAD: usize = 384;
/// An estimate of the bytes that a field needs beyond its name and value.
pub const FIELD_OVERHEAD: usize = 80;

/// A typical message has its data, its key and its epoch.
const USUAL_FIELDS: usize = 3;

/// A field name and its value.
pub type Field = (Vec<u8>, Vec<u8>);

/// A stream entry.
///
/// One thread reads it and another frees it, which is slow for each allocation. Its ID and all of its fields
/// therefore share one buffer. Sharing that of the whole reply would let one kept message pin all others.
#[derive(Debug)]
pub struct Entry {
    /// The parsed ID.
    pub position: EntryId,
    /// The text of the ID, and then the names and values of all fields.
    bytes: Box<[u8]>,
    id_len: usize,
    /// The reserved fields, and then the application's.
    spans: SmallVec<FieldSpan, USUAL_FIELDS>,
    /// The number of reserved fields.
    envelope_len: usize,
    key: Option<KeySource>,
    /// The approximate memory use in bytes.
    pub size: usize,
    /// False if only the key and the epoch were loaded, so that the message has to be parked.
    pub(crate) has_payload: bool,
}

/// The place of a field in [`Entry::bytes`].
#[derive(Clone, Copy, Debug)]
struct FieldSpan {
    name_start: usize,
    value_start: usize,
    end: usize,
}

/// The field that has a message's key.
#[derive(Clone, Copy, Debug)]
enum KeySource {
    Envelope(FieldSpan),
    KeyField(FieldSpan),
}

impl Entry {
    /// Like [`Self::copy_from`], for fields that are owned.
    #[must_use]
    pub fn new(position: EntryId, fields: &[Field]) -> Self {
        let fields = fields.iter().map(|(name, value)| (name.as_slice(), value.as_slice()));
        Entry::copy_from(&position.to_string(), position, fields)
    }

    /// Stands for a message whose fields need `data` bytes once they are loaded.
    #[must_use]
    pub fn without_payload(position: EntryId, key: Vec<u8>, epoch: Vec<u8>, data: usize) -> Self {
        let envelope = [(envelope::KEY.into(), key), (envelope::EPOCH.into(), epoch)];
        Entry {
            size: data.saturating_add(ENTRY_OVERHEAD),
            has_payload: false,
            ..Entry::new(position, &envelope)
        }
    }

    /// Separates the envelope from the application's fields.
    ///
    /// `id` is the text of `position`. Keeping it is cheaper than formatting it again.
    #[must_use]
    pub fn copy_from<'a>(
        id: &str,
        position: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> Self {
        let length: usize = fields.clone().map(|(name, value)| name.len() + value.len()).sum();
        let mut bytes = Vec::with_capacity(id.len() + length);
        bytes.extend_from_slice(id.as_bytes());
        let mut append = |(name, value): (&[u8], &[u8])| {
            let name_start = bytes.len();
            bytes.extend_from_slice(name);
            bytes.extend_from_slice(value);
            FieldSpan { name_start, value_start: name_start + name.len(), end: bytes.len() }
        };
        let mut spans = SmallVec::new();
        spans.extend(fields.clone().filter(|(name, _)| envelope::is_reserved(name)).map(&mut append));
        let envelope_len = spans.len();
        spans.extend(fields.filter(|(name, _)| !envelope::is_reserved(name)).map(&mut append));

        let mut entry = Entry {
            position,
            size: length + spans.len() * FIELD_OVERHEAD + ENTRY_OVERHEAD,
            bytes: bytes.into(),
            id_len: id.len(),
            spans,
            envelope_len,
            key: None,
            has_payload: true,
        };
        entry.key = entry.find_last(entry.envelope_spans(), envelope::KEY).map(KeySource::Envelope);
        entry
    }

    /// Returns the ID as Redis has returned it.
    pub fn id(&self) -> &str {
        // These bytes are a copy of a text.
        str::from_utf8(&self.bytes[..self.id_len]).unwrap_or_default()
    }

    /// Takes the key from the last field with this name, unless the message has an `rsc-key`.
    pub fn use_key_field(&mut self, name: &str) {
        if self.key.is_none() {
            self.key = self.find_last(self.application_spans(), name).map(KeySource::KeyField);
        }
    }

    /// Returns the key that orders the message, if it has one.
    pub fn key(&self) -> Option<&[u8]> {
        let (KeySource::Envelope(span) | KeySource::KeyField(span)) = self.key?;
        Some(self.value_at(span))
    }

    /// Returns the value of the consumer's `key_field`, if that is the message's key.
    pub fn key_field_value(&self) -> Option<&[u8]> {
        match self.key? {
            KeySource::KeyField(span) => Some(self.value_at(span)),
            KeySource::Envelope(_) => None,
        }
    }

    /// Returns the epoch of the layout that routed the message, or 0 if it has none.
    pub fn epoch(&self) -> u64 {
        let stamp = self.reserved(envelope::EPOCH).and_then(|stamp| str::from_utf8(stamp).ok());
        stamp.and_then(|stamp| stamp.parse().ok()).unwrap_or(0)
    }

    /// Returns the value of an envelope field.
    pub fn reserved(&self, name: &str) -> Option<&[u8]> {
        self.find_last(self.envelope_spans(), name).map(|span| self.value_at(span))
    }

    /// Returns the value of the application's last field with this name.
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.find_last(self.application_spans(), name).map(|span| self.value_at(span))
    }

    /// Returns the names and values of the reserved fields (protocol: "Message envelope").
    pub fn envelope(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.envelope_spans().iter().map(|span| (self.name_at(*span), self.value_at(*span)))
    }

    /// Returns the names and values of the application's fields, in the order in which they were published.
    pub fn fields(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        self.application_spans().iter().map(|span| (self.name_at(*span), self.value_at(*span)))
    }

    fn envelope_spans(&self) -> &[FieldSpan] {
        &self.spans[..self.envelope_len]
    }

    fn application_spans(&self) -> &[FieldSpan] {
        &self.spans[self.envelope_len..]
    }

    fn find_last(&self, spans: &[FieldSpan], name: &str) -> Option<FieldSpan> {
        spans.iter().copied().rfind(|span| self.name_at(*span) == name.as_bytes())
    }

    fn name_at(&self, span: FieldSpan) -> &[u8] {
        &self.bytes[span.name_start..span.value_start]
    }

    fn value_at(&self, span: FieldSpan) -> &[u8] {
        &self.bytes[span.value_start..span.end]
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
