//! The inputs and outputs of the state machine.

use std::sync::Arc;

use rsc_protocol::admin::MemberState;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, MetadataVersion, ShardSet, Status, Timestamp};

use super::error::CommandError;
use super::event::{DecisionStats, Transition};
use crate::codec::write::Write;
use crate::config::Settings;
use crate::model::controls::ControlChange;
use crate::model::group::Group;
use crate::model::migration::MigrationStep;
use crate::model::ordering::WatermarkRaise;
use crate::model::warning::{Anomaly, Warning};

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum Command {
    /// A heartbeat that has passed [`HeartbeatRequest::check`].
    Heartbeat {
        /// The member id from the URL path.
        path_member_id: String,
        /// The body.
        request: Arc<HeartbeatRequest>,
    },
    /// Enforces deadlines without any other input.
    Tick,
    /// The coordinator found stored metadata older than its own last commit.
    LostWrites {
        /// The metadata version of that commit.
        observed_metadata_version: MetadataVersion,
        /// The longest member lease that the group had before the loss, in milliseconds.
        longest_lease_ms: u64,
    },
    /// All shard streams have been created, so members may join.
    Provisioned,
    /// Stores warnings produced by an [`AnomalyTracker`](crate::AnomalyTracker).
    Warn(Vec<Warning>),
    /// Evicts a member at an operator's request.
    Evict {
        /// The member.
        member_id: String,
    },
    /// An incarnation's last will has reported the end of its process.
    ProcessEnded {
        /// The member.
        member_id: String,
        /// The incarnation, which need not be the accepted one.
        instance_id: String,
    },
    /// Changes the group's timing, pauses or seek.
    Control(Box<ControlChange>),
    /// Applies an eviction or a control only if the group is still as its plan has shown.
    Confirmed {
        /// The plan that the operator has confirmed.
        plan: Box<PlanLimit>,
        /// The command.
        command: Box<Command>,
    },
    /// Lets the group process the messages of later layouts.
    RaiseWatermark(Box<WatermarkRaise>),
    /// Applies one migration step.
    Migrate {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: MigrationStep,
    },
}

/// The inputs to a decision other than the group and the commands.
#[derive(Clone, Debug)]
pub struct Context {
    /// Redis `TIME`. May be earlier than the group's `updated_at` (protocol: "Clocks").
    pub now: Timestamp,
    /// Timing and limits.
    pub settings: Settings,
    /// False during the instance's expiry grace period, which suspends expiry, timeout fencing and
    /// pruning.
    pub may_expire: bool,
    /// False for one lease after a Redis clock jump. Suspends grants, keeps corrections open and
    /// restarts waits for routing leases.
    pub may_grant: bool,
    /// False while replicas lag. Suspends grants, and the rebalance for a new member.
    pub replicas_in_sync: bool,
    /// A fresh random token, used if the metadata version changes.
    pub metadata_token: String,
    /// How long this instance has used its current routing lease setting, in milliseconds.
    pub routing_ttl_age_ms: u64,
    /// Skips scans of all members before this time. `None` is always safe.
    ///
    /// Must come from [`Group::idle_until`] on the result of an earlier decision, with only lease
    /// renewals since.
    pub idle_until: Option<Timestamp>,
}

/// The result of a batch of commands.
///
/// The caller must persist `write` before it sends any reply or long poll response.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The resulting state.
    pub group: Group,
    /// The change to persist, if any.
    pub write: Option<Write>,
    /// One reply per command, in order.
    pub replies: Vec<Reply>,
    /// Responses to the long polls that this batch completed.
    pub long_poll_responses: Vec<HeartbeatResponse>,
    /// Events for the log and the group history.
    pub transitions: Vec<Transition>,
    /// Client misbehaviour, to be passed to an [`AnomalyTracker`](crate::AnomalyTracker).
    pub anomalies: Vec<Anomaly>,
    /// Counters for metrics.
    pub stats: DecisionStats,
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The response to a heartbeat.
    Heartbeat(Box<HeartbeatResponse>),
    /// The result of an eviction.
    Evicted(Evicted),
    /// The command was rejected and had no effect.
    Rejected(CommandError),
    /// The command succeeded.
    Done,
}

/// The result of evicting a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evicted {
    /// The member's state before the eviction.
    pub previous_state: MemberState,
    /// `FENCED`, or the previous state if the member was already terminated.
    pub state: MemberState,
    /// The shards put on hold until the member's lease would have expired.
    pub held: ShardSet,
    /// The number of members that can take over the shards.
    pub remaining_members: usize,
}

/// The intermediate result of a command, converted to a [`Reply`] after the whole batch has run.
pub(crate) enum Outcome {
    /// Respond with the member's assignment in the final state.
    Assignment,
    /// Respond with a status and reason, but no assignment.
    Status(Status, String),
    /// The reply does not depend on the rest of the batch.
    Ready(Reply),
}

impl Outcome {
    pub(crate) fn retry(reason: impl Into<String>) -> Self {
        Outcome::Status(Status::Retry, reason.into())
    }

    pub(crate) fn fenced(reason: impl Into<String>) -> Self {
        Outcome::Status(Status::FencedMemberEpoch, reason.into())
    }
}
