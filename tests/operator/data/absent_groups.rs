//! The messages in new shards stay for Redis consumer groups that have no metadata.

use rsc_testkit::wait_until;

use super::Fixture;

impl Fixture {
    /// Appends a message that only `billing` has acknowledged.
    fn handle_in_billing(&self, key: &str) {
        self.fill(key, 1);
        self.exec(&format!("XGROUP SETID {key} billing $"));
    }

    /// Returns the messages that a group has not read in a shard.
    fn read_as(&self, group: &str, key: &str) -> usize {
        let script = "return #redis.call('XREADGROUP', 'GROUP', ARGV[1], 'c', 'STREAMS', KEYS[1], '>')[1][2]";
        self.redis.query(&["EVAL", script, "1", key, group])
    }
}

#[tokio::test]
async fn deleted_group_loses_nothing_when_the_stream_grows_and_shrinks() {
    let fixture = Fixture::new().await;
    fixture.expect("delete orders mail --reason r", 0, &[]).await;
    fixture.expect("scale orders 4 --reason r --wait", 0, &[]).await;
    fixture.handle_in_billing("orders:3");
    fixture.expect("retention orders --window 0s --reason r", 0, &["mail"]).await;
    fixture.expect("scale orders 2 --retire delete --reason r", 0, &["waits for group \"mail\""]).await;
    assert_eq!(fixture.read_as("mail", "orders:3"), 1);
}

#[tokio::test]
async fn deleted_group_is_extended_by_a_repair_and_by_a_creation_with_more_shards() {
    let fixture = Fixture::new().await;
    fixture.expect("delete orders mail --reason r", 0, &[]).await;
    fixture.exec("DEL orders:1");
    fixture.expect("repair shards orders --reason r", 0, &[]).await;
    fixture.fill("orders:1", 1);
    assert_eq!(fixture.read_as("mail", "orders:1"), 1);

    fixture.expect("delete orders billing --from-redis --reason r", 0, &[]).await;
    // Only a stream without pending messages can get another count.
    fixture.exec("XGROUP DELCONSUMER orders:1 mail c");
    fixture.expect("create orders sms --shards 3", 0, &[]).await;
    fixture.fill("orders:2", 1);
    assert_eq!(fixture.read_as("mail", "orders:2"), 1);
    assert_eq!(fixture.redis.query::<u64>(&["XGROUP", "DESTROY", "orders:2", "billing"]), 0);
}

#[tokio::test]
async fn retention_waits_until_an_unmanaged_group_exists_on_a_new_shard() {
    let fixture = Fixture::new().await;
    fixture.exec("XGROUP CREATE orders:0 legacy 0");
    fixture.exec("XGROUP CREATE orders:1 legacy 0");
    fixture.expect("scale orders 4 --reason r --wait", 0, &[]).await;
    fixture.exec("XGROUP CREATE orders:3 legacy 1-1");
    fixture.fill_acknowledged("orders:2", "1-1");
    fixture.fill_acknowledged("orders:3", "1-1");
    fixture.expect("retention orders --window 0s --reason r", 0, &["legacy"]).await;
    wait_until("the shard that has the group is trimmed", async || fixture.length("orders:3") == 0).await;
    assert_eq!(fixture.length("orders:2"), 1);

    fixture.expect("delete orders legacy --from-redis --reason r", 0, &[]).await;
    wait_until("the other shard is trimmed", async || fixture.length("orders:2") == 0).await;
}
