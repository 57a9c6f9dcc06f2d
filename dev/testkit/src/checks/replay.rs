//! Replays a group's history and checks that it reproduces the stored metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use serde_json::Value;

use crate::redis::server::RedisServer;

/// An active member, as reconstructed from the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplayedMember {
    pub(super) is_leaving: bool,
    pub(super) shards: BTreeSet<u64>,
}

/// Group state reconstructed from history entries.
///
/// Replaying panics on an entry that is missing, duplicated or based on stale state. Shards revoked
/// by a metadata correction are not supported.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    pub(super) version: u64,
    pub(super) group_epoch: u64,
    pub(super) members: BTreeMap<String, ReplayedMember>,
    /// Counts by transition type and cause, such as `GRANTED` or `MEMBER_GONE LEASE_EXPIRED`.
    pub counts: BTreeMap<String, usize>,
}

impl Replay {
    /// Starts from a stored snapshot.
    pub fn from_snapshot(snapshot: &Value) -> Self {
        let number = |field: &str| snapshot[field].as_u64().unwrap();
        Replay {
            version: number("metadataVersion"),
            group_epoch: number("groupEpoch"),
            members: active_members(snapshot),
            counts: BTreeMap::new(),
        }
    }

    /// Replays the full, untrimmed history and asserts that it matches the stored snapshot.
    pub async fn from_history(redis: &RedisServer, group: &GroupKey) -> Self {
        let keys = Keys::default();
        let (metadata, history) = (keys.metadata(group), keys.history(group));
        let mut pipeline = redis::pipe();
        pipeline.atomic().cmd("HGET").arg(metadata).arg("aggregate");
        pipeline.cmd("XRANGE").arg(history).arg("-").arg("+");
        let (snapshot, entries): (String, Entries) =
            pipeline.query_async(&mut redis.connection().await).await.unwrap();
        let mut replay = Replay::default();
        for (_, fields) in &entries {
            replay.apply(&entry(fields));
        }
        replay.expect_matches(&serde_json::from_str(&snapshot).unwrap());
        replay
    }

    /// Returns the shards of each active member, ordered by member id.
    pub fn ownership(&self) -> Vec<BTreeSet<u32>> {
        self.members
            .values()
            .map(|member| member.shards.iter().map(|&shard| shard as u32).collect())
            .collect()
    }

    /// Returns how often `transition` occurred.
    pub fn count(&self, transition: &str) -> usize {
        self.counts.get(transition).copied().unwrap_or(0)
    }

    /// Counts the members that were removed without leaving voluntarily, by cause.
    pub fn forced_removals(&self) -> BTreeMap<&str, usize> {
        let removed = self.counts.iter().filter(|(name, _)| {
            (name.starts_with("MEMBER_GONE") && *name != "MEMBER_GONE LEFT") || *name == "MEMBER_SUPERSEDED"
        });
        removed.map(|(name, count)| (name.as_str(), *count)).collect()
    }

    /// Applies the next history entry.
    pub fn apply(&mut self, entry: &Value) {
        let number = |field: &str| entry[field].as_u64().unwrap();
        let transitions = entry["transitions"].as_array().unwrap();
        // These transitions do not increase the version by themselves.
        let keeps_version = |row: &Value| {
            matches!(
                row["type"].as_str(),
                Some("GROUP_STABLE" | "CORRECTION_BEGUN" | "CORRECTION_ENDED" | "WARNING")
            )
        };
        let step = u64::from(!transitions.iter().all(keeps_version));
        assert_eq!(number("metadataVersion"), self.version + step, "after version {}: {entry}", self.version);
        assert!(number("groupEpoch") >= self.group_epoch, "epoch {} came before: {entry}", self.group_epoch);
        (self.version, self.group_epoch) = (number("metadataVersion"), number("groupEpoch"));
        for transition in transitions {
            self.transition(transition)
                .unwrap_or_else(|reason| panic!("{reason}: {entry} on {:?}", self.members));
        }
    }

    fn transition(&mut self, transition: &Value) -> Result<(), &'static str> {
        let text = |field: &str| transition[field].as_str().unwrap();
        let kind = text("type");
        let name = match transition["cause"].as_str() {
            Some(cause) => format!("{kind} {cause}"),
            None => kind.to_owned(),
        };
        *self.counts.entry(name).or_default() += 1;
        match kind {
            "MEMBER_JOINED" | "MEMBER_REJOINED" => {
                let before = self.members.insert(text("memberId").to_owned(), ReplayedMember::default());
                before.is_none().then_some(()).ok_or("member is already active")
            }
            "MEMBER_LEAVING" => {
                let member = self.member(transition)?;
                let was_leaving = std::mem::replace(&mut member.is_leaving, true);
                (!was_leaving).then_some(()).ok_or("member is already leaving")
            }
            "MEMBER_RESTARTED" => {
                *self.member(transition)? = ReplayedMember::default();
                Ok(())
            }
            "MEMBER_SUPERSEDED" => {
                let before = std::mem::take(self.member(transition)?);
                (before.shards == shards(text("held"))).then_some(()).ok_or("member owned different shards")
            }
            "MEMBER_GONE" => {
                let before = self.members.remove(text("memberId")).ok_or("member is not active")?;
                (before.shards == shards(text("held"))).then_some(()).ok_or("member owned different shards")
            }
            "RELEASED" => {
                let member = self.member(transition)?;
                let all_held = shards(text("shards")).iter().all(|shard| member.shards.remove(shard));
                all_held.then_some(()).ok_or("member did not own all released shards")
            }
            "GRANTED" => {
                let granted = shards(text("shards"));
                let others = self.members.iter().filter(|(id, _)| *id != text("memberId"));
                if others.flat_map(|(_, other)| &other.shards).any(|held| granted.contains(held)) {
                    return Err("another member owns a granted shard");
                }
                self.member(transition)?.shards.extend(granted);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn member(&mut self, transition: &Value) -> Result<&mut ReplayedMember, &'static str> {
        self.members.get_mut(transition["memberId"].as_str().unwrap()).ok_or("member is not active")
    }

    /// Asserts that the replayed state matches `snapshot`.
    pub fn expect_matches(&self, snapshot: &Value) {
        let stored = Replay::from_snapshot(snapshot);
        assert_eq!(
            (self.version, self.group_epoch, &self.members),
            (stored.version, stored.group_epoch, &stored.members),
            "the history does not match the snapshot"
        );
    }
}

/// An `XRANGE` reply.
pub(super) type Entries = Vec<(String, BTreeMap<String, String>)>;

/// The JSON of an entry.
pub(super) fn entry(fields: &BTreeMap<String, String>) -> Value {
    serde_json::from_str(&fields["entry"]).unwrap()
}

fn active_members(snapshot: &Value) -> BTreeMap<String, ReplayedMember> {
    let index = |row: &Value| row["shardIndex"].as_u64().or_else(|| row["shard"]["shardIndex"].as_u64());
    let mut members = BTreeMap::new();
    for (id, member) in snapshot["members"].as_object().unwrap() {
        let state = member["state"].as_str().unwrap();
        if matches!(state, "STARTING" | "ACTIVE" | "LEAVING") {
            let rows = ["currentAssignment", "grantedAssignment", "revoking"];
            let rows = rows.into_iter().flat_map(|field| member[field].as_array().into_iter().flatten());
            let shards = rows.map(|row| index(row).unwrap()).collect();
            members.insert(id.clone(), ReplayedMember { is_leaving: state == "LEAVING", shards });
        }
    }
    members
}

/// Parses a list of ranges such as `0-2,5`.
fn shards(ranges: &str) -> BTreeSet<u64> {
    let number = |text: &str| text.parse::<u64>().unwrap();
    let runs = ranges.split(',').filter(|run| !run.is_empty());
    runs.flat_map(|run| {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        number(first)..=number(last)
    })
    .collect()
}

/// The token seen with each metadata version. Two tokens for one version mean that the history has
/// diverged. Clones share state.
#[derive(Clone, Default)]
pub struct VersionTokens(Arc<Mutex<BTreeMap<u64, String>>>);

impl VersionTokens {
    /// Records a version, asserting that its token has not changed.
    pub fn record(&self, version: u64, token: &str) {
        let first = self.0.lock().entry(version).or_insert_with(|| token.to_owned()).clone();
        assert_eq!(first, token, "version {version} has two tokens");
    }

    /// Returns the highest recorded version, or 0.
    pub fn highest(&self) -> u64 {
        self.0.lock().keys().next_back().copied().unwrap_or(0)
    }
}
