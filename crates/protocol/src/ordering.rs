//! Key order across changes of the shard count (protocol: "Key order").

use serde::{Deserialize, Serialize};

use crate::ShardSet;
use crate::heartbeat::MAX_COUNTER;
pub use crate::key_watermark::{HeldKey, KeyWatermark};

/// The highest shard count that stored data may contain. It is above any configurable limit, but
/// small enough to allocate.
pub const MAX_SHARD_COUNT: u32 = 1 << 20;

/// With a group's name, the field of a shard's fence that identifies the consumer that may
/// acknowledge for that group (protocol: "Fenced acknowledgements").
pub const OWNER_FIELD_PREFIX: &str = "owner:";

/// Lua source that defines `raise_fence`, for the scripts of producers and coordinators.
pub const RAISE_FENCE_LUA: &str = include_str!("raise_fence.lua");

/// The script that appends a batch of messages to a shard. `publish.lua` describes its interface.
pub const PUBLISH_LUA: &str = concat!(include_str!("raise_fence.lua"), include_str!("publish.lua"));

/// [`PUBLISH_LUA`] for a batch that may be sent several times. `receipt.lua` describes its interface.
pub const PUBLISH_ONCE_LUA: &str = concat!(
    include_str!("raise_fence.lua"),
    "local function append()\n",
    include_str!("publish.lua"),
    "end\n",
    include_str!("receipt.lua")
);

/// [`PUBLISH_LUA`] for a redrive, which also appends to a full shard (protocol: "Full shards").
pub const REDRIVE_LUA: &str =
    concat!(include_str!("raise_fence.lua"), include_str!("redrive.lua"), include_str!("publish.lua"));

/// The status in a reply of [`PUBLISH_LUA`] or [`PUBLISH_ONCE_LUA`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishStatus {
    /// All messages were written.
    Ok,
    /// The shard fence has a newer layout.
    Fenced,
    /// The shard is marked as full (protocol: "Full shards").
    Full,
    /// The shard fence is not a hash.
    BadFence,
    /// The shard does not exist.
    NoStream,
    /// The outbox's marker does not allow the batch (protocol: "Outbox markers").
    Marker,
    /// Redis rejected a message.
    Error,
    /// The receipt was created, or the batch was cancelled.
    Empty,
    /// The receipt does not exist.
    NoReceipt,
    /// The receipt has no reply for this batch.
    NoReply,
}

impl PublishStatus {
    /// Returns the status that a script has named.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "OK" => Some(Self::Ok),
            "FENCED" => Some(Self::Fenced),
            "FULL" => Some(Self::Full),
            "BAD_FENCE" => Some(Self::BadFence),
            "NO_STREAM" => Some(Self::NoStream),
            "MARKER" => Some(Self::Marker),
            "ERROR" => Some(Self::Error),
            "EMPTY" => Some(Self::Empty),
            "NO_RECEIPT" => Some(Self::NoReceipt),
            "NO_REPLY" => Some(Self::NoReply),
            _ => None,
        }
    }
}

/// The most fields that a message may have in [`PUBLISH_LUA`], because Lua cannot unpack more than
/// about 8,000 values. The envelope may add a few more.
pub const MAX_PUBLISH_FIELDS: usize = 3_900;

/// How a stream maps keys to shards between two resizes.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardLayout {
    /// The routing epoch. Every later layout of the stream has a higher one.
    pub epoch: u64,
    /// The number of shards that producers route to.
    pub shard_count: u32,
    /// The shard count of the preceding layout.
    pub previous_shard_count: u32,
}

impl ShardLayout {
    /// Returns the layout with the lowest epoch, which needs no shard fence to be raised first.
    #[must_use]
    pub fn initial(shard_count: u32) -> Self {
        ShardLayout { epoch: 1, shard_count, previous_shard_count: shard_count }
    }

    /// Returns whether the numbers are in range. Check this for every layout read from Redis.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (1..=MAX_COUNTER).contains(&self.epoch)
            && self.shard_count.max(self.previous_shard_count) <= MAX_SHARD_COUNT
    }
}

/// Why a whole group waits after a resize, and not only its held keys.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WaitCause {
    /// The older messages have more keys than can be held.
    TooManyKeys,
    /// There are more older messages than the coordinator can remember.
    TooManyMessages,
    /// An older message has no `rsc-key`.
    MessageWithoutKey,
    /// The coordinator has not found the older messages' keys yet. It does not look for them while
    /// the group has no active member. Unknown causes are also read as this one.
    #[serde(other)]
    NotScanned,
}

impl WaitCause {
    /// Returns a clause that can follow "because".
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            WaitCause::TooManyKeys => "too many keys have older messages",
            WaitCause::TooManyMessages => "there are too many older messages",
            WaitCause::MessageWithoutKey => "an older message has no key",
            WaitCause::NotScanned => "the keys of the older messages are not known yet",
        }
    }
}

/// Response of `GET /monitoring/streams/{p}/groups/{g}/ordering`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OrderStatus {
    /// The highest epoch whose messages the group may process.
    pub watermark: u64,
    /// The epoch of the oldest resize that the group has not passed; `null` unless it is waiting.
    pub next_epoch: Option<u64>,
    /// The number of keys whose newer messages wait while other keys continue.
    #[serde(default)]
    pub held_key_count: usize,
    /// Why the newer messages of all keys wait; `null` if only held keys wait, or nothing does.
    #[serde(default)]
    pub wait_cause: Option<WaitCause>,
    /// Whether the group has an active member. Without one, a wait does not end.
    pub has_consumers: bool,
    /// The shards that hold back the watermark, in index order. Cached for one second.
    pub waiting_for: Vec<BlockingShard>,
    /// Removed shards that the group reads again, after a seek or because it is new.
    pub replaying: ShardSet,
}

/// A shard whose older messages must be acknowledged before the group processes newer ones.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockingShard {
    /// The shard.
    pub shard_index: u32,
    /// The active member that owns it.
    pub owner: Option<String>,
    /// Whether it is paused or seeking.
    pub paused: bool,
    /// Undelivered and pending messages from before the resize.
    pub remaining: u64,
    /// Whether `remaining` is only a lower bound.
    pub remaining_is_at_least: bool,
}

/// Body of `POST /streams/{p}/groups/{g}/give-up-order`. Unknown fields are rejected.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GiveUpOrderRequest {
    /// The expected `nextEpoch`. Set it so that a repeated request cannot apply to a second resize.
    #[serde(default)]
    pub epoch: Option<u64>,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Return the effect without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Response of `POST /streams/{p}/groups/{g}/give-up-order`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GiveUpOrderResponse {
    /// Whether this is only a plan.
    pub dry_run: bool,
    /// The watermark before the request.
    pub previous_watermark: u64,
    /// The new watermark: the epoch of the resize whose order is given up.
    pub epoch: u64,
    /// Whether there is a later resize, for which the group may still wait.
    pub has_later_resize: bool,
    /// The shards whose remaining messages can now be overtaken.
    pub overtaken: Vec<BlockingShard>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<crate::plan::Confirmation>>,
}
