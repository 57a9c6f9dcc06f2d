//! Why a record was not published, or perhaps was.

use thiserror::Error;

/// Why a record was not published, or perhaps was: what happened, to what, and what to do.
///
/// [`may_be_published`](PublishError::may_be_published) tells whether publishing it again may make a second one;
/// [`is_retryable`](PublishError::is_retryable) whether publishing it again may help.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// What was known of the routing is too old to be used, and no coordinator could be asked (protocol 11).
    #[error(
        "stream {stream}: no valid routing ({reason}): not published; publish again once a coordinator tells routing"
    )]
    RoutingExpired {
        /// The stream prefix.
        stream: String,
        /// What the last request for routing came to.
        reason: String,
    },
    /// The same, and the coordinator refuses for good: the group does not exist, or the user may not read it.
    #[error("stream {stream}: no routing ({reason}): not published")]
    RoutingRejected {
        /// The stream prefix.
        stream: String,
        /// What the coordinator said.
        reason: String,
    },
    /// The stream has been scaled to no shards (protocol 7).
    #[error("stream {stream} has no shards: not published; scale it up first")]
    NoShards {
        /// The stream prefix.
        stream: String,
    },
    /// The shard's key does not exist, also not by routing that was asked for afterwards (`NOMKSTREAM`).
    #[error(
        "{stream_key} does not exist ({reason}): not published; if it was deleted, see rsc doctor: shard.missing"
    )]
    StaleRoute {
        /// The shard's stream.
        stream_key: String,
        /// What is known of it.
        reason: String,
    },
    /// The shard holds as many records as [`capacity`](super::ProducerBuilder::capacity) allows.
    #[error(
        "{stream_key} holds {length} of {capacity} allowed records: not published; wait until consumers' records are trimmed or deleted"
    )]
    StreamFull {
        /// The shard's stream.
        stream_key: String,
        /// How many records it holds.
        length: u64,
        /// How many it may hold.
        capacity: u64,
    },
    /// Redis has reached `maxmemory`.
    #[error("{stream_key}: {message}: not published; give Redis more memory, or remove data")]
    OutOfMemory {
        /// The shard's stream.
        stream_key: String,
        /// Redis' words.
        message: String,
    },
    /// The record is larger than [`largest_record`](super::ProducerBuilder::largest_record), or has more fields than one
    /// command takes.
    #[error("the record has {size} {unit}, of {max} allowed: not published; make it smaller")]
    TooLarge {
        /// How much it has.
        size: usize,
        /// How much it may have.
        max: usize,
        /// Of what: `bytes` or `fields`.
        unit: &'static str,
    },
    /// The record has no fields.
    #[error("the record has no fields, which Redis takes for no entry: not published; give it one")]
    NoFields,
    /// Redis refused it and has written nothing: `WRONGTYPE`, `NOPERM`, `READONLY`, `CLUSTERDOWN` …
    #[error("{stream_key}: Redis refused with {message}: not published")]
    Rejected {
        /// The shard's stream.
        stream_key: String,
        /// The first word of Redis' answer.
        code: String,
        /// All of it, with what to do about it where that is known.
        message: String,
    },
    /// Redis could not be reached, and the record certainly was not sent.
    #[error("{stream_key}: {reason}: not published; publish it again once Redis is there")]
    Unavailable {
        /// The shard's stream.
        stream_key: String,
        /// What is wrong.
        reason: String,
    },
    /// The record was sent, and no answer came: it may be in the stream or not. The producer never sends it again by itself.
    #[error(
        "{stream_key}: {reason}: the record may be published or not; publishing it again may make a second one"
    )]
    Indeterminate {
        /// The shard's stream.
        stream_key: String,
        /// What is wrong.
        reason: String,
    },
    /// The producer was closed.
    #[error("the producer was closed: not published")]
    Closed,
}

impl PublishError {
    /// Whether the record may be in the stream all the same: publishing it again may make a second one. `false`: it
    /// certainly is not, and will not come later.
    #[must_use]
    pub fn may_be_published(&self) -> bool {
        matches!(self, PublishError::Indeterminate { .. })
    }

    /// Whether publishing the same record again may succeed without a person changing something first.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            PublishError::RoutingExpired { .. }
            | PublishError::StreamFull { .. }
            | PublishError::OutOfMemory { .. }
            | PublishError::Unavailable { .. }
            | PublishError::Indeterminate { .. } => true,
            PublishError::Rejected { code, .. } => is_transient(code),
            PublishError::RoutingRejected { .. }
            | PublishError::NoShards { .. }
            | PublishError::StaleRoute { .. }
            | PublishError::TooLarge { .. }
            | PublishError::NoFields
            | PublishError::Closed => false,
        }
    }

    /// The label of the metric.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            PublishError::RoutingExpired { .. } => "routing_expired",
            PublishError::RoutingRejected { .. } => "routing_refused",
            PublishError::NoShards { .. } => "no_shards",
            PublishError::StaleRoute { .. } => "stale_route",
            PublishError::StreamFull { .. } => "stream_full",
            PublishError::OutOfMemory { .. } => "out_of_memory",
            PublishError::TooLarge { .. } => "too_large",
            PublishError::NoFields => "no_fields",
            PublishError::Rejected { .. } => "refused",
            PublishError::Unavailable { .. } => "unavailable",
            PublishError::Indeterminate { .. } => "unknown",
            PublishError::Closed => "closed",
        }
    }
}

/// Whether a refusal tells of a state that servers leave by themselves.
pub(super) fn is_transient(code: &str) -> bool {
    matches!(
        code,
        "LOADING"
            | "READONLY"
            | "MASTERDOWN"
            | "CLUSTERDOWN"
            | "TRYAGAIN"
            | "NOREPLICAS"
            | "BUSY"
            | "MOVED"
            | "ASK"
    )
}
