//! Publish errors.

use rsc_redis::{RedisClientError, ServerError};
use thiserror::Error;

use crate::error::RequestError;

/// An error publishing a message.
///
/// Check [`is_retryable`](Self::is_retryable) and [`may_be_published`](Self::may_be_published)
/// before retrying.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The cached routing expired and could not be refreshed.
    #[error("message not published to {stream}: no valid routing{}", suffix(cause.as_deref()))]
    RoutingExpired {
        /// The stream prefix.
        stream: String,
        /// The error from the last routing request, if it failed.
        cause: Option<Box<RequestError>>,
    },
    /// The coordinator permanently rejects routing requests, for example for a deleted stream.
    #[error("message not published to {stream}: {cause}")]
    RoutingRejected {
        /// The stream prefix.
        stream: String,
        /// The coordinator's response.
        cause: Box<RequestError>,
    },
    /// The stream has been scaled to zero shards.
    #[error("message not published to {stream}: the stream has no shards; scale it out first")]
    NoShards {
        /// The stream prefix.
        stream: String,
    },
    /// The shard's key did not exist, and the message could not be rerouted.
    #[error(
        "message not published to {stream_key}: the key does not exist{}; run `rsc doctor`",
        suffix(cause.as_deref())
    )]
    StaleRoute {
        /// The shard's stream key.
        stream_key: String,
        /// The error from the last routing request, if it failed.
        cause: Option<Box<RequestError>>,
    },
    /// The stream's backlog has used up the shard's share of memory, or Redis has reached `maxmemory`.
    #[error("message not published to {stream_key}: {cause}")]
    OutOfMemory {
        /// The shard's stream key.
        stream_key: String,
        /// The error reply.
        cause: Box<ServerError>,
    },
    /// The message exceeds [`max_message_size`](super::ProducerBuilder::max_message_size) or has
    /// too many fields.
    #[error("message not published: it has {size} {unit}, but the limit is {max}")]
    TooLarge {
        /// The actual size.
        size: usize,
        /// The limit.
        max: usize,
        /// Either `bytes` or `fields`.
        unit: &'static str,
    },
    /// The data cannot be serialized as JSON, for example because a map has keys that are not text.
    #[error("message not published: failed to serialize its data: {reason}")]
    InvalidData {
        /// The path to the offending value, and the serializer's error.
        reason: String,
    },
    /// The message has no fields.
    #[error("message not published: it needs data, or one or more fields")]
    NoFields,
    /// A field has the name of an envelope field (protocol: "Message envelope").
    #[error("message not published: the field name {name:?} is reserved")]
    ReservedField {
        /// The field name.
        name: String,
    },
    /// Redis returned an error such as `WRONGTYPE` or `READONLY`.
    #[error("message not published to {stream_key}: {cause}")]
    Rejected {
        /// The shard's stream key.
        stream_key: String,
        /// The error reply.
        cause: Box<ServerError>,
    },
    /// Redis cannot be used with the configured mode, password or certificates, or it denies a required
    /// command.
    #[error("message not published to {stream_key}: {cause}")]
    Misconfigured {
        /// The shard's stream key.
        stream_key: String,
        /// The underlying error.
        cause: Box<RedisClientError>,
    },
    /// Redis is unreachable. The message was not written.
    #[error("message not published to {stream_key}: {cause}")]
    Unavailable {
        /// The shard's stream key.
        stream_key: String,
        /// The underlying error.
        cause: Box<RedisClientError>,
    },
    /// The message was sent, but Redis did not tell in time whether it was written, or has no receipt
    /// for it (protocol: "Idempotent publishing").
    #[error("message may have been published to {stream_key}: {cause}; a retry could duplicate it")]
    Indeterminate {
        /// The shard's stream key.
        stream_key: String,
        /// The underlying error.
        cause: Box<RedisClientError>,
    },
    /// An earlier message with the same key has failed, in this call or in a concurrent one. This one
    /// is retryable if that one is.
    #[error("message not published: an earlier message with its key failed ({cause})")]
    EarlierFailed {
        /// The error of the earlier message.
        cause: Box<PublishError>,
    },
    /// The producer's background task has panicked.
    #[error("message not published: the producer's background task has panicked; start a new producer")]
    TaskFailed,
    /// The producer is closed.
    #[error("message not published: the producer is closed")]
    Closed,
}

fn suffix(cause: Option<&RequestError>) -> String {
    cause.map(|cause| format!(" ({cause})")).unwrap_or_default()
}

impl PublishError {
    /// Returns whether the message may have been written, so that a retry could duplicate it.
    #[must_use]
    pub fn may_be_published(&self) -> bool {
        matches!(self, PublishError::Indeterminate { .. })
    }

    /// Returns whether a retry may succeed without operator intervention.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            PublishError::RoutingExpired { .. }
            | PublishError::OutOfMemory { .. }
            | PublishError::Unavailable { .. }
            | PublishError::Indeterminate { .. } => true,
            PublishError::Rejected { cause, .. } => cause.is_transient(),
            PublishError::EarlierFailed { cause } => cause.is_retryable(),
            PublishError::Misconfigured { .. }
            | PublishError::RoutingRejected { .. }
            | PublishError::NoShards { .. }
            | PublishError::StaleRoute { .. }
            | PublishError::TooLarge { .. }
            | PublishError::InvalidData { .. }
            | PublishError::NoFields
            | PublishError::ReservedField { .. }
            | PublishError::TaskFailed
            | PublishError::Closed => false,
        }
    }

    /// Every value of [`Self::reason`].
    pub(super) const REASONS: [&'static str; 14] = [
        "routing_expired",
        "routing_rejected",
        "no_shards",
        "stale_route",
        "out_of_memory",
        "too_large",
        "invalid_data",
        "no_fields",
        "reserved_field",
        "rejected",
        "unavailable",
        "unknown",
        "earlier_failed",
        "closed",
    ];

    /// Returns the `reason` label for metrics.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            PublishError::RoutingExpired { .. } => "routing_expired",
            PublishError::RoutingRejected { .. } => "routing_rejected",
            PublishError::NoShards { .. } => "no_shards",
            PublishError::StaleRoute { .. } => "stale_route",
            PublishError::OutOfMemory { .. } => "out_of_memory",
            PublishError::TooLarge { .. } => "too_large",
            PublishError::InvalidData { .. } => "invalid_data",
            PublishError::NoFields => "no_fields",
            PublishError::ReservedField { .. } => "reserved_field",
            PublishError::Rejected { .. } | PublishError::Misconfigured { .. } => "rejected",
            PublishError::Unavailable { .. } => "unavailable",
            PublishError::Indeterminate { .. } => "unknown",
            PublishError::EarlierFailed { .. } => "earlier_failed",
            PublishError::TaskFailed | PublishError::Closed => "closed",
        }
    }
}
