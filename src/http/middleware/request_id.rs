//! Accepts or generates the `X-Request-Id` header.

use actix_web::http::header::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// A request extension that holds the request ID.
pub(crate) struct RequestId(pub(crate) String);

const MAX_LENGTH: usize = 128;

/// Returns the caller's request ID if it is safe for headers and logs, or else a random UUID.
pub(crate) fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(&X_REQUEST_ID).and_then(|value| value.to_str().ok());
    match given {
        Some(id)
            if (1..=MAX_LENGTH).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) =>
        {
            id.to_owned()
        }
        _ => uuid::Uuid::new_v4().to_string(),
    }
}

pub(crate) fn header_value(id: &str) -> Option<HeaderValue> {
    HeaderValue::from_str(id).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_for(value: &[u8]) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(X_REQUEST_ID, HeaderValue::from_bytes(value).unwrap());
        request_id(&headers)
    }

    #[test]
    fn accepts_only_visible_ascii() {
        let longest = "x".repeat(128);
        for id in ["a", "req-1/2;{}\"", &longest] {
            assert_eq!(id_for(id.as_bytes()), id);
        }
        for id in [&b""[..], b"a b", b"a\tb", "é".as_bytes(), "x".repeat(129).as_bytes()] {
            let generated = id_for(id);
            assert!(uuid::Uuid::parse_str(&generated).is_ok(), "{id:?}: {generated}");
        }
        assert_ne!(request_id(&HeaderMap::new()), request_id(&HeaderMap::new()));
        assert!(header_value(&longest).is_some());
    }
}
