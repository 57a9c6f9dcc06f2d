//! The one list of a group's problems.

use serde::{Deserialize, Serialize};

use crate::monitoring::FieldText;
use crate::open_enum::open_enum;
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
    /// A few words for lists, such as "3 keys are failing". It starts with a capital and has no full stop.
    pub title: String,
    /// One sentence, with a capital and a full stop. Relative times count from the response.
    pub detail: String,
    /// The first thing to do. Absent if there is nothing to do but wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<NextStep>,
    /// The commonest error of a `FAILING` problem's keys: up to 512 bytes of untrusted text. It needs the
    /// `MESSAGES` role, and health never has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub common_error: Option<String>,
    /// For `REDIS_MEMORY`, the first 256 bytes of the key that has most of the group's backlog. It needs
    /// the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// For `BEHIND`, the first 256 bytes of the name of the tenant that has the most waiting messages. It
    /// needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<FieldText>,
    /// When it started, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The latest time at which it ends, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

impl Problem {
    /// Creates a problem that has no member, next step or times.
    #[must_use]
    pub fn new(
        kind: ProblemKind,
        severity: Severity,
        shards: ShardSet,
        title: impl Into<String>,
        detail: impl Into<String>,
    ) -> Self {
        Problem {
            kind,
            severity,
            shards,
            member_id: None,
            title: title.into(),
            detail: detail.into(),
            next_step: None,
            common_error: None,
            key: None,
            tenant: None,
            since: None,
            until: None,
        }
    }

    /// Sets the next step. See [`NextStep::text`] for the form of `text`.
    #[must_use]
    pub fn with_next_step(self, text: impl Into<String>, action: Action) -> Self {
        Problem { next_step: Some(NextStep::new(text, action)), ..self }
    }

    /// Returns whether it concerns the given member.
    #[must_use]
    pub fn is_about(&self, member_id: &str) -> bool {
        self.member_id.as_deref() == Some(member_id)
    }

    /// Returns whether it is about a Redis node, and so is also among the `memoryProblems` of a list.
    #[must_use]
    pub fn is_about_node(&self) -> bool {
        self.kind == ProblemKind::RedisMemory && self.shards.is_empty()
    }

    /// Returns whether its severity is `ERROR`, which makes the group degraded.
    #[must_use]
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

/// Starts `text` with a capital, as titles, details and steps do.
#[must_use]
pub fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).collect()
}

/// Turns a clause into a [detail](Problem::detail), with a capital and a full stop.
#[must_use]
pub fn sentence(clause: &str) -> String {
    format!("{}.", capitalized(clause.trim_end_matches('.')))
}

/// The first thing to do about a [`Problem`].
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NextStep {
    /// One short instruction, such as "Fix the cause of the error". It starts with a capital, has no full
    /// stop, and names no `rsc` command.
    pub text: String,
    /// The view or change that helps. The CLI prints it as a command, and the console as a button or a link.
    pub action: Action,
}

impl NextStep {
    /// Creates a step.
    #[must_use]
    pub fn new(text: impl Into<String>, action: Action) -> Self {
        NextStep { text: text.into(), action }
    }
}

open_enum! {
    /// A view or a change that belongs to a [`NextStep`]. It applies to the problem's group or stream.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(tag = "type", rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum Action {
        /// Shows the blocked and busy keys, with their errors.
        ShowKeys,
        /// Shows the members.
        ShowMembers,
        /// Shows the lag of each shard.
        ShowLag,
        /// Shows the dead letters.
        ShowDeadLetters,
        /// Shows the stream's resizes, and the groups that they wait for.
        ShowResize,
        /// Shows the coordinator's health, with what fills Redis.
        ShowHealth,
        /// Checks Redis and the configuration with `rsc doctor`.
        RunDoctor,
        /// Resumes the paused shards.
        Resume,
        /// Seeks all shards of the group.
        Seek {
            /// The latest time from which a replay covers the messages in question.
            to: Timestamp,
        },
        /// Cancels the running seek.
        CancelSeek,
        /// Recreates missing shards and Redis consumer groups.
        RepairShards,
        /// Changes the stream's retention.
        SetRetention,
        /// Resizes the stream.
        #[serde(rename_all = "camelCase")]
        Resize {
            /// The suggested number of shards.
            shard_count: u32,
        },
        /// Rolls a resize back.
        #[serde(rename_all = "camelCase")]
        RollBack {
            /// The group's migration.
            resharding_id: String,
        },
        /// Evicts a member.
        #[serde(rename_all = "camelCase")]
        Evict {
            /// The member.
            member_id: String,
        },
        /// Removes a Redis consumer group of the stream, with its position.
        #[serde(rename_all = "camelCase")]
        RemoveFromRedis {
            /// The Redis consumer group, which the coordinator does not manage.
            consumer_group: String,
        },
    }
    other: serde_json::Map<String, serde_json::Value>
}

open_enum! {
    /// How urgent a [`Problem`] is, most urgent first.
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
}

open_enum! {
    /// The kinds of [`Problem`], in the order in which those of one severity are listed.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum ProblemKind {
        /// A Redis node with keys of the stream is full, is being filled by the group, or may evict those
        /// keys. With `shards`, the group's backlog or dead letters have nearly filled those. Without them,
        /// a warning is listed after the group's other warnings.
        RedisMemory,
        /// A Redis master would lose messages in a crash or a restart, or has lately lost metadata. Only
        /// health lists this.
        RedisPersistence,
        /// This deployment's Redis users can reach another deployment in database 0. Only health lists this.
        RedisIsolation,
        /// Shards refuse new messages, because the group's backlog or dead letters would fill Redis.
        ShardFull,
        /// The metadata cannot be read or written, so the group rejects heartbeats. As a warning, only the
        /// stream's settings cannot be read.
        Unavailable,
        /// The shards could not be sampled recently.
        SampleStale,
        /// A shard's stream or Redis consumer group does not exist.
        ShardMissing,
        /// Messages were removed from a shard before they were acknowledged.
        Trimmed,
        /// A removed shard has messages that no member will read.
        Stranded,
        /// A member has no free handler, or a shard's oldest message waits for no known reason.
        Stalled,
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
        /// Handlers keep declining the messages of many keys, or a message that holds up other keys.
        Declining,
        /// Consumers report keys whose handler keeps failing. Some keys may always do so, so it comes late.
        Failing,
        /// The dead-letter stream has messages.
        DeadLetters,
        /// A resize is running.
        Resizing,
        /// Newer messages wait for those from before a resize.
        KeyOrderWait,
        /// Shards are moving between members.
        Rebalancing,
    }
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
