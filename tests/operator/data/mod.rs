//! Retention, stream deletion, dead letters and `rsc tail`.

mod absent_groups;
mod behind_pending;
mod dead_letters;
mod default_retention;
mod deletion;
mod erasure;
mod foreign_keys;
mod key_requests;
mod key_search;
mod limits;
mod mutex;
mod pending;
mod plans;
mod removal;
mod removed_shards;
mod retention;
mod tail;

use rsc_testkit::{Cli, CommandOutput, Daemon, RedisServer, Stream};

/// The stream `orders` with two shards and the groups `billing` and `mail`. Retention is off.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    stream: Stream,
}

fn start(redis: &RedisServer) -> Daemon {
    let daemon = Daemon::redis(redis).long_lease().short_routing_ttl();
    daemon.set("coordination", "index-refresh-interval", "100ms").start()
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let daemon = start(&redis);
        let stream = Stream::create(&daemon.api(), "orders", 2, &["billing", "mail"]).await;
        redis.remove_retention();
        Fixture { redis, daemon, stream }
    }

    /// Replaces the coordinator after a graceful shutdown, which leaves no mutex behind.
    fn restart(&mut self) {
        self.daemon.terminate();
        self.daemon.wait_for_exit();
        self.daemon = start(&self.redis);
    }

    async fn rsc(&self, command: &str) -> CommandOutput {
        Cli::for_daemon(&self.daemon).run(&Vec::from_iter(command.split(' '))).await
    }

    /// Runs `rsc`, and checks its exit code and that its output contains each of `expected`.
    async fn expect(&self, command: &str, code: i32, expected: &[&str]) {
        let run = self.rsc(command).await;
        let is_printed = |text: &&str| run.stdout.contains(text) || run.stderr.contains(text);
        assert!(run.code == code && expected.iter().all(is_printed), "{command}: {run:?}");
    }

    fn exec(&self, command: &str) {
        self.redis.exec(&Vec::from_iter(command.split(' ')));
    }

    /// Appends the messages `1-1` to `1-{count}`.
    fn fill(&self, key: &str, count: u32) {
        let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '1-' .. i, 'n', i) end";
        self.redis.exec(&["EVAL", script, "1", key, &count.to_string()]);
    }

    /// Appends a message that `billing` and `mail` have acknowledged.
    fn fill_acknowledged(&self, key: &str, id: &str) {
        self.exec(&format!("XADD {key} {id} n 1"));
        self.exec(&format!("XGROUP SETID {key} billing $"));
        self.exec(&format!("XGROUP SETID {key} mail $"));
    }

    /// Returns the keys that match `pattern`, sorted.
    fn keys(&self, pattern: &str) -> Vec<String> {
        let mut keys: Vec<String> = self.redis.query(&["KEYS", pattern]);
        keys.sort();
        keys
    }

    fn length(&self, key: &str) -> u64 {
        self.redis.query(&["XLEN", key])
    }
}
