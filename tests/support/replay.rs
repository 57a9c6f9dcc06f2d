//! A group's history read as what it says: every transition once, in order, and what they come to is the record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use serde_json::Value;

use super::redis_server::RedisServer;

/// A live member as far as the history tells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplayedMember {
    pub(crate) is_leaving: bool,
    pub(crate) shards: BTreeSet<u64>,
}

/// What the entries so far come to. Fails on an entry that does not fit: one that was lost, written twice, or decided
/// on a state that was no longer the stored one. Not for groups in which a correction round takes shards away.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replay {
    pub(crate) version: u64,
    pub(crate) group_epoch: u64,
    pub(crate) members: BTreeMap<String, ReplayedMember>,
    /// How often each transition came: `GRANTED`, `MEMBER_GONE LEASE_EXPIRED` …
    pub(crate) counts: BTreeMap<String, usize>,
}

impl Replay {
    /// Begins in the middle, with a state that was read.
    pub(crate) fn from_snapshot(snapshot: &Value) -> Self {
        let number = |field: &str| snapshot[field].as_u64().unwrap();
        Replay {
            version: number("metadataVersion"),
            group_epoch: number("groupEpoch"),
            members: active_members(snapshot),
            counts: BTreeMap::new(),
        }
    }

    /// Reads the whole history, which must not have been trimmed yet, and demands that it comes to the record.
    pub(crate) async fn from_history(redis: &RedisServer, group: &GroupKey) -> Self {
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

    /// How often a transition came.
    pub(crate) fn count(&self, transition: &str) -> usize {
        self.counts.get(transition).copied().unwrap_or(0)
    }

    /// Whoever went otherwise than by leaving, and how.
    pub(crate) fn forced_removals(&self) -> BTreeMap<&str, usize> {
        let removed = self.counts.iter().filter(|(name, _)| {
            (name.starts_with("MEMBER_GONE") && *name != "MEMBER_GONE LEFT") || *name == "MEMBER_SUPERSEDED"
        });
        removed.map(|(name, count)| (name.as_str(), *count)).collect()
    }

    /// The next entry.
    pub(crate) fn apply(&mut self, entry: &Value) {
        let number = |field: &str| entry[field].as_u64().unwrap();
        let transitions = entry["transitions"].as_array().unwrap();
        // Alone these move no version.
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
                before.is_none().then_some(()).ok_or("it was a live member already")
            }
            "MEMBER_LEAVING" => {
                let member = self.member(transition)?;
                let was_leaving = std::mem::replace(&mut member.is_leaving, true);
                (!was_leaving).then_some(()).ok_or("it was leaving already")
            }
            "MEMBER_RESTARTED" => {
                *self.member(transition)? = ReplayedMember::default();
                Ok(())
            }
            "MEMBER_SUPERSEDED" => {
                let before = std::mem::take(self.member(transition)?);
                (before.shards == shards(text("held"))).then_some(()).ok_or("it held something else")
            }
            "MEMBER_GONE" => {
                let before = self.members.remove(text("memberId")).ok_or("no live member")?;
                (before.shards == shards(text("held"))).then_some(()).ok_or("it held something else")
            }
            "RELEASED" => {
                let member = self.member(transition)?;
                let all_held = shards(text("shards")).iter().all(|shard| member.shards.remove(shard));
                all_held.then_some(()).ok_or("it did not hold all of them")
            }
            "GRANTED" => {
                let granted = shards(text("shards"));
                let others = self.members.iter().filter(|(id, _)| *id != text("memberId"));
                if others.flat_map(|(_, other)| &other.shards).any(|held| granted.contains(held)) {
                    return Err("somebody else holds one of them");
                }
                self.member(transition)?.shards.extend(granted);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn member(&mut self, transition: &Value) -> Result<&mut ReplayedMember, &'static str> {
        self.members.get_mut(transition["memberId"].as_str().unwrap()).ok_or("no live member")
    }

    /// Demands that this is what the record says.
    pub(crate) fn expect_matches(&self, snapshot: &Value) {
        let stored = Replay::from_snapshot(snapshot);
        assert_eq!(
            (self.version, self.group_epoch, &self.members),
            (stored.version, stored.group_epoch, &stored.members),
            "what the history comes to, and the record"
        );
    }
}

/// Entries as `XRANGE` gives them.
pub(crate) type Entries = Vec<(String, BTreeMap<String, String>)>;

/// The JSON of an entry.
pub(crate) fn entry(fields: &BTreeMap<String, String>) -> Value {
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

/// `0-2,5`.
fn shards(ranges: &str) -> BTreeSet<u64> {
    let number = |text: &str| text.parse::<u64>().unwrap();
    let runs = ranges.split(',').filter(|run| !run.is_empty());
    runs.flat_map(|run| {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        number(first)..=number(last)
    })
    .collect()
}

/// Which token each version was told with, whoever told it: two tokens for one version are two histories. Clones are
/// the same.
#[derive(Clone, Default)]
pub(crate) struct VersionTokens(Arc<Mutex<BTreeMap<u64, String>>>);

impl VersionTokens {
    /// Somebody was told, or has read, this version.
    pub(crate) fn record(&self, version: u64, token: &str) {
        let first = self.0.lock().unwrap().entry(version).or_insert_with(|| token.to_owned()).clone();
        assert_eq!(first, token, "version {version} was told with two tokens");
    }

    /// The highest one, 0 if there is none.
    pub(crate) fn highest(&self) -> u64 {
        self.0.lock().unwrap().keys().next_back().copied().unwrap_or(0)
    }
}
