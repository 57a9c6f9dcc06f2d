//! A consumer group's metadata.

use std::collections::BTreeMap;

use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::controls::Controls;
pub use rsc_protocol::diagnostics::{Correction, CorrectionParty, HoldCause};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{Epoch, FencingToken, GroupKey, MetadataVersion, ShardSet, StoreRevision, Timestamp};
use serde::{Deserialize, Serialize};

use super::member::Member;
use super::member_map::{Members, Targets, with_targets};
use super::migration::Migration;
use super::ordering::KeyOrder;
use super::warning::Warning;
use crate::config::Settings;

/// The routing lease assumed for metadata without `maxRoutingCacheTtlMs`, in milliseconds.
pub const ASSUMED_ROUTING_CACHE_TTL_MS: u64 = 30_000;

/// The complete metadata of one consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The stream prefix and group name.
    pub key: GroupKey,
    /// Incremented by every write that changes more than leases.
    pub store_revision: StoreRevision,
    /// Incremented when the membership or the read set changes.
    pub group_epoch: Epoch,
    /// The group epoch for which the target was computed.
    pub assignment_epoch: Epoch,
    /// Incremented by every change that a client can observe.
    pub metadata_version: MetadataVersion,
    /// A random value that changes with `metadata_version`. Empty if another implementation wrote
    /// the group.
    pub metadata_token: String,
    /// The cached result of [`Group::derived_state`].
    pub state: GroupState,
    /// The number of shards that producers route to.
    pub shard_count: u32,
    /// Live and recently terminated members.
    pub members: Members,
    /// The target assignment of each assignable member.
    pub targets: Targets,
    /// Shards that cannot be granted because a former owner may still read them.
    pub holds: Vec<Hold>,
    /// The last fencing token issued for each shard.
    pub fencing_tokens: foldhash::HashMap<u32, FencingToken>,
    /// Blocks all grants while readers may exist that have no hold: the members of a deleted group
    /// with the same name, or parties whose holds exceeded the size limit.
    pub grants_from: Option<Timestamp>,
    /// The longest member lease that any instance issues. `None` if another implementation wrote
    /// the group. Read it through [`Group::longest_lease_ms`].
    pub longest_lease: Option<LongestLease>,
    /// The group's own timing, its pauses and its running seek.
    pub controls: Controls,
    /// The layout and the watermark.
    pub ordering: KeyOrder,
    /// How often the stored times were moved back to follow the Redis clock.
    pub clock_resets: u32,
    /// Whether shard streams are still being created. Members cannot join until then.
    pub provisioning_pending: bool,
    /// The longest routing lease a producer may still have, in milliseconds.
    pub max_routing_cache_ttl_ms: u64,
    /// The limit on new routing leases. Defaults to `max_routing_cache_ttl_ms`.
    pub routing_cap: Option<RoutingCap>,
    /// Running and recently finished migrations, by id.
    pub migrations: BTreeMap<String, Migration>,
    /// Migration entries that could not be decoded, preserved verbatim.
    pub foreign_migrations: serde_json::Map<String, serde_json::Value>,
    /// The id of the running migration.
    pub active_resharding_id: Option<String>,
    /// The active metadata correction.
    pub metadata_correction: Option<Correction>,
    /// Incarnations that started a correction and have not synchronised since.
    pub correction_initiators: Vec<CorrectionInitiator>,
    /// When the penalty for corrections that clients started decays to zero (protocol: "Progress").
    pub correction_penalty_until: Option<Timestamp>,
    /// Warnings about misbehaving consumers. Diagnostic only.
    pub warnings: Vec<Warning>,
    /// When the group was created.
    pub created_at: Timestamp,
    /// The time of the last write. Only a clock reset lowers it.
    pub updated_at: Timestamp,
    /// Unrecognised fields, preserved verbatim.
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// The limit on how long producers may cache routing (protocol: "Producer routing").
///
/// After the cap is lowered, `maxRoutingCacheTtlMs` follows once all longer leases have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutingCap {
    /// The maximum routing lease, in milliseconds.
    pub cache_ttl_ms: u64,
    /// When the cap was set.
    pub since: Timestamp,
}

/// The longest member lease in use, so that instances with shorter leases can wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LongestLease {
    /// The lease duration in milliseconds.
    pub ttl_ms: u64,
    /// When this value was stored.
    pub since: Timestamp,
}

/// Blocks new grants of a shard while a former owner may still read it (protocol: "Shard holds").
///
/// A hold never revokes the shard from its current owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hold {
    /// The shard.
    pub shard_index: u32,
    /// The member whose incarnation may be reading.
    pub member_id: String,
    /// The incarnation, if the client sends an `instanceId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The incarnation's last applied sequence. Only a newer request can lift the hold early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Why it was set.
    pub cause: HoldCause,
    /// The earliest expiry time; see [`Group::hold_end`].
    pub until: Timestamp,
    /// When the hold was set.
    #[serde(default)]
    pub since: Timestamp,
    /// Whether the hold is extended with the member's lease while the member still reports the
    /// shard. Only corrections set this, and the rebalance timeout bounds it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_lease: bool,
}

/// An incarnation whose report started or restarted a correction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CorrectionInitiator {
    /// The member.
    pub member_id: String,
    /// The incarnation, if the client sends an `instanceId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// When it started the correction.
    pub started_at: Timestamp,
}

impl Group {
    /// The live members, by id.
    pub fn live_members(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.members.iter().filter(|(_, member)| member.is_live())
    }

    pub(crate) fn is_live(&self, member_id: &str) -> bool {
        self.members.get(member_id).is_some_and(Member::is_live)
    }

    /// Returns the longest lease that a client of this group can have, in milliseconds.
    #[must_use]
    pub fn longest_lease_ms(&self, settings: &Settings) -> u64 {
        let stored = self.longest_lease.filter(|_| !mutant!(LongestLeaseIgnored));
        let own = self.controls.member_lease_ttl_ms.unwrap_or(settings.member_lease_ttl_ms);
        stored.map_or(0, |longest| longest.ttl_ms).max(own)
    }

    /// The target of a member; empty when it has none.
    #[must_use]
    pub fn target(&self, member_id: &str) -> ShardSet {
        self.targets.get(member_id).cloned().unwrap_or_default()
    }

    /// Maps each owned shard to the live member that owns it.
    #[must_use]
    pub fn owners(&self) -> BTreeMap<u32, &str> {
        self.live_members()
            .flat_map(|(id, member)| {
                member.ownership().iter().map(|shard| (shard, id.as_str())).collect::<Vec<_>>()
            })
            .collect()
    }

    /// Returns the `instanceId` of a member's accepted incarnation, if it has one.
    #[must_use]
    pub fn instance_id_of(&self, member_id: &str) -> Option<&str> {
        self.members.get(member_id)?.instance_id.as_deref()
    }

    /// Returns whether a hold blocks new grants of `shard` at `now`.
    #[must_use]
    pub fn is_on_hold(&self, shard: u32, now: Timestamp) -> bool {
        self.holds.iter().any(|hold| hold.shard_index == shard && self.is_hold_active(hold, now))
    }

    /// Returns whether `hold` is in force at `now`.
    ///
    /// A hold that follows a lease lasts while its member is live, even past the stored lease end:
    /// expiry may be suspended because the clock jumped.
    pub(crate) fn is_hold_active(&self, hold: &Hold, now: Timestamp) -> bool {
        self.hold_end(hold) > now || self.lease_followed_by(hold).is_some()
    }

    /// Returns when `hold` expires, including any extension by its member's lease.
    #[must_use]
    pub fn hold_end(&self, hold: &Hold) -> Timestamp {
        let lease_end = self.lease_followed_by(hold).map(|member| member.lease.member_lease_expires_at);
        lease_end.map_or(hold.until, |lease_end| hold.until.max(lease_end))
    }

    /// Returns the member whose lease currently extends `hold`.
    pub(crate) fn lease_followed_by(&self, hold: &Hold) -> Option<&Member> {
        self.members.get(&hold.member_id).filter(|member| {
            !mutant!(HoldsDoNotFollowLease)
                && hold.follows_lease
                && member.is_live()
                && member.lease.divergent_shards.contains(hold.shard_index)
        })
    }

    /// Computes the group state (protocol: "Group lifecycle").
    ///
    /// The group is `STABLE` when every live member reports exactly its target and owns nothing
    /// else.
    #[must_use]
    pub fn derived_state(&self) -> GroupState {
        if self.live_members().next().is_none() {
            return GroupState::Empty;
        }
        if self.assignment_epoch < self.group_epoch {
            return GroupState::Assigning;
        }
        let converged = with_targets(self.live_members(), &self.targets).all(|(_, member, target)| {
            let reads_target = target.map_or(member.current.is_empty(), |target| member.current == *target);
            reads_target && member.revoking.is_empty() && !member.owns_beyond_target(target)
        });
        if converged { GroupState::Stable } else { GroupState::Reconciling }
    }

    /// Builds the producer routing, limiting `cache_ttl_ms` to the routing cap.
    #[must_use]
    pub fn routing(&self, cache_ttl_ms: u64) -> ProducerRouting {
        let version = self.metadata_version;
        let ttl_ms = cache_ttl_ms.min(self.routing_cap_ms());
        ProducerRouting {
            layout: self.ordering.layout,
            fenced: self.ordering.fenced,
            ..ProducerRouting::new(&self.key, self.shard_count, version, &self.metadata_token, ttl_ms)
        }
    }

    /// Returns the longest routing lease that may be issued now, in milliseconds.
    #[must_use]
    pub fn routing_cap_ms(&self) -> u64 {
        self.routing_cap.map_or(self.max_routing_cache_ttl_ms, |cap| cap.cache_ttl_ms)
    }

    /// Builds the group summary for the HTTP API.
    #[must_use]
    pub fn response(&self) -> GroupResponse {
        let target_sizes = self.targets.iter().map(|(id, target)| (id.clone(), target.len()));
        let current_sizes = self.live_members().map(|(id, member)| (id.clone(), member.current.len()));
        GroupResponse {
            stream_prefix: self.key.stream_prefix().to_owned(),
            consumer_group: self.key.consumer_group().to_owned(),
            state: self.state,
            group_epoch: self.group_epoch,
            assignment_epoch: self.assignment_epoch,
            metadata_version: self.metadata_version,
            shard_count: self.shard_count,
            active_migration: self.active_resharding_id.clone(),
            target_assignment_summary: target_sizes.collect(),
            current_assignment_summary: current_sizes.collect(),
            metadata_token: self.metadata_token.clone(),
            store_revision: self.store_revision,
            live_members: self.live_members().count(),
            healthy: true,
            metadata_sync_in_progress: self.metadata_correction.is_some(),
            error_code: None,
            message: None,
            warnings: Vec::new(),
            controls: self.controls.clone(),
            flow: None,
            problems: Vec::new(),
            retention: None,
            removal: None,
            start_position: None,
            confirm_with: None,
            dry_run: false,
            created_at: self.created_at,
            updated_at: self.updated_at,
        }
    }

    /// Returns whether a metadata correction is active.
    pub(crate) fn is_correcting(&self) -> bool {
        self.metadata_correction.is_some()
    }

    /// Returns the start time of the active correction, which also identifies it.
    pub(crate) fn correction_started_at(&self) -> Option<Timestamp> {
        self.metadata_correction.as_ref().map(|correction| correction.requested_at)
    }

    /// Returns whether the targets partition the unpaused shards among the assignable members.
    pub(crate) fn has_valid_targets(&self) -> bool {
        let read_set = self.read_set();
        let paused = self.paused_shards();
        // Hot path: use a bitmap instead of a set.
        let mut seen = vec![false; read_set.end()];
        let mut members = 0;
        let mut shards = 0;
        // Members and targets are both sorted by id.
        let mut targets = self.targets.iter();
        for (id, _) in self.members.iter().filter(|(_, member)| member.state.is_assignable()) {
            let Some((_, target)) = targets.next().filter(|(key, _)| *key == id) else { return false };
            members += 1;
            for shard in target.iter() {
                let slot = usize::try_from(shard).ok().and_then(|shard| seen.get_mut(shard));
                match slot {
                    Some(seen) if !*seen && read_set.contains(shard) && !paused.contains(shard) => {
                        *seen = true
                    }
                    _ => return false,
                }
                shards += 1;
            }
        }
        targets.next().is_none() && (members == 0 || shards + paused.len() == read_set.len())
    }

    /// Clears the `unconfirmed` markers that a change of the targets has made outdated.
    pub(crate) fn clear_confirmed_grants(&mut self) {
        for (id, member) in self.members.iter_mut().filter(|(_, member)| member.unconfirmed.is_some()) {
            let target = self.targets.get(id);
            if target.is_none_or(|target| member.iter_unconfirmed(target).next().is_none()) {
                member.unconfirmed = None;
            }
        }
    }
}
