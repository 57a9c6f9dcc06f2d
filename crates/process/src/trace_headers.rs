//! Reads the W3C Trace Context headers of a request.

use actix_web::http::header::HeaderMap;

/// The trace context that a request carries. Its values have not been validated.
#[derive(Debug, PartialEq, Eq)]
pub struct TraceHeaders<'a> {
    /// The value of `traceparent`.
    pub parent: &'a str,
    /// The values of all `tracestate` headers as one list (RFC 9110, section 5.3). It may be empty.
    pub state: String,
}

impl<'a> TraceHeaders<'a> {
    /// Returns `None` unless there is exactly one `traceparent`, because that header is not a list.
    #[must_use]
    pub fn read(headers: &'a HeaderMap) -> Option<Self> {
        let mut parents = headers.get_all("traceparent");
        let parent = parents.next()?.to_str().ok()?;
        if parents.next().is_some() {
            return None;
        }
        let states = headers.get_all("tracestate").filter_map(|value| value.to_str().ok());
        let states: Vec<&str> = states.filter(|state| !state.is_empty()).collect();
        Some(TraceHeaders { parent, state: states.join(",") })
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn joins_states_in_order_and_rejects_two_parents() {
        let mut headers = HeaderMap::new();
        let lines = [("tracestate", "a=1"), ("traceparent", "p"), ("tracestate", ""), ("tracestate", "b=2")];
        for (name, value) in lines {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let expected = TraceHeaders { parent: "p", state: "a=1,b=2".to_owned() };
        assert_eq!(TraceHeaders::read(&headers), Some(expected));

        headers.append(HeaderName::from_static("traceparent"), HeaderValue::from_static("q"));
        assert_eq!(TraceHeaders::read(&headers), None);
    }
}
