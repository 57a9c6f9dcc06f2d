//! The stored requests that a shard's owner carries out (protocol: "Requests").

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::monitoring::EntryId;

/// The field of a mailbox that lists the requests.
pub const REQUESTS_FIELD: &str = "requests";
/// The most bytes in a mailbox's field `requests`, which lists them separated by spaces. A longer one is ignored.
pub const MAX_REQUESTS_BYTES: usize = 64 * 1_024;
/// No text in base64 looks like this, because the length of one is a multiple of four.
const CANCEL_SUFFIX: &str = ":cancel";

/// A request to a shard's owner. Its text identifies it, so storing it twice changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRequest {
    /// `retry:<id>:<attempts>` makes a message due now.
    Retry {
        /// The message.
        id: EntryId,
        /// Its delivery count when the request arrived. The request has no effect after a further attempt.
        attempts: u64,
    },
    /// `message:<id>:<requester>` dead-letters one message without another attempt. The requester is in base64.
    Skip {
        /// The message.
        id: EntryId,
        /// The name for the dead letter's error.
        requester: String,
    },
    /// `skip:<last ID>:<key>:<requester>` or `discard:<last ID>:<key>`, with the texts in base64.
    /// Either ends with `:cancel` if it [cancels](BacklogRequest::cancels_call).
    SkipBacklog(BacklogRequest),
}

/// A request to finish a key's messages without an attempt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BacklogRequest {
    /// The whole key.
    pub key: Vec<u8>,
    /// The shard's last ID when the request was made. Later messages are handled as usual.
    pub last_id: EntryId,
    /// The way in which the messages are finished.
    pub disposal: Disposal,
    /// Whether a running call is cancelled, if it has one of the messages and no other key.
    pub cancels_call: bool,
}

/// The way to finish the messages of a [`BacklogRequest`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disposal {
    /// They are dead-lettered.
    DeadLetter {
        /// The name for the dead letters' error.
        requester: String,
    },
    /// They are only acknowledged.
    Discard,
}

/// The text is not a request that this version knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidRequest;

impl BacklogRequest {
    /// Returns whether the request applies to the message `id`, which has this key.
    #[must_use]
    pub fn covers(&self, id: EntryId, key: Option<&[u8]>) -> bool {
        id <= self.last_id && key == Some(self.key.as_slice())
    }
}

/// Parses a stored list, the oldest request first. Invalid entries are left out.
#[must_use]
pub fn parse_requests(list: &str) -> Vec<KeyRequest> {
    if list.len() > MAX_REQUESTS_BYTES {
        return Vec::new();
    }
    // An entry is removed by its text, so one that is written in another way could never end.
    let parse = |text: &str| text.parse().ok().filter(|request: &KeyRequest| request.to_string() == text);
    list.split(' ').filter_map(parse).collect()
}

impl fmt::Display for KeyRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyRequest::Retry { id, attempts } => write!(formatter, "retry:{id}:{attempts}"),
            KeyRequest::Skip { id, requester } => {
                write!(formatter, "message:{id}:{}", STANDARD.encode(requester))
            }
            KeyRequest::SkipBacklog(BacklogRequest { key, last_id, disposal, cancels_call }) => {
                let suffix = if *cancels_call { CANCEL_SUFFIX } else { "" };
                let key = STANDARD.encode(key);
                match disposal {
                    Disposal::DeadLetter { requester } => {
                        write!(formatter, "skip:{last_id}:{key}:{}{suffix}", STANDARD.encode(requester))
                    }
                    Disposal::Discard => write!(formatter, "discard:{last_id}:{key}{suffix}"),
                }
            }
        }
    }
}

impl FromStr for KeyRequest {
    type Err = InvalidRequest;

    fn from_str(text: &str) -> Result<Self, InvalidRequest> {
        let parse_id = |id: &str| id.parse().map_err(|_| InvalidRequest);
        let decode = |text: &str| STANDARD.decode(text).map_err(|_| InvalidRequest);
        let decode_text = |text: &str| String::from_utf8(decode(text)?).map_err(|_| InvalidRequest);
        let cancels_call = text.ends_with(CANCEL_SUFFIX);
        let text = text.strip_suffix(CANCEL_SUFFIX).unwrap_or(text);
        let backlog = |last_id, key, disposal| {
            Ok(KeyRequest::SkipBacklog(BacklogRequest {
                key: decode(key)?,
                last_id: parse_id(last_id)?,
                disposal,
                cancels_call,
            }))
        };
        match text.split(':').collect::<Vec<_>>()[..] {
            ["retry", id, attempts] if !cancels_call => Ok(KeyRequest::Retry {
                id: parse_id(id)?,
                attempts: attempts.parse().map_err(|_| InvalidRequest)?,
            }),
            ["message", id, requester] if !cancels_call => {
                Ok(KeyRequest::Skip { id: parse_id(id)?, requester: decode_text(requester)? })
            }
            ["skip", last_id, key, requester] => {
                backlog(last_id, key, Disposal::DeadLetter { requester: decode_text(requester)? })
            }
            ["discard", last_id, key] => backlog(last_id, key, Disposal::Discard),
            _ => Err(InvalidRequest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_keeps_only_the_entries_that_can_be_removed_by_their_text() {
        let valid = [
            "retry:5-1:3",
            "skip:7-0:/yA6:YW5u",
            "discard:7-0:YQ==",
            "message:7-0:YW5u",
            "skip:7-0:YQ==:YW5u:cancel",
            "discard:7-0:YQ==:cancel",
        ];
        let list = format!("{} retry:05-1:3 retry:5-1:3:cancel pause:1-0 discard:7-0:! ", valid.join(" "));
        let requests = parse_requests(&list);
        assert_eq!(requests.iter().map(KeyRequest::to_string).collect::<Vec<_>>(), valid);
        let KeyRequest::SkipBacklog(backlog) = &requests[1] else { panic!("{requests:?}") };
        assert_eq!(backlog.key, b"\xff :");
    }
}
