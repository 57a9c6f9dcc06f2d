//! The default setup of the resize tests.

use rsc_testkit::{
    Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, MessageLedger, Producer, RedisServer,
    Refresh, ShardReader, Stream, settle,
};

/// A stream with groups `a` and `b`, one coordinator, and consumers that read messages.
pub(crate) struct StreamFixture {
    pub(crate) redis: RedisServer,
    _daemon: Daemon,
    pub(crate) stream: Stream,
    pub(crate) balancer: LoadBalancer,
    pub(crate) ledger: MessageLedger,
    /// The factory and running consumers of each group.
    pub(crate) factories: Vec<(ConsumerFactory, Vec<Consumer>)>,
}

impl StreamFixture {
    /// Starts `members` consumers per group and waits until they have settled.
    pub(crate) async fn new(
        shards: u32,
        members: usize,
        configure: impl FnOnce(DaemonBuilder) -> DaemonBuilder,
    ) -> Self {
        let redis = RedisServer::start();
        let daemon = configure(Daemon::redis(&redis)).start();
        let stream = Stream::create(&daemon.api(), "orders", shards, &["a", "b"]).await;
        let (balancer, ledger) = (LoadBalancer::new(&[&daemon.api()]), MessageLedger::default());
        let reader = ShardReader::new(&redis, &ledger).await;
        let mut factories = Vec::new();
        for group in &stream.groups {
            let factory = ConsumerFactory::with_reader(group, &balancer, &reader);
            let consumers = factory.start_many(members);
            settle(&daemon.api(), group, &consumers, shards as usize).await;
            factories.push((factory, consumers));
        }
        StreamFixture { redis, _daemon: daemon, stream, balancer, ledger, factories }
    }

    pub(crate) async fn producer(&self, refresh: Refresh) -> Producer {
        Producer::new(&self.redis, self.stream.group(), &self.balancer, &self.ledger, refresh).await
    }

    /// Waits until each shard has one reader in each group.
    pub(crate) async fn settle(&self, shards: u32) {
        for (factory, consumers) in &self.factories {
            settle(&self.stream.api, &factory.group, consumers, shards as usize).await;
        }
    }

    /// Asserts the final shard count, that every message was read, and that no reads overlapped.
    pub(crate) async fn expect_settled_at(&self, shards: u32) {
        self.stream.expect_settled_at(shards).await;
        self.settle(shards).await;
        self.ledger.expect_all_read(&self.stream.groups).await;
        for (factory, _) in &self.factories {
            factory.journal.expect_no_overlap();
        }
    }
}
