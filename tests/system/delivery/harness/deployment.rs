//! The system under test.

use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rsc_client::Credentials;
use rsc_client::producer::{Producer, ProducerBuilder};
use rsc_protocol::GroupKey;
use serde_json::json;
use tokio::sync::watch;

use super::consumers::{ConsumerConfig, Consumers};
use super::coordinators::{ADMIN, Coordinators, MEMBER, PASSWORD};
use super::link::Link;
use super::publisher::{Load, Publisher};
use super::raw_producer::RawProducer;
use super::servers::Servers;
use super::shards::Shards;
use super::{command_producer, producers};
use rsc_testkit::{DaemonBuilder, Stream};

const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(2);
/// Few enough that a batch has several messages with each key.
const KEYS_PER_TASK: u32 = 7;

/// Redis, coordinators, and the consumers of group `g` on stream `orders`.
pub(crate) struct Deployment {
    pub(crate) redis: Servers,
    pub(crate) coordinators: Coordinators,
    pub(crate) stream: Stream,
    pub(crate) shards: Shards,
    pub(crate) consumers: Consumers,
    /// While a resize is being requested, the index of the coordinator that got the request.
    pub(super) resize_request: watch::Sender<Option<usize>>,
    producer_link: OnceLock<Link>,
}

impl Deployment {
    /// Starts `count` coordinators and no consumers. `arguments` go to every `rsc consume`.
    pub(crate) async fn start(
        count: usize,
        shards: u32,
        configure: fn(DaemonBuilder) -> DaemonBuilder,
        arguments: &[&str],
    ) -> Self {
        Self::start_on(Servers::single(), count, shards, configure, arguments).await
    }

    /// Like [`Self::start`], with a choice of Redis deployment.
    pub(crate) async fn start_on(
        redis: Servers,
        count: usize,
        shards: u32,
        configure: fn(DaemonBuilder) -> DaemonBuilder,
        arguments: &[&str],
    ) -> Self {
        let coordinators = Coordinators::start(&redis, count, configure).await;
        let (api, groups) = (coordinators.api(0), vec![GroupKey::new("orders", "g").unwrap()]);
        let body = json!({
            "initialShardCount": shards, "consumerGroups": ["g"], "requestedBy": "test",
        });
        api.post("/coord/v1/streams/orders", &body).await.success();
        let stream = Stream { api, prefix: "orders".to_owned(), groups };
        let shards = Shards::of(&redis, "orders", "g").await;
        let consumers = Consumers::new(consumer_config(&redis, &coordinators, "g", arguments), &shards);
        Deployment {
            redis,
            coordinators,
            stream,
            shards,
            consumers,
            resize_request: watch::Sender::new(None),
            producer_link: OnceLock::new(),
        }
    }

    /// Prepares the consumers of any group. `arguments` go to every `rsc consume`.
    pub(super) async fn consumers_of(&self, group: &str, arguments: &[&str]) -> Consumers {
        let shards = Shards::of(&self.redis, &self.stream.prefix, group).await;
        let mut consumers =
            Consumers::new(consumer_config(&self.redis, &self.coordinators, group, arguments), &shards);
        consumers.library_worker = self.consumers.library_worker;
        consumers
    }

    /// Configures a library producer.
    pub(crate) fn producer(&self) -> ProducerBuilder {
        let builder = Producer::builder()
            .redis(self.redis.settings(producers::CLIENT_NAME))
            .credentials(Credentials::login(MEMBER, PASSWORD))
            .stream(&self.stream.prefix);
        self.coordinators.urls().into_iter().fold(builder, |builder, url| builder.coordinator(url))
    }

    /// Returns the path to Redis of the producers that [`Self::publish_with_producers`] starts.
    pub(super) fn producer_link(&self) -> &Link {
        self.producer_link.get_or_init(|| Link::new(self))
    }

    /// Makes the coordinators trim the acknowledged messages that are older than `window`.
    pub(crate) async fn set_retention(&self, window: Duration) {
        let body = json!({"windowMs": window.as_millis(), "requestedBy": "test", "reason": "limit memory"});
        self.stream.api.post("/coord/v1/streams/orders/retention", &body).await.success();
    }

    /// Starts publishing with plain `XADD`.
    pub(crate) async fn publish(&self, load: Load) -> Publisher {
        let mut publisher = Publisher::new(load, self.consumers.handled(), self.resize_request.subscribe());
        publisher.spawn(|ledger| RawProducer::new(self, ledger).run());
        publisher
    }

    /// Like [`Self::publish`], and also publishes other keys through several library producers.
    pub(crate) async fn publish_with_producers(&self, load: Load, seed: u64) -> Publisher {
        let mut publisher = self.publish(load).await;
        producers::start(self, &mut publisher, KEYS_PER_TASK, seed).await;
        publisher
    }

    /// Also publishes through `rsc produce` processes, which alternate between `programs`.
    pub(crate) fn publish_with_commands(&self, publisher: &mut Publisher, programs: Vec<String>) {
        let variables = self.variables();
        let mut programs = programs.into_iter().cycle();
        let commands = move || {
            let mut command = Command::new(programs.next().unwrap());
            command.envs(variables.clone());
            command
        };
        publisher.spawn(|ledger| command_producer::run(commands, ledger));
    }

    /// Returns a command that runs the `rsc` binary `program` as the administrator. Redis must be one server.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.envs(self.variables());
        command
    }

    fn variables(&self) -> [(&'static str, String); 4] {
        [
            ("RSC_COORDINATOR", self.coordinators.urls().join(",")),
            ("RSC_REDIS_URL", self.redis.url()),
            ("RSC_USER", ADMIN.to_owned()),
            ("RSC_PASSWORD", PASSWORD.to_owned()),
        ]
    }

    /// Waits until Redis shows every message as delivered and acknowledged.
    ///
    /// No migration may be running. Removed shards are skipped, because they have no reader.
    pub(crate) async fn wait_until_caught_up(&mut self) {
        let shard_count = self.stream.api.group(self.stream.group()).await.shard_count;
        let started = Instant::now();
        loop {
            self.consumers.assert_all_running();
            let mut backlog = self.shards.backlog().await;
            backlog.retain(|backlog| backlog.shard < shard_count);
            if backlog.iter().all(|shard| shard.is_read && shard.pending == 0) {
                return;
            }
            assert!(
                started.elapsed() < CATCH_UP_TIMEOUT,
                "after {CATCH_UP_TIMEOUT:?} there is still {backlog:#?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn consumer_config(
    redis: &Servers,
    coordinators: &Coordinators,
    group: &str,
    arguments: &[&str],
) -> ConsumerConfig {
    ConsumerConfig {
        group: group.to_owned(),
        coordinators: coordinators.urls(),
        redis_url: redis.url(),
        arguments: arguments.iter().chain(redis.flags()).map(|&argument| argument.to_owned()).collect(),
    }
}
