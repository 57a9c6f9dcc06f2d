//! A consumer whose DNS lookups take longer than its requests may.

use std::process::Command;

use rsc_testkit::{slow_dns_library, wait_until};

use super::fixture::Fixture;

/// Returns the age of the connection that waits for new messages, in seconds.
fn watcher_age(fixture: &Fixture) -> Option<u64> {
    let clients: String = fixture.redis.query(&["CLIENT", "LIST"]);
    let watcher = clients.lines().find(|line| line.contains(" cmd=xread "))?;
    watcher.split(' ').find_map(|field| field.strip_prefix("age="))?.parse().ok()
}

#[tokio::test]
async fn consumer_joins_waits_for_messages_and_names_dns_when_it_reconnects() {
    let fixture = Fixture::with_lease(1, 6_000).await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["consume", "orders", "g", "--discard", "--command-timeout", "1s"]);
    command.args(["--coordinator", &fixture.daemon.url().replace("127.0.0.1", "coordinator.test")]);
    command.args(["--redis-url", &fixture.redis.url().replace("127.0.0.1", "redis.test")]);
    command.env("LD_PRELOAD", slow_dns_library(&fixture.path("")));
    let _consumer = fixture.spawn_observed(command);

    // A read blocks for under 3 s.
    wait_until("the watcher has outlived its first read", async || watcher_age(&fixture) > Some(3)).await;

    let logged = fixture.stderr().len();
    fixture.redis.exec(&["CLIENT", "KILL", "TYPE", "normal"]);
    let names_dns = async || fixture.stderr()[logged..].contains("DNS lookup of redis.test failed");
    wait_until("a failed read names DNS", names_dns).await;
}
