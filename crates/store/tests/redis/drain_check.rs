//! The drain check on real streams, including deleted, trimmed and claimed entries (protocol:
//! "Resizing").

use std::assert_matches;

use crate::support::stores::store;
use rsc_group_core::ShardSet;
use rsc_protocol::resize::BlockReason::{self, GroupMissing, Pending, Undelivered, WrongType};
use rsc_store::{DrainBlocker, DrainStatus, RedisStore, StoreError, StreamAdmin};
use rsc_testkit::{RedisServer, free_port};

const KEY: &str = "orders:0";

/// A server, a store, and the shard `orders:0`, on which `billing` is the coordinated group.
struct Shard {
    server: RedisServer,
    store: RedisStore,
}

impl Shard {
    async fn provisioned() -> Self {
        let server = RedisServer::start();
        let store = store(server.url());
        store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
        Shard { server, store }
    }

    fn ok(&self, command: &str) {
        self.server.exec(&command.split(' ').collect::<Vec<_>>());
    }

    fn add(&self, ids: std::ops::RangeInclusive<u32>) {
        ids.for_each(|id| self.ok(&format!("XADD {KEY} {id}-0 field value")));
    }

    /// Delivers everything to a consumer of the group.
    fn read(&self, group: &str) {
        self.ok(&format!("XREADGROUP GROUP {group} someone STREAMS {KEY} >"));
    }

    fn acknowledge(&self, group: &str, ids: std::ops::RangeInclusive<u32>) {
        ids.for_each(|id| self.ok(&format!("XACK {KEY} {group} {id}-0")));
    }

    fn delete(&self, ids: std::ops::RangeInclusive<u32>) {
        ids.for_each(|id| self.ok(&format!("XDEL {KEY} {id}-0")));
    }

    async fn check_for(&self, coordinated: &[&str]) -> DrainStatus {
        let coordinated: Vec<String> = coordinated.iter().map(|name| (*name).to_owned()).collect();
        let mut checks =
            self.store.check_drained("orders", &ShardSet::from([0]), &coordinated).await.unwrap();
        checks.remove(&0).unwrap()
    }

    async fn blockers(&self) -> Vec<DrainBlocker> {
        match self.check_for(&["billing"]).await {
            DrainStatus::NotEmpty { blockers } => blockers,
            check @ DrainStatus::Empty { .. } => panic!("{check:?}"),
        }
    }

    /// Returns the only blocker.
    async fn blocker(&self) -> DrainBlocker {
        let mut blockers = self.blockers().await;
        assert_eq!(blockers.len(), 1, "{blockers:?}");
        blockers.remove(0)
    }

    async fn assert_drained(&self, dangling: u64) {
        let check = self.check_for(&["billing"]).await;
        assert_eq!(check, DrainStatus::Empty { key_exists: true, dangling });
    }

    /// The `lag` of `XINFO GROUPS` for the first group.
    fn lag(&self) -> redis::Value {
        let mut groups: Vec<Vec<redis::Value>> = self.server.try_query(&["XINFO", "GROUPS", KEY]).unwrap();
        groups.remove(0).pop().unwrap()
    }
}

/// Builds a blocker with exact counts: undelivered, pending and dangling.
fn blocked_by(group: &str, reason: BlockReason, counts: [u64; 3], oldest: Option<&str>) -> DrainBlocker {
    let [undelivered, pending, dangling] = counts;
    DrainBlocker {
        consumer_group: group.to_owned(),
        reason,
        undelivered,
        undelivered_is_lower_bound: false,
        pending,
        pending_is_upper_bound: false,
        dangling,
        oldest_id: oldest.map(str::to_owned),
    }
}

#[tokio::test]
async fn reports_undelivered_then_pending_then_drained() {
    let shard = Shard::provisioned().await;
    shard.add(1..=3);
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [3, 0, 0], Some("1-0")));
    shard.read("billing");
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 3, 0], Some("1-0")));
    shard.add(4..=4);
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [1, 3, 0], Some("4-0")));
    shard.read("billing");
    shard.acknowledge("billing", 1..=2);
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 2, 0], Some("3-0")));
    shard.acknowledge("billing", 3..=4);
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn uncoordinated_groups_block_drain() {
    let shard = Shard::provisioned().await;
    shard.ok(&format!("XGROUP CREATE {KEY} audit 0"));
    shard.ok(&format!("XGROUP CREATE {KEY} warehouse 0"));
    shard.add(1..=2);
    shard.read("billing");
    shard.acknowledge("billing", 1..=2);
    shard.read("warehouse");
    let expected = [
        blocked_by("audit", Undelivered, [2, 0, 0], Some("1-0")),
        blocked_by("warehouse", Pending, [0, 2, 0], Some("1-0")),
    ];
    assert_eq!(shard.blockers().await, expected);
    shard.read("audit");
    shard.acknowledge("audit", 1..=2);
    assert_eq!(shard.blocker().await.consumer_group, "warehouse");
    shard.acknowledge("warehouse", 1..=2);
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn reports_missing_coordinated_group() {
    let shard = Shard::provisioned().await;
    let check = shard.check_for(&["billing", "audit"]).await;
    let missing = blocked_by("audit", GroupMissing, [0, 0, 0], None);
    assert_eq!(check, DrainStatus::NotEmpty { blockers: vec![missing] });
    shard.add(1..=2);
    shard.read("billing");
    shard.acknowledge("billing", 1..=2);
    let check = shard.check_for(&["billing", "audit"]).await;
    let missing = blocked_by("audit", GroupMissing, [2, 0, 0], Some("1-0"));
    assert_eq!(check, DrainStatus::NotEmpty { blockers: vec![missing] });
    shard.ok(&format!("DEL {KEY}"));
    let check = shard.check_for(&["billing", "audit"]).await;
    assert_eq!(check, DrainStatus::Empty { key_exists: false, dangling: 0 });
    // A producer recreates the stream without groups.
    shard.add(1..=1);
    let blockers = shard.blockers().await;
    assert_eq!(blockers, [blocked_by("billing", GroupMissing, [1, 0, 0], Some("1-0"))]);
    let check = shard.check_for(&[]).await;
    assert_eq!(check, DrainStatus::Empty { key_exists: true, dangling: 0 });
}

#[tokio::test]
async fn respects_manually_set_cursor() {
    let shard = Shard::provisioned().await;
    shard.add(1..=5);
    shard.ok(&format!("XGROUP SETID {KEY} billing $"));
    shard.assert_drained(0).await;
    shard.ok(&format!("XGROUP SETID {KEY} billing 2-0"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [3, 0, 0], Some("3-0")));
    shard.ok(&format!("XGROUP SETID {KEY} billing 0"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [5, 0, 0], Some("1-0")));
    shard.ok(&format!("XGROUP SETID {KEY} billing 99-0"));
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn ignores_messages_deleted_before_delivery() {
    let shard = Shard::provisioned().await;
    shard.add(1..=3);
    shard.read("billing");
    shard.acknowledge("billing", 1..=3);
    shard.add(4..=5);
    shard.delete(4..=4);
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [1, 0, 0], Some("5-0")));
    shard.delete(5..=5);
    // Redis reports a misleading lag here, so the check must not use it.
    assert_ne!(shard.lag(), redis::Value::Int(0));
    shard.assert_drained(0).await;
    // Delete all remaining messages.
    shard.delete(1..=3);
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn ignores_messages_trimmed_before_delivery() {
    let shard = Shard::provisioned().await;
    shard.add(1..=20);
    shard.ok(&format!("XREADGROUP GROUP billing someone COUNT 5 STREAMS {KEY} >"));
    shard.acknowledge("billing", 1..=5);
    shard.ok(&format!("XTRIM {KEY} MAXLEN 4"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [4, 0, 0], Some("17-0")));
    shard.ok(&format!("XTRIM {KEY} MAXLEN 0"));
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn dangling_entries_are_counted_but_do_not_block() {
    let shard = Shard::provisioned().await;
    shard.add(1..=9);
    shard.read("billing");
    shard.delete(1..=2);
    shard.delete(5..=5);
    shard.delete(8..=9);
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 4, 5], Some("3-0")));
    shard.acknowledge("billing", 3..=6);
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 1, 4], Some("7-0")));
    shard.delete(7..=7);
    shard.assert_drained(5).await;
    // Add one acknowledged and one pending message after the dangling entries.
    shard.add(10..=11);
    shard.read("billing");
    shard.acknowledge("billing", 10..=10);
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 1, 5], Some("11-0")));
    shard.ok(&format!("XTRIM {KEY} MAXLEN 0"));
    shard.assert_drained(6).await;
}

#[tokio::test]
async fn counts_pending_entries_of_all_consumers() {
    let shard = Shard::provisioned().await;
    shard.add(1..=4);
    shard.ok(&format!("XREADGROUP GROUP billing one COUNT 1 STREAMS {KEY} >"));
    shard.ok(&format!("XREADGROUP GROUP billing two COUNT 1 STREAMS {KEY} >"));
    shard.ok(&format!("XREADGROUP GROUP billing three NOACK STREAMS {KEY} >"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 2, 0], Some("1-0")));
    // Deleting a consumer discards its pending entries.
    shard.ok(&format!("XGROUP DELCONSUMER {KEY} billing one"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 1, 0], Some("2-0")));
    shard.ok(&format!("XGROUP DELCONSUMER {KEY} billing two"));
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn counts_force_claimed_entry() {
    let shard = Shard::provisioned().await;
    shard.add(1..=2);
    shard.read("billing");
    shard.acknowledge("billing", 1..=2);
    shard.ok(&format!("XCLAIM {KEY} billing someone 0 1-0 FORCE"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 1, 0], Some("1-0")));
}

#[tokio::test]
async fn handles_maximum_entry_id() {
    let shard = Shard::provisioned().await;
    let last = "18446744073709551615-18446744073709551615";
    shard.ok(&format!("XADD {KEY} {last} field value"));
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [1, 0, 0], Some(last)));
    shard.read("billing");
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 1, 0], Some(last)));
    shard.ok(&format!("XDEL {KEY} {last}"));
    shard.assert_drained(1).await;
    shard.ok(&format!("XACK {KEY} billing {last}"));
    shard.assert_drained(0).await;
}

#[tokio::test]
async fn wrong_key_type_blocks_drain() {
    let shard = Shard::provisioned().await;
    for command in ["RPUSH orders:0 x", "SET orders:0 x", "HSET orders:0 f x"] {
        shard.ok(&format!("DEL {KEY}"));
        shard.ok(command);
        assert_eq!(shard.blocker().await, blocked_by("", WrongType, [0, 0, 0], None));
    }
}

#[tokio::test]
async fn caps_backlog_counts() {
    let shard = Shard::provisioned().await;
    shard.add(1..=99);
    assert_eq!(shard.blocker().await, blocked_by("billing", Undelivered, [99, 0, 0], Some("1-0")));
    shard.add(100..=150);
    let blocker = shard.blocker().await;
    assert_eq!((blocker.undelivered, blocker.undelivered_is_lower_bound), (100, true));
    shard.read("billing");
    let blocker = shard.blocker().await;
    assert_eq!((blocker.pending, blocker.pending_is_upper_bound, blocker.dangling), (150, true, 0));
    shard.acknowledge("billing", 1..=51);
    assert_eq!(shard.blocker().await, blocked_by("billing", Pending, [0, 99, 0], Some("52-0")));
}

#[tokio::test]
async fn stops_counting_early_for_large_messages() {
    let shard = Shard::provisioned().await;
    let big = "x".repeat(100_000);
    for id in 1..=60 {
        shard.server.exec(&["XADD", KEY, &format!("{id}-0"), "field", &big]);
    }
    let blocker = shard.blocker().await;
    assert!(blocker.undelivered_is_lower_bound && (3..=15).contains(&blocker.undelivered), "{blocker:?}");
}

#[tokio::test]
async fn decodes_group_name_lossily() {
    let shard = Shard::provisioned().await;
    shard.add(1..=1);
    shard.read("billing");
    shard.acknowledge("billing", 1..=1);
    let name: &[u8] = b"au\xffdit";
    let mut command = redis::cmd("XGROUP");
    command.arg("CREATE").arg(KEY).arg(name).arg("0");
    let () = command.query(&mut shard.server.blocking_connection()).unwrap();
    assert_eq!(shard.blocker().await, blocked_by("au\u{fffd}dit", Undelivered, [1, 0, 0], Some("1-0")));
}

#[tokio::test]
async fn checks_a_thousand_shards() {
    let server = RedisServer::start();
    let store = store(server.url());
    let shards = ShardSet::from(0..1000);
    for group in ["billing", "audit"] {
        store.provision("orders", group, &shards).await.unwrap();
    }
    server.exec(&["XADD", "orders:17", "1-0", "a", "b"]);
    server.exec(&["DEL", "orders:400"]);
    server.exec(&["SET", "orders:999", "x"]);
    server.exec(&["CONFIG", "RESETSTAT"]);
    let coordinated = ["billing".to_owned(), "audit".to_owned()];
    let checks = store.check_drained("orders", &shards, &coordinated).await.unwrap();
    assert_eq!(checks.keys().copied().collect::<ShardSet>(), shards);
    assert_eq!(server.call_count("evalsha"), 1000);
    let not_empty = checks.iter().filter(|(_, check)| matches!(check, DrainStatus::NotEmpty { .. }));
    assert_eq!(not_empty.map(|(shard, _)| *shard).collect::<Vec<_>>(), [17, 999]);
    assert_eq!(checks[&400], DrainStatus::Empty { key_exists: false, dangling: 0 });
}

#[tokio::test]
async fn fails_on_replica_or_unavailable_server() {
    let shard = Shard::provisioned().await;
    let shards = ShardSet::from(0..40);
    shard.server.exec(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    let error = shard.store.check_drained("orders", &shards, &[]).await.unwrap_err();
    // A replica may lag, so it cannot confirm that a shard is drained.
    assert_matches!(&error, StoreError::Rejected(text) if text.to_string().contains("READONLY"));
    shard.server.kill();
    let error = shard.store.check_drained("orders", &shards, &[]).await.unwrap_err();
    assert_matches!(error, StoreError::Unavailable(_));
}

#[tokio::test]
async fn a_deleted_large_message_stops_blocking_at_once() {
    let shard = Shard::provisioned().await;
    // Behind so many messages, `MEMORY USAGE` does not show the size of another one.
    let fill = "for i = 1, 3000 do redis.call('XADD', KEYS[1], i .. '-0', 'a', 'b') end";
    shard.ok("CONFIG SET stream-node-max-entries 2");
    shard.server.exec(&["EVAL", fill, "1", KEY]);
    shard.ok(&format!("XGROUP SETID {KEY} billing $"));
    let many_fields = vec!["a"; 20_000].join(" ");
    let one_field = format!("a {}", "x".repeat(2 << 20));
    for (id, fields) in [(4_000, many_fields), (5_000, one_field)] {
        shard.ok(&format!("XADD {KEY} {id}-0 {fields}"));
        assert_eq!(shard.blocker().await.reason, Undelivered);
        // Another message restores the length.
        shard.delete(id..=id);
        shard.add(id + 1..=id + 1);
        shard.ok(&format!("XGROUP SETID {KEY} billing {}-0", id - 1));
        assert_eq!(shard.blocker().await.undelivered, 1);
        shard.ok(&format!("XGROUP SETID {KEY} billing $"));
        shard.assert_drained(0).await;
    }
}
