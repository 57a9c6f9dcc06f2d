//! The body of a forwarded message. `docs/reference/sidecar.openapi.json` describes it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rsc_client::consumer::Message;
use rsc_protocol::{FencingToken, envelope};
use serde::Serialize;
use serde_json::value::RawValue;

/// Enough for the body of a typical message, apart from its fields.
const METADATA_BYTES: usize = 384;

/// Returns the body for `message`.
pub(super) fn to_json(message: &Message) -> serde_json::Result<Vec<u8>> {
    // A buffer that grows after a large field would copy that field again.
    let field_bytes: usize = message.fields().map(|(name, value)| name.len() + value.len()).sum();
    let mut json = Vec::with_capacity(METADATA_BYTES + field_bytes);
    serde_json::to_writer(&mut json, &Body::new(message))?;
    Ok(json)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Body<'a> {
    id: &'a str,
    entry_id: &'a str,
    /// `None` if the message has no key, or the key is not UTF-8.
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    shard: u32,
    /// RFC 3339.
    published_at: String,
    deliveries: u64,
    /// At most 2^53 (protocol: "Validation"), so JavaScript reads it exactly.
    fencing_token: Option<FencingToken>,
    /// The field `data` with its exact text, if it is a JSON document. Otherwise it is a raw field.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<&'a RawValue>,
    fields: BTreeMap<Cow<'a, str>, &'a str>,
    binary_fields: BTreeMap<Cow<'a, str>, String>,
}

impl<'a> Body<'a> {
    fn new(message: &'a Message) -> Self {
        let key = message.key_text();
        let mut body = Body {
            id: message.id(),
            entry_id: message.entry_id(),
            key,
            key_base64: message.key().filter(|_| key.is_none()).map(|key| BASE64_STANDARD.encode(key)),
            shard: message.shard(),
            published_at: humantime::format_rfc3339_millis(message.published_at()).to_string(),
            deliveries: message.delivery_count(),
            fencing_token: message.fencing_token(),
            data: None,
            fields: BTreeMap::new(),
            binary_fields: BTreeMap::new(),
        };
        for (name, value) in message.fields() {
            body.set_field(name, value);
        }
        body.data = body.fields.get(envelope::DATA).copied().and_then(|text| serde_json::from_str(text).ok());
        if body.data.is_some() {
            body.fields.remove(envelope::DATA);
        }
        body
    }

    /// Replaces any earlier field of this name, so that the last one wins as in [`Message::field`].
    fn set_field(&mut self, name: &'a [u8], value: &'a [u8]) {
        let name = str::from_utf8(name).map_or_else(|_| name.escape_ascii().to_string().into(), Cow::from);
        if let Ok(text) = str::from_utf8(value) {
            self.binary_fields.remove(&name);
            self.fields.insert(name, text);
        } else {
            self.fields.remove(&name);
            self.binary_fields.insert(name, BASE64_STANDARD.encode(value));
        }
    }
}
