//! Strict query string parsing.
//!
//! Unknown parameters are rejected: ignoring `?dryRun=true`, for example, would make a real change.

use std::collections::BTreeMap;

use actix_web::HttpRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rsc_protocol::first_chars;
use rsc_protocol::monitoring::{EntryId, FieldText};
use url::form_urlencoded;

use crate::config::MASK;
use crate::http::error::ApiError;
use crate::http::route_spec::{LOGIN, RouteSpec};

/// Maximum length of client input in an error message.
const MAX_ECHOED_CHARS: usize = 50;
/// Default page size.
pub(crate) const DEFAULT_LIMIT: usize = 100;
/// Maximum page size.
pub(crate) const MAX_LIMIT: usize = 1000;

/// The parameters of one request.
#[derive(Debug)]
pub(crate) struct Query(BTreeMap<&'static str, String>);

impl Query {
    /// Parses the query string against the parameters of the request's route.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, ApiError> {
        match RouteSpec::of(request) {
            Some(&RouteSpec { name, query: Some(known), .. }) => {
                Query::read(request.query_string(), known, name == LOGIN)
            }
            _ => Ok(Query(BTreeMap::new())),
        }
    }

    /// If `is_secret` is set, errors do not echo the input.
    fn read(text: &str, known: &[&'static str], is_secret: bool) -> Result<Self, ApiError> {
        let mut parameters = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            let Some(name) = known.iter().copied().find(|known| *known == name) else {
                let accepted = match known {
                    [] => "none".to_owned(),
                    known => known.join(", "),
                };
                let name = if is_secret { MASK } else { first_chars(&name, MAX_ECHOED_CHARS) };
                return Err(ApiError::invalid(format!(
                    "unknown query parameter {name:?}: this route takes {accepted}"
                )));
            };
            if parameters.insert(name, value.into_owned()).is_some() {
                return Err(ApiError::invalid(format!("query parameter {name} was sent twice")));
            }
        }
        Ok(Query(parameters))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the message key from the `key` or the `keyBase64` parameter.
    pub(crate) fn key(&self) -> Result<Option<FieldText>, ApiError> {
        match (self.get("key"), self.get("keyBase64")) {
            (None, None) => Ok(None),
            (Some(text), None) => Ok(Some(FieldText(text.into()))),
            // A key is message data, so the error does not echo it.
            (None, Some(encoded)) => match STANDARD.decode(encoded) {
                Ok(key) => Ok(Some(FieldText(key))),
                Err(_) => Err(ApiError::invalid("keyBase64 is not standard base64 with padding")),
            },
            (Some(_), Some(_)) => Err(ApiError::invalid("key and keyBase64 cannot be combined")),
        }
    }

    /// Parses an optional parameter as `true` or `false`.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        let parse = |text: &str| text.parse().map_err(|_| invalid_parameter(name, text, "true or false"));
        self.get(name).map(parse).transpose()
    }

    /// Parses an optional parameter as a stream entry ID.
    pub(crate) fn entry_id(&self, name: &str) -> Result<Option<EntryId>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        text.parse()
            .map(Some)
            .map_err(|_| invalid_parameter(name, text, "a stream entry ID such as 1700000000000-0"))
    }

    /// Returns the page size from the `limit` parameter.
    pub(crate) fn limit(&self) -> Result<usize, ApiError> {
        Ok(self.optional_limit()?.unwrap_or(DEFAULT_LIMIT))
    }

    /// Returns the `limit` parameter of a route that is not paged by default.
    pub(crate) fn optional_limit(&self) -> Result<Option<usize>, ApiError> {
        self.count("limit")
    }

    /// Parses an optional parameter as a number of list items.
    pub(crate) fn count(&self, name: &str) -> Result<Option<usize>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let limit = parse_unsigned(text).filter(|limit| (1..=MAX_LIMIT).contains(limit));
        limit
            .map(Some)
            .ok_or_else(|| invalid_parameter(name, text, &format!("a whole number from 1 to {MAX_LIMIT}")))
    }
}

/// Parses a decimal number without sign, whitespace or leading zeros.
pub(crate) fn parse_unsigned<T: std::str::FromStr>(text: &str) -> Option<T> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if is_plain { text.parse().ok() } else { None }
}

pub(crate) fn invalid_parameter(name: &str, text: &str, expected: &str) -> ApiError {
    ApiError::invalid(format!("{name} is {:?}: expected {expected}", first_chars(text, MAX_ECHOED_CHARS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, known: &[&'static str]) -> Result<Query, ApiError> {
        Query::read(text, known, false)
    }

    #[test]
    fn rejects_unknown_and_duplicate_parameters() {
        let query = parse("from=%28&limit=5", &["from", "limit", "to"]).unwrap();
        assert_eq!((query.get("from"), query.get("to"), query.limit().unwrap()), (Some("("), None, 5));
        for (text, expected) in [
            ("x=1", "unknown query parameter \"x\": this route takes from, limit"),
            ("FROM=1", "unknown query parameter \"FROM\""),
            ("from=1&from=1", "from was sent twice"),
            ("&=", "unknown query parameter \"\""),
            ("%FF=1", "unknown query parameter"),
        ] {
            let error = parse(text, &["from", "limit"]).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = parse("x", &[]).unwrap_err().to_string();
        assert!(error.contains("this route takes none"), "{error}");
        let long = parse(&"x".repeat(9000), &[]).unwrap_err().to_string();
        assert!(long.len() < 300, "{long}");
    }

    #[test]
    fn validates_limit() {
        let limit = |text: &str| parse(text, &["limit"]).unwrap().limit().ok();
        assert_eq!((limit(""), limit("limit=1"), limit("limit=1000")), (Some(100), Some(1), Some(1000)));
        for text in ["", "0", "1001", "-1", "+5", "5.0", "1e2", " 5", "05", "all", "99999999999999999999999"]
        {
            assert_eq!(limit(&format!("limit={text}")), None, "{text}");
        }
    }
}
