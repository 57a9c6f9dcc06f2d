//! Checks a W3C trace context. An invalid one is ignored, and never fails its message.

/// The longest `tracestate` that the W3C asks every system to accept. A server rejects a request
/// whose headers are too long.
const MAX_TRACESTATE_BYTES: usize = 512;

/// The values of the `traceparent` and `tracestate` headers.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TraceContext<'a> {
    pub(super) parent: &'a str,
    pub(super) state: Option<&'a str>,
}

/// Returns the `traceparent` if it is valid, and with it the `tracestate` if that is valid too.
pub(super) fn validate<'a>(parent: Option<&'a str>, state: Option<&'a str>) -> Option<TraceContext<'a>> {
    let parent = parent.filter(|parent| is_traceparent(parent))?;
    Some(TraceContext { parent, state: state.and_then(shorten).filter(|state| is_tracestate(state)) })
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

/// Drops whole entries from the end of a `tracestate` until it fits.
fn shorten(mut state: &str) -> Option<&str> {
    while state.len() > MAX_TRACESTATE_BYTES {
        state = state.rsplit_once(',')?.0.trim_end();
    }
    Some(state)
}

fn is_tracestate(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_an_invalid_trace_context() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(
            validate(Some(valid), Some("a=b")),
            Some(TraceContext { parent: valid, state: Some("a=b") })
        );
        let too_long = format!("a=b,\tc=d,e={}", "f".repeat(510));
        assert_eq!(validate(Some(valid), Some(&too_long)).unwrap().state, Some("a=b,\tc=d"));
        for state in ["a=b\r\nx-admin: 1", "a=\u{e9}", &"a".repeat(513)] {
            assert_eq!(
                validate(Some(valid), Some(state)),
                Some(TraceContext { parent: valid, state: None }),
                "{state}"
            );
        }
        for parent in [
            String::new(),
            valid.to_uppercase(),
            format!("{valid}\r\nx-admin: 1"),
            valid.replacen("00", "ff", 1),
            valid.replace("b7ad6b7169203331", "0000000000000000"),
        ] {
            assert_eq!(validate(Some(&parent), Some("a=b")), None, "{parent}");
        }
    }
}
