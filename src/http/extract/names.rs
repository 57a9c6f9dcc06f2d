//! Extractors for validated path parameters.
//!
//! actix's router decodes paths only partially: it keeps `%2F`, `%25` and `%2B` and replaces
//! invalid UTF-8. Its output cannot be decoded correctly afterwards, so these extractors use the
//! raw path.

use std::future::{Ready, ready};

use actix_web::dev::Payload;
use actix_web::{FromRequest, HttpRequest};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use rsc_protocol::GroupKey;
use rsc_protocol::heartbeat::MAX_SHARD_INDEX;
use rsc_protocol::names::{check_member_id, check_stream_prefix};

use super::query::{invalid_parameter, parse_unsigned};
use crate::http::error::ApiError;

/// The ASCII characters that the URL standard encodes in a path segment.
const ENCODED_IN_SEGMENT: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'/')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'`')
    .add(b'{')
    .add(b'}');

/// The stream prefix in `…/streams/{p}`.
pub(crate) struct StreamPath(pub(crate) String);

/// The group in `…/streams/{p}/groups/{g}`.
#[derive(Debug)]
pub(crate) struct GroupPath(pub(crate) GroupKey);

/// The parameters of `…/streams/{p}/groups/{g}/members/{m}`.
pub(crate) struct MemberPath {
    pub(crate) group: GroupKey,
    pub(crate) member_id: String,
}

/// The parameters of `…/streams/{p}/groups/{g}/migrations/{id}`.
pub(crate) struct MigrationPath {
    pub(crate) group: GroupKey,
    pub(crate) resharding_id: String,
}

/// The parameters of `…/streams/{p}/groups/{g}/shards/{i}`.
pub(crate) struct ShardPath {
    pub(crate) group: GroupKey,
    pub(crate) shard_index: u32,
}

macro_rules! impl_from_request {
    ($extractor:ty, $parse:expr) => {
        impl FromRequest for $extractor {
            type Error = ApiError;
            type Future = Ready<Result<Self, ApiError>>;

            fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
                ready($parse(raw_parameters(request.uri().path())))
            }
        }
    };
}

impl_from_request!(StreamPath, stream);
impl_from_request!(GroupPath, group);
impl_from_request!(MemberPath, member);
impl_from_request!(MigrationPath, migration);
impl_from_request!(ShardPath, shard);

impl StreamPath {
    /// Parses the stream prefix of a request path.
    pub(crate) fn parse(path: &str) -> Result<Self, ApiError> {
        stream(raw_parameters(path))
    }
}

impl GroupPath {
    /// Parses the group of a request path.
    pub(crate) fn parse(path: &str) -> Result<Self, ApiError> {
        group(raw_parameters(path))
    }
}

fn stream(raw: [&str; 3]) -> Result<StreamPath, ApiError> {
    let name = decode("streamPrefix", raw[0])?;
    check_stream_prefix(&name)?;
    Ok(StreamPath(name))
}

fn group(raw: [&str; 3]) -> Result<GroupPath, ApiError> {
    let stream_prefix = decode("streamPrefix", raw[0])?;
    let consumer_group = decode("consumerGroup", raw[1])?;
    Ok(GroupPath(GroupKey::new(stream_prefix, consumer_group)?))
}

fn member(raw: [&str; 3]) -> Result<MemberPath, ApiError> {
    let GroupPath(group) = group(raw)?;
    let member_id = decode("memberId", raw[2])?;
    check_member_id(&member_id)?;
    Ok(MemberPath { group, member_id })
}

fn migration(raw: [&str; 3]) -> Result<MigrationPath, ApiError> {
    let GroupPath(group) = group(raw)?;
    let resharding_id = decode("reshardingId", raw[2])?;
    check_member_id(&resharding_id).map_err(|_| {
        ApiError::invalid("reshardingId in the path is blank, only dots, too long, or has control characters")
    })?;
    Ok(MigrationPath { group, resharding_id })
}

fn shard(raw: [&str; 3]) -> Result<ShardPath, ApiError> {
    let GroupPath(group) = group(raw)?;
    let text = decode("shardIndex", raw[2])?;
    let shard_index = parse_unsigned(&text).filter(|index| *index <= MAX_SHARD_INDEX);
    let shard_index = shard_index.ok_or_else(|| {
        let expected = format!("a whole number from 0 to {MAX_SHARD_INDEX}");
        invalid_parameter("shardIndex in the path", &text, &expected)
    })?;
    Ok(ShardPath { group, shard_index })
}

/// Returns the undecoded parameters of `/coord/v1/[monitoring/]streams/{0}/groups/{1}/<kind>/{2}`.
fn raw_parameters(path: &str) -> [&str; 3] {
    let mut segments = path.split('/').skip(3).peekable();
    segments.next_if(|first| percent_decode_str(first).eq("monitoring".bytes()));
    // Each parameter follows a fixed word, which `nth(1)` skips.
    std::array::from_fn(|_| segments.nth(1).unwrap_or_default())
}

/// Returns the one spelling of `path` that encodes only what it must.
///
/// All spellings reach the same route with the same names, so a caller could otherwise hide a
/// request from anyone who searches a log. A segment that cannot be decoded is kept.
pub(crate) fn canonical_path(path: &str) -> String {
    let canonical = |segment: &str| match decode("path", segment) {
        Ok(name) => utf8_percent_encode(&name, ENCODED_IN_SEGMENT).to_string(),
        Err(_) => segment.to_owned(),
    };
    path.split('/').map(canonical).collect::<Vec<_>>().join("/")
}

/// Percent-decodes one segment. `field` names it in errors.
fn decode(field: &str, segment: &str) -> Result<String, ApiError> {
    if !segment.as_bytes().contains(&b'%') {
        return Ok(segment.to_owned());
    }
    let mut sequences = segment.split('%');
    let mut at = sequences.next().map_or(0, str::len);
    for sequence in sequences {
        let digits = sequence.as_bytes().iter().take(2).filter(|byte| byte.is_ascii_hexdigit());
        if digits.count() != 2 {
            return Err(ApiError::invalid(format!(
                "{field} in the path has a % at byte {at} that is not followed by two hexadecimal \
                 digits; encode % as %25"
            )));
        }
        at += 1 + sequence.len();
    }
    match percent_decode_str(segment).decode_utf8() {
        Ok(name) => Ok(name.into_owned()),
        Err(error) => Err(ApiError::invalid(format!(
            "{field} in the path is not UTF-8 from byte {} after percent-decoding",
            error.valid_up_to()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use percent_encoding::NON_ALPHANUMERIC;

    use super::*;

    #[test]
    fn decodes_exactly_once() {
        for (segment, name) in [
            ("orders", "orders"),
            ("a%2Fb", "a/b"),
            ("a%2fb", "a/b"),
            ("a%252Fb", "a%2Fb"),
            ("%25", "%"),
            ("a+b", "a+b"),
            ("a%2Bb", "a+b"),
            ("a%20b", "a b"),
            ("%23%3F", "#?"),
            ("%2E%2e", ".."),
            ("%EC%A3%BC%EB%AC%B8", "주문"),
            ("%F0%9F%9A%9A", "🚚"),
            ("", ""),
        ] {
            assert_eq!(decode("memberId", segment).unwrap(), name, "{segment}");
        }
    }

    #[test]
    fn reports_invalid_encoding() {
        for (segment, position) in [
            ("%", "byte 0"),
            ("a%", "byte 1"),
            ("a%2", "byte 1"),
            ("a%2G", "byte 1"),
            ("%41%zz", "byte 3"),
            ("%%41", "byte 0"),
            ("a%FF", "not UTF-8 from byte 1"),
            ("%ED%A0%80", "not UTF-8 from byte 0"),
        ] {
            let error = decode("memberId", segment).unwrap_err().to_string();
            assert!(error.contains(position) && error.contains("memberId"), "{segment}: {error}");
        }
    }

    #[test]
    fn extracts_from_admin_and_monitoring_paths() {
        let encoded = |name| utf8_percent_encode(name, NON_ALPHANUMERIC);
        for root in ["/coord/v1/streams", "/coord/v1/monitoring/streams", "/coord/v1/%6Donitoring/streams"] {
            let path = format!(
                "{root}/{}/groups/{}/members/{}/heartbeat",
                encoded("a/b"),
                encoded("c d"),
                encoded("m{1}")
            );
            let found = member(raw_parameters(&path)).unwrap();
            assert_eq!((found.group.stream_prefix(), found.group.consumer_group()), ("a/b", "c d"), "{path}");
            assert_eq!(found.member_id, "m{1}");
            assert_eq!(stream(raw_parameters(&path)).unwrap().0, "a/b");
        }
        assert_eq!(stream(raw_parameters("/coord/v1/streams/monitoring")).unwrap().0, "monitoring");
        let error = group(raw_parameters("/coord/v1/streams//groups/g")).unwrap_err().to_string();
        assert!(error.contains("streamPrefix is blank"), "{error}");
        let error = group(raw_parameters("/coord/v1/streams/p/groups/")).unwrap_err().to_string();
        assert!(error.contains("consumerGroup is blank"), "{error}");
    }
}
