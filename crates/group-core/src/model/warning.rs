//! Warnings about misbehaving consumers. No protocol rule depends on them.

pub use rsc_protocol::history::WarningKind;
use rsc_protocol::{HeartbeatEpoch, ShardSet, Timestamp};
use serde::{Deserialize, Serialize};

use super::group::{Group, Hold, HoldCause};
use crate::config::{Settings, millis};

/// Limits stored warnings, since clients can send arbitrary member ids.
pub const MAX_WARNINGS_PER_KIND: usize = 6;

/// The maximum number of conflicting readers named in a message.
const MAX_LISTED_READERS: usize = 4;

/// Repeated misbehaviour by one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Warning {
    /// The kind of misbehaviour.
    pub kind: WarningKind,
    /// The most recent member id.
    pub member_id: String,
    /// Whether the consumer also used other member ids.
    #[serde(default)]
    pub has_other_ids: bool,
    /// The most recent incarnation, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The reported shards that are in the read set, possibly truncated.
    pub shards: ShardSet,
    /// The number of shards omitted from `shards`.
    #[serde(default)]
    pub more_shards: usize,
    /// The first occurrence.
    pub since: Timestamp,
    /// The last stored occurrence.
    pub last: Timestamp,
    /// A lower bound on the number of occurrences.
    pub times: u64,
}

impl Warning {
    /// Milliseconds until the warning expires; long enough to rejoin and be fenced again.
    pub(crate) fn lifetime(&self, settings: &Settings) -> i64 {
        let lease = settings.member_lease_ttl_ms.max(settings.heartbeat_interval_ms.saturating_mul(4));
        millis(match self.kind {
            WarningKind::NeverDrains => lease.saturating_mul(2).saturating_add(settings.rebalance_timeout_ms),
            _ => lease,
        })
    }

    pub(crate) fn expires_at(&self, settings: &Settings) -> Timestamp {
        self.last.plus(self.lifetime(settings))
    }

    /// Returns whether this misbehaviour keeps recreating `hold`, so that waiting will not help.
    #[must_use]
    pub fn renews(&self, hold: &Hold) -> bool {
        let same_member = hold.member_id == self.member_id;
        match self.kind {
            WarningKind::FencedAgain => {
                same_member || (self.has_other_ids && hold.cause == HoldCause::OwnershipViolation)
            }
            WarningKind::DuplicateId | WarningKind::KeepsJoining => same_member,
            WarningKind::Zombie | WarningKind::NeverDrains => false,
        }
    }

    /// Describes the misbehaviour and its effect on `group`.
    #[must_use]
    pub fn message(&self, group: &Group) -> String {
        let Warning { member_id: id, since, last, times, .. } = self;
        let shards = match self.more_shards {
            _ if self.shards.is_empty() => "nonexistent shards".to_owned(),
            0 => self.shards.describe(),
            more => format!("{}, and {more} more", self.shards.describe()),
        };
        let joins = rsc_protocol::pluralize(*times, "join");
        let times = rsc_protocol::pluralize(*times, "time");
        let other_ids = if self.has_other_ids { ", under this id and others" } else { "" };
        match self.kind {
            WarningKind::KeepsJoining => format!(
                "member {id:?} joins with every heartbeat (memberEpoch 0) instead of sending its assigned epoch ({times} from {since} to {last}), and reports reading {shards}{}",
                self.other_readers(group)
            ),
            WarningKind::NeverDrains => format!(
                "member {id:?} was fenced {times} from {since} to {last} for not releasing shards in time, and may block rebalancing again after each rejoin"
            ),
            WarningKind::Zombie => format!(
                "a process of {id:?} is no longer a member but has not stopped: it was rejected {times} from {since} to {last} and still reports reading {shards}{}",
                self.other_readers(group)
            ),
            WarningKind::FencedAgain => format!(
                "member {id:?} was fenced {times} since {since}{other_ids}, last at {last}, for reporting shards it does not own, and may be reading {shards}{}",
                self.other_readers(group)
            ),
            WarningKind::DuplicateId => format!(
                "member id {id:?} is used by more than one process, or its process is in a crash loop: {joins} from {since} to {last} conflicted with another process"
            ),
        }
    }

    /// Says how to stop the misbehaviour.
    #[must_use]
    pub fn hint(&self) -> String {
        let instance = match &self.instance_id {
            Some(instance_id) => format!(" (instance id {instance_id:?})"),
            None => String::new(),
        };
        let remedy = match self.kind {
            WarningKind::NeverDrains => {
                return format!("check for hung handlers or stop its process{instance}");
            }
            WarningKind::KeepsJoining => format!("stop its process{instance} and fix the client"),
            WarningKind::Zombie | WarningKind::FencedAgain => format!("stop its process{instance}"),
            WarningKind::DuplicateId => {
                format!("give each process a unique member id, or fix the crash{instance}")
            }
        };
        format!("waiting or evicting will not help: {remedy}")
    }

    /// Describes the members that own the reported shards, as a clause to append to the message.
    fn other_readers(&self, group: &Group) -> String {
        // A live member with the zombie's id is a different process.
        let others =
            group.live_members().filter(|(id, _)| self.kind == WarningKind::Zombie || **id != self.member_id);
        let mut shared = others.filter_map(|(id, member)| {
            let shards: ShardSet =
                member.iter_ownership().filter(|shard| self.shards.contains(*shard)).collect();
            (!shards.is_empty()).then(|| format!("{} granted to {id:?}", shards.describe_with_verb()))
        });
        let named: Vec<String> = shared.by_ref().take(MAX_LISTED_READERS).collect();
        if named.is_empty() {
            return String::new();
        }
        let more = if shared.next().is_some() { ", and more to others" } else { "" };
        format!(", while {}{more}, so two consumers may be reading", named.join(", "))
    }
}

/// One occurrence of misbehaviour.
#[derive(Clone, Debug)]
pub struct Anomaly {
    pub(crate) occurrence: Warning,
    /// A zombie's epoch. A client that rejoins properly has a different one each time.
    pub(crate) epoch: Option<HeartbeatEpoch>,
}
