//! The servers of a test, the relay's process, and what has reached the stream.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rsc_protocol::envelope;
use rsc_protocol::hash::shard_of;
use rsc_testkit::{
    Api, ChildGuard, Cli, CommandOutput, Daemon, Hook, Proxy, RedisServer, Stream, free_port, rsc_path,
    wait_until,
};
use rustix::process::Signal;
use tempfile::NamedTempFile;

use crate::postgres::{Postgres, url_at};

pub(crate) const SHARDS: u32 = 2;
pub(crate) const PUBLISH_WARNING: &str = "failed to publish events";
pub(crate) const DATABASE_WARNING: &str = "failed to use the outbox";

/// A database with the tables, and the stream `orders`.
pub(crate) struct Fixture {
    pub(crate) postgres: Postgres,
    pub(crate) stream: Stream,
    pub(crate) daemon: Daemon,
    pub(crate) redis: RedisServer,
}

impl Fixture {
    pub(crate) async fn start() -> Self {
        Self::start_with(RedisServer::start_durable()).await
    }

    pub(crate) async fn start_with(redis: RedisServer) -> Self {
        let daemon = Daemon::redis(&redis).long_lease().start();
        let stream = Stream::create(&daemon.api(), "orders", SHARDS, &["billing"]).await;
        Fixture { postgres: start_database().await, stream, daemon, redis }
    }

    /// Returns the environment of a relay that uses the servers directly.
    pub(crate) fn cli(&self) -> Cli {
        let cli = Cli::for_daemon(&self.daemon).env("RSC_REDIS_URL", &self.redis.url());
        cli.env("RSC_DATABASE_URL", &self.postgres.url())
    }

    pub(crate) async fn relay(&self) -> Relay {
        Relay::start(&self.cli(), &["orders"]).await
    }

    pub(crate) async fn once(&self) -> CommandOutput {
        self.once_at(&self.postgres.url()).await
    }

    pub(crate) async fn once_at(&self, url: &str) -> CommandOutput {
        let output = self.cli().run(&["relay", "orders", "--once", "--database-url", url]).await;
        assert!(!output.stderr.contains("secret"), "the password was printed: {output:?}");
        output
    }

    pub(crate) async fn insert(&self, keys: &[&str], numbers: RangeInclusive<u64>) {
        self.postgres.execute(&insert(keys, numbers)).await;
    }

    pub(crate) async fn rows(&self) -> i64 {
        self.postgres.number("SELECT count(*) FROM outbox").await
    }

    pub(crate) async fn wait_for_rows(&self, count: i64) {
        wait_until(&format!("the outbox has {count} rows"), async || self.rows().await == count).await;
    }

    /// Returns the fields of every message in the stream, shard by shard.
    pub(crate) fn messages(&self) -> Vec<BTreeMap<String, String>> {
        type Entries = Vec<(String, BTreeMap<String, String>)>;
        let read = |shard| self.redis.query::<Entries>(&["XRANGE", &self.stream.key(shard), "-", "+"]);
        (0..SHARDS).flat_map(read).map(|(_, fields)| fields).collect()
    }

    /// Returns the numbers that have been published for `key`, with any repeats.
    pub(crate) fn published(&self, key: &str) -> Vec<u64> {
        let messages = self.messages().into_iter().filter(|fields| fields[envelope::KEY] == key);
        messages.map(|fields| fields["data"].trim().parse().unwrap()).collect()
    }

    pub(crate) fn message_count(&self) -> u64 {
        (0..SHARDS).map(|shard| self.redis.query::<u64>(&["XLEN", &self.stream.key(shard)])).sum()
    }
}

/// Starts a database with the tables of `--print-schema`.
pub(crate) async fn start_database() -> Postgres {
    let postgres = Postgres::start().await;
    postgres.execute(&schema().await).await;
    postgres
}

pub(crate) async fn schema() -> String {
    Cli::for_urls(&[]).run(&["relay", "--print-schema"]).await.expect_success().stdout
}

/// Returns the statement that adds an event with each of the numbers to each key.
pub(crate) fn insert(keys: &[&str], numbers: RangeInclusive<u64>) -> String {
    format!(
        "INSERT INTO outbox (event_id, stream, event_key, data)
         SELECT gen_random_uuid(), 'orders', key, number::text AS data
         FROM generate_series({}, {}) AS number, unnest('{{{}}}'::text[]) AS key ORDER BY number;",
        numbers.start(),
        numbers.end(),
        keys.join(",")
    )
}

/// Returns keys that start with `prefix` and belong to `shard`.
pub(crate) fn keys_in_shard(prefix: &str, shard: u32, shard_count: u32) -> impl Iterator<Item = String> {
    let keys = (0..).map(move |number| format!("{prefix}{number}"));
    keys.filter(move |key| shard_of(key.as_bytes(), shard_count) == Some(shard))
}

/// A running relay. Dropping it kills the process, and prints its log if the test failed.
pub(crate) struct Relay {
    process: Option<ChildGuard>,
    log: NamedTempFile,
    pub(crate) status: Api,
}

impl Relay {
    /// Starts `rsc relay`, and waits until it has checked its setup.
    pub(crate) async fn start(cli: &Cli, arguments: &[&str]) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let log = NamedTempFile::new().unwrap();
        let mut command = cli.command(&[&rsc_path(), "relay", "--status-listen", &address], arguments);
        let process = ChildGuard::new(command.stderr(log.reopen().unwrap()).spawn().unwrap());
        let relay = Relay { process: Some(process), log, status: Api::new(&address) };
        relay.wait_for_log("relay started").await;
        relay
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the relay logs {text:?}"), async || self.log().contains(text)).await;
    }

    pub(crate) fn process(&mut self) -> &mut ChildGuard {
        self.process.as_mut().unwrap()
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        self.process().signal(signal);
    }

    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        self.process.take().unwrap().wait().await.status.code()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the relay's log:\n{}", self.log());
        }
    }
}

/// A proxy to the database that counts the statements with a certain text.
pub(crate) struct StatementCounter {
    proxy: Proxy,
    count: Arc<AtomicUsize>,
}

#[derive(Clone)]
struct CountingHook {
    text: &'static str,
    count: Arc<AtomicUsize>,
}

impl Hook for CountingHook {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        let request = String::from_utf8_lossy(bytes);
        if request.contains(self.text) && !request.contains("EXPLAIN") {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        ControlFlow::Continue(())
    }
}

impl StatementCounter {
    pub(crate) const READS: &str = "AS total_bytes";
    pub(crate) const LOOKS: &str = "SELECT FROM outbox WHERE";
    pub(crate) const DELETES: &str = "DELETE FROM outbox AS";
    pub(crate) const LEASES: &str = "INSERT INTO outbox_lease";

    pub(crate) fn start(postgres: &Postgres, text: &'static str) -> Self {
        let count = Arc::new(AtomicUsize::new(0));
        let hook = CountingHook { text, count: Arc::clone(&count) };
        StatementCounter { proxy: Proxy::with_hook(Some(postgres.port), hook), count }
    }

    pub(crate) fn url(&self) -> String {
        url_at(self.proxy.port())
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) async fn wait_for(&self, count: usize) {
        wait_until(&format!("{count} statements are sent"), async || self.count() >= count).await;
    }
}
