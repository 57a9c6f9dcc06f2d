//! The one list of a group's problems (protocol: "Problems").

use serde::{Deserialize, Serialize};

use crate::monitoring::FieldText;
use crate::{ShardSet, Timestamp};

/// Something that keeps a group from processing all of its messages promptly.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// The kind of problem.
    pub kind: ProblemKind,
    /// How urgent it is.
    pub severity: Severity,
    /// The affected shards. Empty for a problem of the whole group.
    pub shards: ShardSet,
    /// The member concerned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<String>,
    /// Human-readable description. Relative times count from the response.
    pub message: String,
    /// The remedy. Absent if there is nothing to do but wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The commonest error of a `FAILING` problem's keys: up to 512 bytes of untrusted text. It needs the
    /// `MESSAGES` role, and health never has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub common_error: Option<String>,
    /// For `REDIS_FILLING_UP`, the first 256 bytes of the key that has most of the group's backlog. It needs
    /// the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// When it started, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The latest time at which it ends, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

impl Problem {
    /// Creates a problem that has no member, hint or times.
    #[must_use]
    pub fn new(kind: ProblemKind, severity: Severity, shards: ShardSet, message: String) -> Self {
        Problem {
            kind,
            severity,
            shards,
            member_id: None,
            message,
            hint: None,
            common_error: None,
            key: None,
            since: None,
            until: None,
        }
    }

    /// Adds the remedy.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Problem { hint: Some(hint.into()), ..self }
    }

    /// Returns whether it concerns the given member.
    #[must_use]
    pub fn is_about(&self, member_id: &str) -> bool {
        self.member_id.as_deref() == Some(member_id)
    }

    /// Returns whether its severity is `ERROR`, which makes the group degraded.
    #[must_use]
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

/// How urgent a [`Problem`] is, most urgent first.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Severity {
    /// Messages are lost or do not flow, or the coordinator cannot tell.
    Error,
    /// Messages flow, but the group needs attention.
    Warning,
    /// It is intended, or ends by itself.
    Info,
}

/// The kinds of [`Problem`], in the order in which those of one severity are listed.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ProblemKind {
    /// The metadata cannot be read or written, so the group rejects heartbeats.
    Unavailable,
    /// The shards could not be sampled recently.
    SampleStale,
    /// A shard's stream or Redis consumer group does not exist.
    ShardMissing,
    /// Messages were removed from a shard before they were acknowledged.
    Trimmed,
    /// A removed shard has messages that no member will read.
    Stranded,
    /// Consumers report keys whose handler keeps failing.
    Failing,
    /// A shard's oldest message is not acknowledged, and its owner reports no reason.
    Stalled,
    /// A Redis node with keys of the stream is close to `maxmemory`.
    RedisFillingUp,
    /// A consumer breaks the protocol, which waiting will not fix.
    MemberMisbehaving,
    /// A member has sent no heartbeat for half a lease.
    MemberSilent,
    /// Redis lost writes, and members are being resynchronised.
    Correction,
    /// Shards are unassigned while their cursors are moved.
    Seeking,
    /// An operator paused shards.
    Paused,
    /// No member is available to read the shards.
    NoConsumer,
    /// A consumer group is not draining a shard that is being removed.
    ResizeBlocked,
    /// A message is older than the stall timeout, for example because of a long job or too much load.
    Behind,
    /// The dead-letter stream has messages.
    DeadLetters,
    /// A resize is running.
    Resizing,
    /// Newer messages wait for those from before a resize.
    KeyOrderWait,
    /// Shards are moving between members.
    Rebalancing,
}

/// The problems of one group, in a response about several.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupProblems {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// The first ten problems, most serious first.
    pub problems: Vec<Problem>,
}

impl GroupProblems {
    /// Takes the problems out of group summaries, leaving out the groups that have none.
    #[must_use]
    pub fn of(groups: Vec<crate::admin::GroupResponse>) -> Vec<Self> {
        let affected = groups.into_iter().filter(|group| !group.problems.is_empty());
        affected
            .map(|group| GroupProblems {
                stream_prefix: group.stream_prefix,
                consumer_group: group.consumer_group,
                problems: group.problems,
            })
            .collect()
    }
}
