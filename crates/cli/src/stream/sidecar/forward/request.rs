//! The body and headers of a forwarded message. `docs/reference/sidecar.openapi.json` describes them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rsc_client::consumer::Message;
use rsc_protocol::FencingToken;
use serde::Serialize;

/// The longest `tracestate` that the W3C asks every system to accept. A server rejects a request
/// whose headers are too long.
const MAX_TRACESTATE_BYTES: usize = 512;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Body<'a> {
    id: &'a str,
    /// `None` if the message has no key, or the key is not UTF-8.
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    shard: u32,
    deliveries: u64,
    /// At most 2^53 (protocol: "Validation"), so JavaScript reads it exactly.
    fencing_token: Option<FencingToken>,
    fields: BTreeMap<Cow<'a, str>, &'a str>,
    binary_fields: BTreeMap<Cow<'a, str>, String>,
}

impl<'a> Body<'a> {
    pub(super) fn new(message: &'a Message) -> Self {
        let key = message.key().and_then(|key| str::from_utf8(key).ok());
        let mut body = Body {
            id: message.id(),
            key,
            key_base64: message.key().filter(|_| key.is_none()).map(|key| BASE64_STANDARD.encode(key)),
            shard: message.shard(),
            deliveries: message.delivery_count(),
            fencing_token: message.fencing_token(),
            fields: BTreeMap::new(),
            binary_fields: BTreeMap::new(),
        };
        for (name, value) in message.fields() {
            body.set_field(name, value);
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

/// Returns the valid parts of a trace context as headers. An invalid one must not fail its message.
pub(super) fn trace_headers<'a>(
    parent: Option<&'a str>,
    state: Option<&'a str>,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    let parent = parent.filter(|parent| is_traceparent(parent));
    let state = state.filter(|state| parent.is_some() && is_tracestate(state));
    [("traceparent", parent), ("tracestate", state)]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
}

fn is_traceparent(text: &str) -> bool {
    let parts: Vec<&str> = text.splitn(4, '-').collect();
    let [version, trace_id, span_id, flags] = parts[..] else { return false };
    let is_hex = |part: &str, digits: usize| {
        part.len() == digits && part.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_id = |part: &str, digits: usize| is_hex(part, digits) && part.bytes().any(|digit| digit != b'0');
    is_hex(version, 2) && version != "ff" && is_id(trace_id, 32) && is_id(span_id, 16) && is_hex(flags, 2)
}

fn is_tracestate(text: &str) -> bool {
    text.len() <= MAX_TRACESTATE_BYTES && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_an_invalid_trace_context() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let count = |parent: &str, state: &str| trace_headers(Some(parent), Some(state)).count();
        assert_eq!(count(valid, "a=b"), 2);
        for state in ["a=b\r\nx-admin: 1", "a=\u{e9}", &"a".repeat(513)] {
            assert_eq!(count(valid, state), 1, "{state}");
        }
        for parent in [
            String::new(),
            valid.to_uppercase(),
            format!("{valid}\r\nx-admin: 1"),
            valid.replacen("00", "ff", 1),
            valid.replace("b7ad6b7169203331", "0000000000000000"),
        ] {
            assert_eq!(count(&parent, "a=b"), 0, "{parent}");
        }
    }
}
