//! Gives the model of a shard and a real Redis the same random operations.
//!
//! The model's message `N` has the entry ID `N-0` in Redis.

mod requests;

use std::time::Duration;

use parking_lot::Mutex;
use rsc_group_core::{ScanRequest, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::{PUBLISH_LUA, ShardLayout};
use rsc_store::{DrainStatus, Fences, RedisSettings, RedisStore, StreamAdmin};
use rsc_testkit::RedisServer;

use self::requests::PlainConnection;
use super::fences::entry_id;
use super::streams::{DrainCheckRules, Streams};
use crate::common::rng::Rng;

const SEEDS: u64 = 30;
const STEPS: usize = 200;
const GROUPS: [&str; 2] = ["a", "b"];
const KEYS: [&str; 3] = ["x", "y", "z"];

/// One shard, in the model and in Redis.
struct Pair<'a> {
    model: Streams,
    redis: &'a RedisServer,
    store: &'a RedisStore,
    connection: &'a PlainConnection,
    stream: String,
    key: String,
    rng: Rng,
    /// The operations so far, for the failure message.
    trace: Vec<String>,
}

impl Pair<'_> {
    async fn step(&mut self, step: usize) {
        let group = self.rng.below(GROUPS.len());
        // Epochs tend to rise, but older layouts keep arriving.
        let epoch = 1 + step / 33 + self.rng.below(3);
        let shard_count = 1 + u32::try_from(epoch % 4).unwrap();
        let layout = ShardLayout { epoch: epoch as u64, shard_count, previous_shard_count: 2 };
        match self.rng.below(20) {
            0 => self.create_group(group),
            1 | 2 => self.publish(layout),
            3 => self.add_unstamped(),
            4 => self.read(group),
            5 | 6 => self.acknowledge(group),
            7 => self.delete(),
            8 | 9 => self.raise_and_read(layout, group).await,
            10 => self.scan(group).await,
            11 => self.check_drained(group).await,
            _ => self.consumer_request(group).await,
        }
    }

    fn exec(&mut self, command: &[&str]) {
        self.trace.push(command.join(" "));
        self.redis.exec(command);
    }

    fn create_group(&mut self, group: usize) {
        if !self.model.has_group(0, group) {
            self.model.create_group(0, group);
            self.exec(&["XGROUP", "CREATE", &self.key.clone(), GROUPS[group], "0", "MKSTREAM"]);
        }
    }

    fn publish(&mut self, layout: ShardLayout) {
        let key = KEYS[self.rng.below(KEYS.len())];
        let ShardLayout { epoch, shard_count, previous_shard_count } = layout;
        let fence = fence_key(&self.stream, 0);
        let id = self.model.last_id + 1;
        let arguments = format!(
            "2 {} {fence} {epoch} {shard_count} {previous_shard_count} 3 {id}-0 rsc-key {key}",
            self.key
        );
        let call: Vec<&str> = ["EVAL", PUBLISH_LUA].into_iter().chain(arguments.split(' ')).collect();
        let (status, _, details): (String, Vec<String>, Vec<String>) = self.redis.query(&call);
        self.trace.push(format!("publish {arguments}"));

        let expected = if let Some(newer) = self.model.raise_fence(0, layout) {
            assert_eq!(details.first(), Some(&newer.epoch.to_string()), "{:#?}", self.trace);
            "FENCED"
        } else if let Some(id) = self.model.add(0, Some(epoch)) {
            self.model.set_key(id, key.into());
            "OK"
        } else {
            "NO_STREAM"
        };
        assert_eq!(status, expected, "{:#?}", self.trace);
    }

    fn add_unstamped(&mut self) {
        if let Some(id) = self.model.add(0, None) {
            self.exec(&["XADD", &self.key.clone(), &format!("{id}-0"), "field", "value"]);
        }
    }

    fn read(&mut self, group: usize) {
        if self.model.has_group(0, group) {
            self.model.read(0, group, "c", 4, 0);
            let key = self.key.clone();
            self.exec(&["XREADGROUP", "GROUP", GROUPS[group], "c", "COUNT", "4", "STREAMS", &key, ">"]);
        }
    }

    fn acknowledge(&mut self, group: usize) {
        let cursor = self.model.keys.get(&0).and_then(|stream| stream.groups.get(&group));
        let pending: Vec<u64> =
            cursor.map(|cursor| cursor.pending.keys().copied().collect()).unwrap_or_default();
        for id in pending {
            if self.rng.chance(0.7) {
                self.model.ack(0, group, id);
                self.exec(&["XACK", &self.key.clone(), GROUPS[group], &format!("{id}-0")]);
            }
        }
    }

    /// Deletes one of the oldest messages, which lets the fence drop boundaries.
    fn delete(&mut self) {
        let position = self.rng.below(3);
        let id = self.model.keys.get(&0).and_then(|stream| stream.messages.get(position).copied());
        if let Some(id) = id {
            self.model.delete(0, id);
            self.exec(&["XDEL", &self.key.clone(), &format!("{id}-0")]);
        }
    }

    async fn raise_and_read(&mut self, layout: ShardLayout, group: usize) {
        self.trace.push(format!("raise to {layout:?} and read for {}", GROUPS[group]));
        let shards = ShardSet::from(0..1);
        let real = self.store.fences(&self.stream, &shards, Some(layout), Some(GROUPS[group])).await.unwrap();
        assert_eq!(real[&0], self.model.raise_and_read(0, layout, Some(group)), "{:#?}", self.trace);
    }

    async fn scan(&mut self, group: usize) {
        let last_id = self.model.last_id;
        let after = entry_id(self.rng.below(usize::try_from(last_id).unwrap() + 1) as u64);
        let limit = 1 + self.rng.below(5);
        let group_key = GroupKey::new(self.stream.as_str(), GROUPS[group]).unwrap();
        for request in [
            ScanRequest::Pending { after, limit },
            ScanRequest::Messages { after, limit },
            ScanRequest::Acknowledged((1..=last_id + 1).map(entry_id).collect()),
        ] {
            let real = self.store.scan(&group_key, 0, &request).await.unwrap();
            assert_eq!(real, self.model.scan(0, group, &request), "{request:?} after {:#?}", self.trace);
        }
    }

    async fn check_drained(&mut self, group: usize) {
        let name = GROUPS[group].to_owned();
        let rules = DrainCheckRules { requires_all_groups: true, by_lag: false, counts_dangling: false };
        let expected = self.model.check_drained(0, &[(group, name.clone())], rules);
        let real = self.store.check_drained(&self.stream, &ShardSet::from(0..1), &[name]).await.unwrap();
        let is_empty = matches!(real[&0], DrainStatus::Empty { .. });
        assert_eq!(is_empty, expected.is_empty, "{real:?} after {:#?}", self.trace);
    }
}

#[tokio::test]
async fn model_and_scripts_agree_on_random_operations() {
    let redis = RedisServer::start();
    let mut settings = RedisSettings::new(redis.url());
    settings.command_timeout = Duration::from_secs(20);
    settings.connection.connect_timeout = Duration::from_secs(20);
    settings.mutex_ttl = Duration::from_mins(10);
    let store = RedisStore::new(&settings).unwrap();
    let connection = PlainConnection(Mutex::new(redis.blocking_connection()));
    for seed in 0..SEEDS {
        let stream = format!("seed-{seed}");
        let mut pair = Pair {
            model: Streams::default(),
            redis: &redis,
            store: &store,
            connection: &connection,
            key: shard_key(&stream, 0),
            stream,
            rng: Rng::new(seed),
            trace: Vec::new(),
        };
        for step in 0..STEPS {
            pair.step(step).await;
        }
    }
}
