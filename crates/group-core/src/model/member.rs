//! A group member and its lease.

use std::collections::BTreeMap;

use rsc_protocol::admin::MemberState;
pub use rsc_protocol::diagnostics::Termination;
use rsc_protocol::{Epoch, MetadataVersion, RevokingState, ShardProgress, ShardSet, Timestamp};
use serde::{Deserialize, Serialize};

use super::group::Correction;
use crate::config::millis;

/// A logical consumer and the state of its accepted incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The display name.
    pub member_name: Option<String>,
    /// The lifecycle state.
    pub state: MemberState,
    /// The accepted incarnation's `instanceId`; `None` for a client that sends none.
    pub instance_id: Option<String>,
    /// Earlier incarnations, oldest first.
    pub superseded: Vec<Superseded>,
    /// The `requestId` of the accepted join. Detects duplicates from clients without an
    /// `instanceId`.
    pub join_request_id: String,
    /// The metadata version after the join. Requests with an older version predate this
    /// incarnation.
    pub join_metadata_version: MetadataVersion,
    /// Whether this incarnation has sent a heartbeat since joining.
    pub has_heartbeat: bool,
    /// Whether this incarnation has ever reported an owned or revoking shard.
    pub reported_ownership: bool,
    /// Whether this incarnation's heartbeats have `watermark`, so that it keeps key order.
    pub keeps_order: bool,
    /// Whether this incarnation last reported that a coordinator holds its will.
    pub has_will: bool,
    /// The shards the member last reported reading.
    pub current: ShardSet,
    /// The shards granted to the member and not yet released.
    pub granted: BTreeMap<u32, Grant>,
    /// The shards on which the member last reported draining in-flight work.
    pub revoking: BTreeMap<u32, Revoking>,
    /// The rebalance timeout sent to the member, in milliseconds.
    pub rebalance_timeout_ms: u64,
    /// The rebalance timeout that this incarnation has requested, up to the coordinator's limit.
    pub requested_rebalance_timeout_ms: Option<u64>,
    /// When the member is fenced unless it has released all shards outside its target.
    pub rebalance_deadline_at: Option<Timestamp>,
    /// Set while the member has grants that it does not report.
    pub unconfirmed: Option<UnconfirmedGrants>,
    /// When the member became `EXPIRED` or `FENCED`.
    pub terminated_at: Option<Timestamp>,
    /// Why the member was terminated.
    pub termination: Option<Termination>,
    /// The target when the member was terminated or started leaving. Preferred if it rejoins.
    pub former_target: ShardSet,
    /// The fields that change with every heartbeat.
    pub lease: LeaseState,
    /// Unrecognised fields, preserved verbatim.
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// A member's frequently changing fields.
///
/// Stored separately in the hash field `live:<memberId>`, so that a steady heartbeat does not
/// rewrite the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LeaseState {
    /// When the last heartbeat was applied.
    pub last_heartbeat_at: Timestamp,
    /// When the lease expires. Only a clock reset lowers it.
    pub member_lease_expires_at: Timestamp,
    /// The lease duration in milliseconds. The member receives [`crate::advertised_lease_ms`].
    pub member_lease_ttl_ms: u64,
    /// The highest sequence applied from the accepted incarnation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The version the member last reported.
    pub metadata_version: MetadataVersion,
    /// The member's total number of workers.
    pub runtime_max_concurrency: u32,
    /// The number of busy workers.
    pub active_consumer_workers: u32,
    /// The last reported read positions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shard_progress: Vec<ShardProgress>,
    /// The assignment epoch last sent to the member.
    pub member_epoch: Epoch,
    /// The highest issued epoch that this incarnation has reported back.
    pub confirmed_member_epoch: Epoch,
    /// The `requestedAt` of the last correction in which the member synchronised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub synchronised_in_correction: Option<Timestamp>,
    /// The metadata version last sent to the member during a correction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_version: Option<MetadataVersion>,
    /// The token sent with `sent_version`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_token: Option<String>,
    /// The `requestedAt` of the correction in which `sent_version` was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_in_correction: Option<Timestamp>,
    /// Shards in the member's last report that are on hold for it, because it does not own them
    /// according to Redis.
    #[serde(skip_serializing_if = "ShardSet::is_empty")]
    pub divergent_shards: ShardSet,
}

impl LeaseState {
    pub(crate) fn to_json(&self) -> Option<String> {
        // Runs for every heartbeat, so avoid growing the buffer.
        let mut json = Vec::with_capacity(320 + 192 * self.shard_progress.len());
        serde_json::to_writer(&mut json, self).ok()?;
        String::from_utf8(json).ok()
    }
}

/// Permission for a member to read a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The version at which the shard was granted. Older reports cannot release it.
    pub metadata_version: MetadataVersion,
    /// Whether a later response omitted the shard, which instructs the member to release it.
    pub revoked: bool,
}

/// Marks a member that does not report shards it was granted. Diagnostic only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnconfirmedGrants {
    /// When the condition started.
    pub since: Timestamp,
    /// Whether the history already shows these shards being released and granted again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub logged: bool,
}

/// The reported progress of releasing a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revoking {
    /// The reported state.
    pub state: RevokingState,
    /// The number of unacknowledged messages.
    pub in_flight: u64,
}

/// An incarnation that another one replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Superseded {
    /// Its `instanceId`.
    pub instance_id: String,
    /// When it was replaced.
    pub superseded_at: Timestamp,
}

impl Member {
    /// Returns every shard the member may be using: current, granted or revoking.
    #[must_use]
    pub fn ownership(&self) -> ShardSet {
        let mut shards = self.current.clone();
        shards.extend(self.granted.keys().copied());
        shards.extend(self.revoking.keys().copied());
        shards
    }

    /// Iterates over [`Member::ownership`] without allocating. May yield duplicates.
    pub(crate) fn iter_ownership(&self) -> impl Iterator<Item = u32> + '_ {
        self.current.iter().chain(self.granted.keys().copied()).chain(self.revoking.keys().copied())
    }

    /// Returns whether `shard` is in [`Member::ownership`].
    #[must_use]
    pub fn owns(&self, shard: u32) -> bool {
        self.current.contains(shard)
            || self.granted.contains_key(&shard)
            || self.revoking.contains_key(&shard)
    }

    /// Returns the grant version of an owned shard, or `Some(0)` if it is owned without a grant.
    #[must_use]
    pub fn granted_at_version(&self, shard: u32) -> Option<MetadataVersion> {
        let granted = self.granted.get(&shard).map(|grant| grant.metadata_version);
        granted.or_else(|| self.owns(shard).then_some(MetadataVersion(0)))
    }

    /// Returns whether the member owns no shards.
    #[must_use]
    pub fn owns_nothing(&self) -> bool {
        self.current.is_empty() && self.granted.is_empty() && self.revoking.is_empty()
    }

    /// Returns whether the member is neither expired nor fenced.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.state.is_live()
    }

    /// Returns whether the member left voluntarily.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.termination == Some(Termination::Left)
    }

    pub(crate) fn clear_ownership(&mut self) {
        self.current = ShardSet::new();
        self.granted.clear();
        self.revoking.clear();
        self.rebalance_deadline_at = None;
        self.unconfirmed = None;
        self.lease.shard_progress = Vec::new();
        self.lease.divergent_shards = ShardSet::new();
    }

    /// Returns the shards of `target` that are granted and not revoked, but not reported.
    #[must_use]
    pub fn unconfirmed_grants(&self, target: &ShardSet) -> ShardSet {
        self.iter_unconfirmed(target).collect()
    }

    pub(crate) fn iter_unconfirmed<'m>(&'m self, target: &'m ShardSet) -> impl Iterator<Item = u32> + 'm {
        let granted = self.granted.iter().filter(|(_, grant)| !grant.revoked).map(|(shard, _)| *shard);
        granted.filter(|shard| {
            !self.current.contains(*shard) && !self.revoking.contains_key(shard) && target.contains(*shard)
        })
    }

    /// Returns whether the member owns a shard outside `target`.
    pub(crate) fn owns_beyond_target(&self, target: Option<&ShardSet>) -> bool {
        // Fast path for a converged member.
        if let Some(target) = target
            && self.revoking.is_empty()
            && self.current == *target
            && self.granted.keys().copied().eq(target.iter())
        {
            return false;
        }
        self.iter_ownership().any(|shard| !target.is_some_and(|target| target.contains(shard)))
    }

    /// Returns how long the member has to release shards or to synchronise, in milliseconds.
    pub(crate) fn timeout_ms(&self) -> i64 {
        millis(self.rebalance_timeout_ms.max(self.lease.member_lease_ttl_ms))
    }

    pub(crate) fn update_rebalance_deadline(
        &mut self,
        target: Option<&ShardSet>,
        now: Timestamp,
        restart: bool,
    ) {
        let must_release = self.is_live() && self.owns_beyond_target(target);
        if !must_release {
            self.rebalance_deadline_at = None;
        } else if self.rebalance_deadline_at.is_none() || restart {
            self.rebalance_deadline_at = Some(now.plus(self.timeout_ms()));
        }
    }

    pub(crate) fn has_synchronised(&self, correction: &Correction) -> bool {
        self.lease.synchronised_in_correction == Some(correction.requested_at)
    }
}
