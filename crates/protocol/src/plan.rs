//! Limits a change to what its dry run has shown (protocol: "Confirming a plan").

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Timestamp;
use crate::controls::Position;
use crate::entry_id::EntryId;
use crate::search::MessageRef;

/// For how long a plan that traffic can outgrow can be confirmed, in milliseconds.
pub const PLAN_LIFETIME_MS: u64 = 5 * 60 * 1_000;

/// The request fields that limit the real request to what its dry run has shown. Send all of them unchanged.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Confirmation {
    /// The state that the plan was based on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
    /// The position of a seek, with an age resolved to a time.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Position>,
    /// The start of a new group, with an age resolved to a time.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_position: Option<Position>,
    /// The earliest end of a resize, with a delay resolved to a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deprecated_after: Option<Timestamp>,
    /// The resize whose key order is given up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
}

impl From<PlanLimit> for Box<Confirmation> {
    fn from(plan: PlanLimit) -> Self {
        Box::new(Confirmation { plan: Some(plan), ..Confirmation::default() })
    }
}

/// The basis of a plan, and the most that it destroys. A request beyond it gets `PLAN_OUTDATED`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PlanLimit {
    /// An opaque record of what the plan covers, and of its time.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    #[serde(serialize_with = "encode_basis", deserialize_with = "decode_basis")]
    pub state: PlanBasis,
    /// Whether the plan deletes a group that has live members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_members: bool,
    /// The most unprocessed messages that are given up. Absent if the plan has no exact number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_messages: Option<u64>,
    /// The last ID that is given up in each shard. Absent if the plan also covers later messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ids: Option<BTreeSet<MessageRef>>,
}

/// The record by which a later request tells whether an administrator has changed anything that a plan covers.
///
/// It is sent as one string. A coordinator of another version then finds the plan outdated, whereas it
/// would reject an unknown field as a mistake of the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlanBasis {
    /// The [`fingerprint`] of the operation and of the state that only administrators change. Empty if
    /// this version cannot read the plan.
    pub fingerprint: String,
    /// The end and the [`fingerprint`] of each pause that ends by itself, which is no admin change.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub timed_pauses: BTreeSet<(Timestamp, String)>,
    /// For a plan that removes messages, the mark of each group by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub marks: BTreeMap<String, GroupMark>,
    /// The time of Redis at which the state was read.
    pub read_at: Timestamp,
    /// Whether the plan expires [`PLAN_LIFETIME_MS`] after that.
    pub expires: bool,
}

/// A group's dead letters and skips at the time of a plan.
///
/// Skips, redrives and purges change no metadata, so they are found by a comparison with this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupMark {
    /// The newest entry of the dead-letter stream, or the lowest ID if there is none.
    pub last_id: EntryId,
    /// The stream had at least this many entries up to `last_id`.
    pub length: u64,
    /// The [`fingerprint`] of the skips that an owner has yet to carry out.
    pub open_skips: String,
    /// The requester of such a change since the plan, if the audit log names one. A caller cannot set it.
    #[serde(skip)]
    pub changed_by: Option<ChangedBy>,
}

/// The requester of the skips, redrives and purges that a group has had since a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangedBy {
    /// An operator has requested one, which outdates the plan.
    Operator,
    /// Applications have requested all of them, so they are traffic.
    Applications,
}

/// Returns a short hash of `facts`, which is never empty.
#[must_use]
pub fn fingerprint(facts: &impl Serialize) -> String {
    let hash = digest::digest(&digest::SHA256, &serde_json::to_vec(facts).unwrap_or_default());
    hash.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

fn encode_basis<S: Serializer>(basis: &PlanBasis, serializer: S) -> Result<S::Ok, S::Error> {
    let json = serde_json::to_vec(basis).map_err(serde::ser::Error::custom)?;
    serializer.serialize_str(&URL_SAFE_NO_PAD.encode(json))
}

fn decode_basis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PlanBasis, D::Error> {
    let text = String::deserialize(deserializer)?;
    let json = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
    Ok(serde_json::from_slice(&json).unwrap_or_default())
}

impl PlanBasis {
    /// Returns whether the `current` state differs from this one by more than the pauses that have run out.
    #[must_use]
    pub fn differs_from(&self, current: &PlanBasis) -> bool {
        let running = self.timed_pauses.iter().filter(|(until, _)| *until > current.read_at);
        self.fingerprint != current.fingerprint || running.ne(&current.timed_pauses)
    }

    /// Returns whether the plan is too old at `now`. A clock that has jumped back does not prolong it.
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires && now.since(self.read_at).unsigned_abs() > PLAN_LIFETIME_MS
    }
}

impl PlanLimit {
    /// Sets whether the plan expires. It must if traffic can make the change destroy more than it shows.
    #[must_use]
    pub fn with_expiry(mut self, can_be_outgrown: bool) -> Self {
        self.state.expires = can_be_outgrown;
        self
    }

    /// Limits the change to the messages up to an ID in each shard.
    #[must_use]
    pub fn up_to(self, last_ids: impl IntoIterator<Item = (u32, EntryId)>) -> Self {
        let last_ids = last_ids.into_iter().map(|(shard_index, id)| MessageRef { id, shard_index });
        PlanLimit { last_ids: Some(last_ids.collect()), ..self }
    }

    /// Returns `last_ids` by shard.
    #[must_use]
    pub fn last_id_by_shard(&self) -> BTreeMap<u32, EntryId> {
        self.last_ids.iter().flatten().map(|last| (last.shard_index, last.id)).collect()
    }

    /// Describes how the members or messages of the `current` plan go beyond this confirmed one, if they do.
    #[must_use]
    pub fn exceeded_by(&self, current: &PlanLimit) -> Option<&'static str> {
        if current.has_members && !self.has_members {
            return Some("has got live members");
        }
        let confirmed = self.last_id_by_shard();
        for last in current.last_ids.iter().flatten().filter(|_| self.last_ids.is_some()) {
            match confirmed.get(&last.shard_index) {
                None => return Some("has got other shards"),
                Some(id) if last.id > *id => return Some("has got new messages"),
                Some(_) => {}
            }
        }
        let has_more = self.max_messages.is_some() && current.max_messages > self.max_messages;
        has_more.then_some("has got more unprocessed messages")
    }
}
