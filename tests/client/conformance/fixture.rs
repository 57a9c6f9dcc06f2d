//! The servers of one scenario, with the stream `orders` and its group `g`.

use std::collections::HashMap;
use std::time::Duration;

use rsc_client::producer::{Message, Producer};
use rsc_testkit::{Daemon, RedisServer, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::worker::{Language, Worker};
use crate::support::setup;

/// Several times as long as a call takes to start, so that one which has not started is being kept from it.
const QUIET_TIME: Duration = Duration::from_millis(700);

pub(super) struct Fixture {
    pub(super) language: Language,
    pub(super) daemon: Daemon,
    pub(super) redis: RedisServer,
    directory: TempDir,
}

/// Gives a call that must not start the time to do so.
pub(super) async fn wait_quietly() {
    tokio::time::sleep(QUIET_TIME).await;
}

impl Fixture {
    /// The lease is so long that only a leave or a will can move a shard within a test.
    pub(super) async fn start(language: Language, shards: u32) -> Self {
        let (redis, daemon, ..) = setup(shards).await;
        Fixture { language, daemon, redis, directory: tempfile::tempdir().unwrap() }
    }

    /// Returns the path of a file that exists once [`Self::open_gate`] has been called.
    pub(super) fn gate(&self) -> String {
        self.directory.path().join("gate").display().to_string()
    }

    pub(super) fn open_gate(&self) {
        std::fs::write(self.gate(), "").unwrap();
    }

    /// Returns the action of a message whose first call waits for the gate.
    pub(super) fn job(&self) -> Value {
        json!({ "waitMs": 100_000, "gate": self.gate(), "times": 1 })
    }

    /// Publishes a message for each key and action, with its position as its `data`.
    pub(super) async fn publish<K: AsRef<[u8]>>(&self, messages: impl IntoIterator<Item = (K, Value)>) {
        let builder = Producer::builder().coordinator(self.daemon.url()).redis(self.redis.url());
        let producer = builder.stream("orders").start().await.unwrap();
        let numbered = messages.into_iter().enumerate().map(|(number, (key, action))| {
            Message::new(key).data(&number).unwrap().field("action", action.to_string())
        });
        assert!(producer.publish_batch(numbered.collect()).await.iter().all(Result::is_ok));
    }

    /// Starts a worker that finds the servers in its environment.
    pub(super) fn worker(&self) -> Worker {
        let (coordinator, redis) = (self.daemon.url(), self.redis.url());
        Worker::start(self.language, &[("RSC_COORDINATOR", &coordinator), ("RSC_REDIS_URL", &redis)])
    }

    pub(super) fn consume(&self, options: Value) -> Worker {
        self.consume_batches(options, Value::Null)
    }

    pub(super) fn consume_batches(&self, options: Value, batches: Value) -> Worker {
        let worker = self.worker();
        worker.send(&json!({ "command": "consume", "options": options, "batches": batches }));
        worker
    }

    /// Waits until the coordinator shows this value for a member.
    pub(super) async fn wait_for_member(&self, id: &str, field: &str, value: impl Into<Value>) {
        let value = value.into();
        wait_until(&format!("the {field} of {id} is {value}"), async || {
            let response =
                self.daemon.api().get("/coord/v1/monitoring/streams/orders/groups/g/members").await;
            let members = response.success()["members"].as_array().unwrap().clone();
            members.iter().any(|member| member["memberId"] == id && member[field] == value)
        })
        .await;
    }

    /// Returns how the attempts of the first pending message in shard 0 are stored (protocol: "Retries").
    pub(super) fn stored_attempts(&self) -> String {
        let rows: Vec<(String, String, i64, u64)> =
            self.redis.query(&["XPENDING", "orders:0", "g", "-", "+", "1"]);
        let (_id, consumer_name, ..) = &rows[0];
        consumer_name.rsplit(':').next().unwrap().to_owned()
    }

    /// Waits for `count` dead letters, and returns their fields in the order of their `data`.
    pub(super) async fn dead_letters(&self, count: u64) -> Vec<HashMap<String, String>> {
        wait_until("the dead letters are stored", async || {
            self.redis.query::<u64>(&["XLEN", "orders:g:dlq"]) >= count
        })
        .await;
        let entries: Vec<(String, HashMap<String, String>)> =
            self.redis.query(&["XRANGE", "orders:g:dlq", "-", "+"]);
        let mut letters = Vec::from_iter(entries.into_iter().map(|(_, fields)| fields));
        letters.sort_by_key(|fields| fields["data"].clone());
        letters
    }
}
