//! Redis goes back, and the relay sends the lost events again.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::envelope;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{Cli, Daemon, RedisCluster, RedisSentinel, RedisServer, Stream, wait_until};
use rustix::process::Signal;

use crate::fixture::{Fixture, Relay, SHARDS, insert, keys_in_shard, start_database};
use crate::postgres::Postgres;

const RESENT: &str = "rsc_relay_resent_events_total";
const RESENT_WARNING: &str = "Redis has lost events; sending them again";
const SENT_ROWS: &str = "SELECT count(*) FROM outbox_sent";
/// Enough for every master of a cluster to have one.
const SHARD_COUNT: u32 = 6;

enum Servers {
    Standalone(RedisServer),
    Sentinel(RedisSentinel),
    /// Only the master of shard 0 fails.
    Cluster(RedisCluster),
}

impl Servers {
    fn variables(&self) -> Vec<(&'static str, String)> {
        match self {
            Servers::Standalone(redis) => vec![("RSC_REDIS_URL", redis.url())],
            Servers::Sentinel(redis) => vec![
                ("RSC_REDIS_URL", redis.sentinel_urls().join(",")),
                ("RSC_REDIS_MODE", "sentinel".to_owned()),
                ("RSC_REDIS_SENTINEL_MASTER", redis.name().to_owned()),
            ],
            Servers::Cluster(redis) => {
                vec![("RSC_REDIS_URL", redis.urls().join(",")), ("RSC_REDIS_MODE", "cluster".to_owned())]
            }
        }
    }

    fn master_of(&self, shard: u32) -> &RedisServer {
        match self {
            Servers::Standalone(redis) => redis,
            Servers::Sentinel(redis) => redis.server(redis.master()),
            Servers::Cluster(redis) => redis.node(redis.master_of(&shard_key("orders", shard))),
        }
    }

    /// Runs `writes`, which the server that replaces the master of shard 0 then lacks.
    async fn lose(&self, writes: impl AsyncFnOnce()) {
        let master = self.master_of(0);
        let write_in_slot = ["SET", "{orders:0}:replicated", "1"];
        match self {
            Servers::Standalone(_) => {
                master.exec(&["SAVE"]);
                writes().await;
                master.restart(Signal::KILL);
            }
            Servers::Sentinel(redis) => {
                let (old_master, replicas) = (redis.master(), redis.replicas());
                master.write_replicated(&write_in_slot, replicas.len());
                redis.cut_replication();
                writes().await;
                redis.kill(old_master);
                replicas.into_iter().for_each(|replica| redis.resume(replica));
                redis.wait_for_promotion(old_master);
            }
            Servers::Cluster(redis) => {
                let old_master = redis.master_of("orders:0");
                let replica = redis.replica_of(old_master);
                let slot = redis.slot_of("orders:0");
                master.write_replicated(&write_in_slot, 1);
                redis.pause(replica);
                master.exec(&["CLIENT", "KILL", "TYPE", "replica"]);
                writes().await;
                redis.kill(old_master);
                redis.resume(replica);
                redis.wait_for_failover(slot, old_master);
                redis.wait_until_serving();
            }
        }
    }

    /// Returns the IDs and numbers of a shard's messages.
    fn entries(&self, shard: u32) -> Vec<(String, u64)> {
        let entries: Vec<(String, BTreeMap<String, String>)> =
            self.master_of(shard).query(&["XRANGE", &shard_key("orders", shard), "-", "+"]);
        entries.into_iter().map(|(id, fields)| (id, fields["data"].parse().unwrap())).collect()
    }

    /// Returns the numbers in a shard, with any repeats.
    fn numbers(&self, shard: u32) -> Vec<u64> {
        self.entries(shard).into_iter().map(|(_, number)| number).collect()
    }
}

/// The state of the relays when Redis fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relays {
    /// Both run, and get no new row until they have noticed the loss by themselves.
    Two,
    /// The one with the lease is killed.
    OneKilled,
    NoneRunning,
}

async fn wait_until_drained(postgres: &Postgres) {
    wait_until("the outbox is empty", async || postgres.number("SELECT count(*) FROM outbox").await == 0)
        .await;
}

/// Each shard has one key. Its events 1 to 5 survive, 6 to 10 are lost, and 11 to 15 follow the fault.
async fn lost_events_return_in_order(servers: Servers, relays: Relays) {
    let postgres = start_database().await;
    let mut daemon = Daemon::builder(&[]).long_lease().set("redis", "wait-replicas", "0");
    for (name, value) in servers.variables() {
        daemon = daemon.env(name, &value);
    }
    let daemon = daemon.start();
    Stream::create(&daemon.api(), "orders", SHARD_COUNT, &["billing"]).await;
    let cli = Cli::for_daemon(&daemon).env("RSC_DATABASE_URL", &postgres.url());
    let cli = servers.variables().iter().fold(cli, |cli, (name, value)| cli.env(name, value));
    let keys: Vec<String> =
        (0..SHARD_COUNT).map(|shard| keys_in_shard("key", shard, SHARD_COUNT).next().unwrap()).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let failing_port = servers.master_of(0).port();
    let failing_shards = (0..SHARD_COUNT).filter(|&shard| servers.master_of(shard).port() == failing_port);
    let lost_events = 5 * failing_shards.count();

    let mut running = vec![Relay::start(&cli, &["orders"]).await];
    if relays == Relays::Two {
        running.push(Relay::start(&cli, &["orders"]).await);
    }
    postgres.execute(&insert(&keys, 1..=5)).await;
    wait_until_drained(&postgres).await;
    // An operator removes an entry, which must not return.
    servers.master_of(0).exec(&["XDEL", "orders:0", &servers.entries(0)[4].0]);
    let standby =
        if relays == Relays::OneKilled { Some(Relay::start(&cli, &["orders"]).await) } else { None };

    let writes = async || {
        postgres.execute(&insert(&keys, 6..=10)).await;
        wait_until_drained(&postgres).await;
        if relays != Relays::Two {
            running = Vec::from_iter(standby);
        }
    };
    servers.lose(writes).await;
    if relays == Relays::Two {
        wait_until("the lost events are back", async || servers.numbers(0).contains(&10)).await;
    }
    postgres.execute(&insert(&keys, 11..=15)).await;
    if relays == Relays::NoneRunning {
        assert_eq!(servers.numbers(0), [1, 2, 3, 4]);
        running.push(Relay::start(&cli, &["orders"]).await);
    }
    wait_until_drained(&postgres).await;

    for shard in 0..SHARD_COUNT {
        let mut seen = BTreeSet::new();
        let (first_copies, repeats): (Vec<u64>, Vec<u64>) =
            servers.numbers(shard).into_iter().partition(|&number| seen.insert(number));
        let expected = (1..=15).filter(|&number| (shard, number) != (0, 5));
        assert_eq!(first_copies, Vec::from_iter(expected), "shard {shard}");
        assert!(repeats.iter().all(|&number| number > 5), "shard {shard} repeats {repeats:?}");
    }
    let mut resent = 0.0;
    for relay in &running {
        resent += relay.status.metric(RESENT).await;
    }
    assert_eq!(resent, lost_events as f64);
    assert!(running.iter().any(|relay| relay.log().contains(RESENT_WARNING)));
}

#[tokio::test]
async fn restart_from_a_snapshot_with_two_relays() {
    lost_events_return_in_order(Servers::Standalone(RedisServer::start()), Relays::Two).await;
}

#[tokio::test]
async fn restart_from_a_snapshot_without_a_relay() {
    lost_events_return_in_order(Servers::Standalone(RedisServer::start()), Relays::NoneRunning).await;
}

/// Publishes the rows that `statements` insert, and then takes Redis back to before them.
async fn publish_and_lose(fixture: &Fixture, statements: &[&str]) {
    fixture.redis.exec(&["SAVE"]);
    for statement in statements {
        fixture.postgres.execute(statement).await;
        fixture.once().await.expect_success();
    }
    fixture.redis.restart(Signal::KILL);
}

#[tokio::test]
async fn once_restores_more_rows_than_a_chunk_before_it_exits() {
    let fixture = Fixture::start_with(RedisServer::start()).await;
    publish_and_lose(&fixture, &[&insert(&["a", "b"], 1..=1_200), &insert(&["a"], 1_201..=1_300)]).await;

    fixture.once().await.expect_success();

    assert_eq!(fixture.published("a"), Vec::from_iter(1..=1_300));
    assert_eq!(fixture.published("b"), Vec::from_iter(1..=1_200));
}

#[tokio::test]
async fn repeated_event_id_delays_only_its_row_in_a_restore() {
    let fixture = Fixture::start_with(RedisServer::start()).await;
    let row = |id: u8, key: &str, number: u8| {
        format!(
            "INSERT INTO outbox (event_id, stream, event_key, data)
             VALUES ('00000000-0000-0000-0000-00000000000{id}', 'orders', '{key}', '{number}');"
        )
    };
    let first_rows = [row(1, "twice", 1), row(2, "open", 1), insert(&["other"], 1..=20)].concat();
    publish_and_lose(&fixture, &[&first_rows, &row(1, "twice", 2)]).await;
    let application = fixture.postgres.connect().await;
    application.batch_execute(&format!("BEGIN; {}", row(2, "open", 2))).await.unwrap();

    let _relay = fixture.relay().await;
    wait_until("the other rows are back", async || fixture.message_count() == 22).await;
    assert_eq!(fixture.published("other"), Vec::from_iter(1..=20));
    assert_eq!(fixture.published("twice"), [1, 2]);

    application.batch_execute("ROLLBACK").await.unwrap();
    wait_until("the delayed row is back", async || fixture.published("open") == [1]).await;
}

#[tokio::test]
async fn restore_goes_on_after_another_transaction_has_deleted_its_chunk() {
    let fixture = Fixture::start_with(RedisServer::start()).await;
    publish_and_lose(&fixture, &[&insert(&["erased"], 1..=1), &insert(&["kept"], 1..=5)]).await;
    let operator = fixture.postgres.connect().await;
    operator.batch_execute("BEGIN; DELETE FROM outbox_sent WHERE event_key = 'erased'").await.unwrap();
    let _relay = fixture.relay().await;
    // Only a chunk of one row waits this long.
    let waiting = "SELECT count(*) FROM pg_locks, pg_stat_activity AS activity
        WHERE NOT granted AND pg_locks.pid = activity.pid AND query_start < clock_timestamp() - interval '0.2 s'";
    wait_until("the restore waits for the row", async || fixture.postgres.number(waiting).await > 0).await;

    operator.batch_execute("COMMIT").await.unwrap();

    wait_until("the other rows are back", async || fixture.published("kept") == [1, 2, 3, 4, 5]).await;
    assert_eq!(fixture.message_count(), 5);
}

#[tokio::test]
async fn sent_rows_outlast_the_window_while_the_stream_is_lost() {
    let fixture = Fixture::start().await;
    fixture.insert(&["a", "b"], 1..=3).await;
    fixture.once().await.expect_success();
    let relay = fixture.relay().await;

    fixture.redis.exec(&["FLUSHALL"]);
    relay.wait_for_log("sent again once you restore or create the stream").await;
    fixture.postgres.execute("UPDATE outbox_sent SET sent_at = sent_at - interval '1 hour'").await;
    let earlier_checks = fixture.redis.call_count("type");
    wait_until("more checks have run", async || fixture.redis.call_count("type") > earlier_checks + 4).await;
    assert_eq!(fixture.postgres.number(SENT_ROWS).await, 6);
    assert_eq!(fixture.redis.query::<Vec<String>>(&["KEYS", "orders:*"]), [""; 0]);

    fixture.cli().run(&["delete", "orders", "billing", "--force", "--reason", "lost"]).await;
    let shards = SHARDS.to_string();
    let create = async || fixture.cli().run(&["create", "orders", "billing", "--shards", &shards]).await;
    wait_until("the stream is created", async || create().await.code == 0).await;
    wait_until("the events are back", async || fixture.message_count() == 6).await;
    assert_eq!((fixture.published("a"), fixture.published("b")), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[tokio::test]
async fn rows_are_pruned_after_the_window_and_trimmed_entries_do_not_return() {
    let fixture = Fixture::start().await;
    fixture.insert(&["old"], 1..=2_500).await;
    fixture.once().await.expect_success();
    fixture.postgres.execute("UPDATE outbox_sent SET sent_at = sent_at - interval '11 minutes'").await;
    fixture.insert(&["new"], 1..=2).await;
    fixture.once().await.expect_success();
    assert_eq!(fixture.postgres.number(SENT_ROWS).await, 2);

    (0..SHARDS).for_each(|shard| fixture.redis.exec(&["XTRIM", &fixture.stream.key(shard), "MAXLEN", "0"]));
    fixture.cli().run(&["relay", "orders", "--once", "--resend-window", "0s"]).await.expect_success();

    assert_eq!((fixture.postgres.number(SENT_ROWS).await, fixture.message_count()), (0, 0));
}

/// The database has failed over to a standby that lacks the last writes, and whose clock is behind.
#[tokio::test]
async fn numbers_pass_a_marker_that_is_ahead_of_the_database() {
    let fixture = Fixture::start().await;
    fixture.insert(&["a"], 1..=1).await;
    fixture.once().await.expect_success();
    let marker = fixture.redis.query::<Vec<String>>(&["KEYS", "orders:receipt:outbox:*"]).remove(0);
    let one_hour = 3_600_000_000_u64.to_string();
    fixture.redis.exec(&["INCRBY", &marker, &one_hour]);
    fixture.insert(&["a"], 2..=2).await;

    let output = fixture.once().await.expect_success();

    assert!(output.stderr.contains("the shard has events of a later read"), "{output:?}");
    assert_eq!(fixture.published("a"), [1, 2]);
}

#[tokio::test]
async fn producers_acl_allows_the_markers() {
    // Its ACLs have no selectors.
    if RedisServer::is_redis_6() {
        return;
    }
    let fixture = Fixture::start().await;
    let users = include_str!("../../deploy/redis/users.acl");
    let producer = users.lines().find_map(|line| line.strip_prefix("user producer off ")).unwrap();
    let rules = producer.replace("<stream>", "orders");
    // A selector in parentheses is one argument.
    let (plain_rules, selectors) = rules.split_at(rules.find('(').unwrap());
    let mut command = vec!["ACL", "SETUSER", "producer", "on"];
    command.extend(plain_rules.split_whitespace().chain(selectors.split_inclusive(')').map(str::trim)));
    fixture.redis.exec(&command);
    let url = fixture.redis.url().replace("//", "//producer:PRODUCER_PASSWORD@");
    fixture.insert(&["a"], 1..=1).await;

    fixture.cli().env("RSC_REDIS_URL", &url).run(&["relay", "orders", "--once"]).await.expect_success();

    assert_eq!(fixture.messages()[0][envelope::KEY], "a");
}

mod paired {
    use super::*;

    #[tokio::test]
    async fn sentinel_failover_with_a_killed_relay() {
        lost_events_return_in_order(Servers::Sentinel(RedisSentinel::start()), Relays::OneKilled).await;
    }
}

mod long {
    use super::*;

    #[tokio::test]
    async fn restart_from_a_snapshot_with_a_killed_relay() {
        lost_events_return_in_order(Servers::Standalone(RedisServer::start()), Relays::OneKilled).await;
    }

    #[tokio::test]
    async fn sentinel_failover_with_two_relays() {
        lost_events_return_in_order(Servers::Sentinel(RedisSentinel::start()), Relays::Two).await;
    }

    #[tokio::test]
    async fn sentinel_failover_without_a_relay() {
        lost_events_return_in_order(Servers::Sentinel(RedisSentinel::start()), Relays::NoneRunning).await;
    }

    #[tokio::test]
    async fn cluster_failover_with_a_killed_relay() {
        lost_events_return_in_order(Servers::Cluster(RedisCluster::start()), Relays::OneKilled).await;
    }

    #[tokio::test]
    async fn cluster_failover_without_a_relay() {
        lost_events_return_in_order(Servers::Cluster(RedisCluster::start()), Relays::NoneRunning).await;
    }

    #[tokio::test]
    async fn cluster_failover_with_two_relays() {
        lost_events_return_in_order(Servers::Cluster(RedisCluster::start()), Relays::Two).await;
    }
}
