//! The warning about messages that another program has trimmed before the consumer started.

use rsc_protocol::lag::ENTRIES_READ_LUA;
use rsc_testkit::{Tool, wait_until};

use super::fixture::Fixture;

/// An older server leaves the gap in its counters, where the coordinator finds it.
#[tokio::test]
async fn warns_of_a_gap_that_its_read_erases_from_the_counters() {
    let fixture = Fixture::new(1).await;
    let script = "for i = 1, 20 do redis.call('XADD', KEYS[1], 'MAXLEN', 2, '*', 'number', i) end \
                  return keeps_entries_read and 1 or 0";
    let script = [ENTRIES_READ_LUA, script].concat();
    let erases_gap: bool = fixture.redis.command(&["EVAL", &script, "1", "orders:0"]).await;

    let mut command = fixture.command("consume", &["--log-format=text"]);
    command.arg("--log").arg(fixture.path("log"));
    let _consumer = fixture.spawn_observed(command);
    wait_until("the rest is handled", async || fixture.events("handled").len() == 2).await;

    let log = fixture.stderr();
    let warning = log.lines().find(|line| line.contains("unread messages no longer exist"));
    assert_eq!(warning.map(|line| line.contains("count=18")), erases_gap.then_some(true), "{log}");

    // Redis 6.2 has no counters.
    let has_counters = !fixture.redis.info("server").unwrap()["redis_version"].starts_with("6.");
    if has_counters && !erases_gap {
        Tool::on(&fixture.redis).doctor().await.expect("shard.trimmed", "error", "18 unread messages");
    }
}
