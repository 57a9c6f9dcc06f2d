//! Polls a group's metadata and history in Redis, checking invariants on every sample.

use std::collections::BTreeMap;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::checks::replay::{Entries, Replay, ReplayedMember, VersionTokens, entry};
use crate::redis::server::RedisServer;

/// The client-visible state. Any change to it must increase `metadataVersion` (protocol:
/// "Terminology").
#[derive(Clone, Debug, PartialEq)]
struct Observable {
    assignment_epoch: u64,
    shard_count: u64,
    target: Value,
    group_epoch: u64,
    members: BTreeMap<String, ReplayedMember>,
}

/// An atomic read of the metadata and the history.
struct Sample {
    snapshot: Value,
    /// `revision`, `liveRevision`, `writeId`.
    store_version: (u64, u64, String),
    /// History entries appended since the previous sample.
    entries: Entries,
}

impl Sample {
    fn version(&self) -> u64 {
        self.snapshot["metadataVersion"].as_u64().unwrap()
    }

    fn observable(&self) -> Observable {
        let number = |field: &str| self.snapshot[field].as_u64().unwrap();
        let state = Replay::from_snapshot(&self.snapshot);
        Observable {
            assignment_epoch: number("assignmentEpoch"),
            shard_count: number("shardCount"),
            target: self.snapshot["targetAssignments"].clone(),
            group_epoch: state.group_epoch,
            members: state.members,
        }
    }

    fn expect_one_owner_per_shard(&self) {
        let mut owners: BTreeMap<u64, String> = BTreeMap::new();
        for (id, member) in self.observable().members {
            for shard in member.shards {
                if let Some(other) = owners.insert(shard, id.clone()) {
                    panic!("shard {shard} is owned by {other} and {id}: {}", self.snapshot);
                }
            }
        }
    }

    /// Asserts that the counters advanced consistently (protocol: "Redis storage").
    fn expect_follows(&self, before: &Sample) {
        let ((revision, live, id), (last_revision, last_live, last_id)) =
            (&self.store_version, &before.store_version);
        assert_eq!(self.snapshot["storeRevision"].as_u64(), Some(*revision));
        assert!(
            revision >= last_revision && live >= last_live,
            "{:?} came after {:?}",
            self.store_version,
            before.store_version
        );
        assert_eq!(
            live == last_live,
            id == last_id,
            "{:?} came after {:?}",
            self.store_version,
            before.store_version
        );
        let (writes, revisions) = (live - last_live, revision - last_revision);
        assert!(revisions <= writes, "{:?} came after {:?}", self.store_version, before.store_version);
        let versions = self.version().checked_sub(before.version());
        let versions = versions.unwrap_or_else(|| panic!("{} after {}", self.version(), before.version()));
        assert!(versions <= revisions, "{versions} versions in {revisions} revisions");
        if versions == 0 {
            assert_eq!(self.observable(), before.observable(), "at version {}", self.version());
        }
    }
}

/// The result of an [`Observer`] run.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Number of samples taken.
    pub reads: usize,
    /// Number of history entries appended.
    pub changes: usize,
    /// The replay of those entries.
    pub replay: Replay,
}

/// Watches one group until it is stopped.
pub struct Observer {
    stop: watch::Sender<bool>,
    versions: VersionTokens,
    task: JoinHandle<Observed>,
}

impl Observer {
    /// Starts polling in the background.
    pub async fn start(redis: &RedisServer, group: &GroupKey) -> Self {
        let (stop, stopped) = watch::channel(false);
        let versions = VersionTokens::default();
        let connection = redis.connection().await;
        let task = tokio::spawn(observe(connection, group.clone(), versions.clone(), stopped));
        Observer { stop, versions, task }
    }

    /// Returns the observed versions, for comparison with those in heartbeat responses.
    pub fn versions(&self) -> VersionTokens {
        self.versions.clone()
    }

    /// Stops polling. Panics if an invariant was violated.
    pub async fn stop(self) -> Observed {
        // Sending fails only if the task panicked, which the join reports.
        let _ = self.stop.send(true);
        self.task.await.unwrap()
    }
}

async fn observe(
    mut redis: MultiplexedConnection,
    group: GroupKey,
    versions: VersionTokens,
    stopped: watch::Receiver<bool>,
) -> Observed {
    let keys = Keys::default();
    let (metadata, history) = (keys.metadata(&group), keys.history(&group));
    let mut observed = Observed::default();
    let mut before: Option<Sample> = None;
    let mut newest = String::new();
    let mut is_last = false;
    while !is_last {
        // Take one more sample after the stop request.
        is_last = *stopped.borrow();
        let from = if newest.is_empty() { "-".to_owned() } else { format!("({newest}") };
        let mut pipeline = redis::pipe();
        pipeline.atomic().cmd("HMGET").arg(&metadata);
        pipeline.arg(&["aggregate", "revision", "liveRevision", "writeId"]);
        pipeline.cmd("XRANGE").arg(&history).arg(from).arg("+");
        let ((text, revision, live, id), entries): ((String, u64, Option<u64>, String), Entries) =
            pipeline.query_async(&mut redis).await.unwrap();
        if let Some((id, _)) = entries.last() {
            newest.clone_from(id);
        }
        let snapshot = serde_json::from_str(&text).unwrap();
        let now = Sample { snapshot, store_version: (revision, live.unwrap_or(0), id), entries };
        now.expect_one_owner_per_shard();
        versions.record(now.version(), now.snapshot["metadataToken"].as_str().unwrap());
        match &before {
            None => observed.replay = Replay::from_snapshot(&now.snapshot),
            Some(before) => {
                now.expect_follows(before);
                for (_, fields) in &now.entries {
                    observed.replay.apply(&entry(fields));
                }
                observed.replay.expect_matches(&now.snapshot);
                observed.changes += now.entries.len();
            }
        }
        observed.reads += 1;
        before = Some(now);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let stored = observed.replay.version;
    assert!(
        versions.highest() <= stored,
        "version {} was sent to a member, but only {stored} is stored",
        versions.highest()
    );
    observed
}
