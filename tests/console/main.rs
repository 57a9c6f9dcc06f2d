//! The console in a real browser (Debian's Chromium, driven by `playwright-core`): what it shows of a real daemon. The cases are
//! in `cases/`; whatever fails there fails here.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

#[path = "../support/mod.rs"]
mod support;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use support::{Daemon, Proxy, RedisServer};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

/// How long a case may take as a whole, on a slow machine.
const CASE_TIMEOUT: Duration = Duration::from_secs(240);

/// One user who may read and one who may write.
const USERS: &str = "[security]\nusers = [\n\
     { username = 'eye', password = 'pw-eye', roles = ['READ'] },\n\
     { username = 'ops', password = 'pw-ops', roles = ['WRITE'] },\n]\n";

/// Runs a case; what it asks for is done by `answer`.
async fn run(case: &str, url: &str, mut handle_request: impl AsyncFnMut(&str)) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/console");
    assert!(
        directory.join("node_modules/playwright-core").is_dir() && Path::new("/usr/bin/chromium").exists(),
        "the tests of the console need node, chromium and `npm ci` in tests/console: see scripts/need-test-tools"
    );
    let mut child = Command::new("node")
        .args(["run.mjs", case, url])
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("node can be started: see scripts/need-test-tools");
    let mut replies = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let run_case = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            match line.strip_prefix("ASK ") {
                Some(request) => {
                    handle_request(request).await;
                    replies.write_all(b"done\n").await.unwrap();
                }
                None => eprintln!("{line}"),
            }
        }
        child.wait().await.unwrap()
    };
    let status = tokio::time::timeout(CASE_TIMEOUT, run_case).await.expect("the case comes to an end");
    assert!(status.success(), "{case}: {status}; what it found is above");
}

async fn run_without_requests(case: &str, url: &str) {
    run(case, url, async |request| panic!("{case} asks for {request}")).await;
}

#[tokio::test]
async fn a_rebalance_is_watched_from_its_start_to_its_end() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("rebalance", &daemon.url()).await;
}

#[tokio::test]
async fn who_may_only_read_sees_no_action_and_who_may_write_does() {
    let daemon = Daemon::memory().secure(USERS).long_lease().start();
    run_without_requests("roles", &daemon.url()).await;
}

#[tokio::test]
async fn markup_in_names_stays_text() {
    let daemon = Daemon::memory().long_lease().start();
    run_without_requests("markup", &daemon.url()).await;
}

#[tokio::test]
async fn every_action_says_what_it_does_and_refusals_are_shown_as_they_are() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("actions", &daemon.url()).await;
}

#[tokio::test]
async fn who_holds_a_removed_shard_is_named_and_long_names_break_nothing() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    run("handover", &daemon.url(), async |request| {
        let key = request.strip_prefix("a record in ").unwrap_or_else(|| panic!("{request}"));
        redis.command::<String>(&["XADD", key, "*", "a", "b"]).await;
    })
    .await;
}

#[tokio::test]
async fn a_consumer_that_sends_heartbeats_and_reads_nothing_is_named_with_what_to_do() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(10_000, 20_000).short_routing_ttl().start();
    run("idle", &daemon.url(), async |request| {
        let key = request.strip_prefix("a record in ").unwrap_or_else(|| panic!("{request}"));
        redis.command::<String>(&["XADD", key, "*", "a", "b"]).await;
    })
    .await;
}

#[tokio::test]
async fn a_group_that_nobody_reads_is_named_on_the_pages_of_the_others() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    run("unread", &daemon.url(), async |request| {
        let key = request.strip_prefix("a record in ").unwrap_or_else(|| panic!("{request}"));
        redis.command::<String>(&["XADD", key, "*", "a", "b"]).await;
    })
    .await;
}

#[tokio::test]
async fn nobody_who_presses_a_button_is_told_of_http() {
    let daemon = Daemon::memory().long_lease().start();
    run_without_requests("words", &daemon.url()).await;
}

#[tokio::test]
async fn everything_can_be_done_with_the_keyboard() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("keyboard", &daemon.url()).await;
}

#[tokio::test]
async fn on_a_phone_no_page_scrolls_sideways() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("phone", &daemon.url()).await;
}

#[tokio::test]
async fn it_says_when_it_is_not_live_and_is_live_again_after_a_restart() {
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).long_lease().start();
    let mut daemon = Some(start());
    let address = Proxy::start(daemon.as_ref().unwrap().port()).await;
    run("live", &address.http_url(), async |request| match request {
        "kill" => {
            daemon.take().unwrap().kill();
            address.set_upstream(None);
        }
        "start" => address.set_upstream(Some(daemon.insert(start()).port())),
        "silence redis" => redis.pause(),
        "wake redis" => redis.resume(),
        other => panic!("{other}"),
    })
    .await;
}

#[tokio::test]
async fn all_groups_are_there_at_once_and_no_message_outlives_its_cause() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("overview", &daemon.url()).await;
}

#[tokio::test]
async fn a_group_in_which_nothing_happens_agrees_with_itself() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run_without_requests("calm", &daemon.url()).await;
}

#[tokio::test]
async fn what_is_unknown_is_not_0() {
    let daemon = Daemon::memory().long_lease().start();
    run_without_requests("unknown", &daemon.url()).await;
}

#[tokio::test]
async fn groups_that_need_a_person_come_first_and_a_lost_one_can_be_deleted() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let keys = Keys::default();
    run("trouble", &daemon.url(), async |request| {
        let key = keys.metadata(&GroupKey::new("orders", request).unwrap());
        match request {
            "lost" => drop(redis.command::<i64>(&["DEL", &key]).await),
            "spoilt" => drop(redis.command::<i64>(&["HSET", &key, "aggregate", "{"]).await),
            other => panic!("{other}"),
        }
    })
    .await;
}

#[tokio::test]
async fn a_redis_that_takes_no_writes_is_named_on_the_page_of_a_group() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    run("full", &daemon.url(), async |request| {
        let limit = if request == "full" { "1" } else { "0" };
        redis.command::<()>(&["CONFIG", "SET", "maxmemory", limit]).await;
    })
    .await;
}

#[tokio::test]
async fn a_consumer_that_refuses_to_drain_is_named_with_its_shards_and_the_time_it_has() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(8_000, 20_000).start();
    run_without_requests("stubborn", &daemon.url()).await;
}

#[tokio::test]
async fn a_fenced_consumer_that_goes_on_reading_is_shown_although_the_group_is_stable() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(4_000, 20_000).start();
    run_without_requests("zombie", &daemon.url()).await;
}

#[tokio::test]
async fn ten_thousand_shards_and_a_thousand_members_stay_usable() {
    let daemon = Daemon::memory().long_lease().start();
    run_without_requests("many", &daemon.url()).await;
}

/// The pictures of `docs/console.md`: `cargo nextest run --test console --run-ignored only -E 'test(pictures)'`.
#[tokio::test]
#[ignore = "not a test: it writes docs/images"]
async fn pictures_for_the_documentation() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis)
        .lease(8_000, 40_000)
        .set("coordination", "heartbeat-interval", "3s")
        .set("audit", "sink", "redis")
        .set("producer", "routing-cache-ttl", "3s")
        .set("producer", "publish-margin", "1s")
        .start();
    run("screenshots", &daemon.url(), async |request| match request {
        "records" => generate_traffic(&redis, true).await,
        "lag" => generate_traffic(&redis, false).await,
        "lose invoices" => {
            let key = Keys::default().metadata(&GroupKey::new("invoices", "archive").unwrap());
            redis.command::<i64>(&["DEL", &key]).await;
        }
        other => panic!("{other}"),
    })
    .await;
}

/// Records of the pictures' streams. `goes_on`: producers and consumers that never stop.
async fn generate_traffic(redis: &RedisServer, continuous: bool) {
    let mut connection = redis.connection().await;
    let add = |shard: usize, number: usize| {
        let mut command = redis::cmd("XADD");
        command.arg(format!("orders:{shard}")).arg("*").arg("order").arg(format!("A-{}", 48_200 + number));
        command
            .arg("customer")
            .arg(format!("c-{}", number * 37 % 911))
            .arg("total")
            .arg(format!("{}.90 EUR", number % 240 + 4));
        command
    };
    if !continuous {
        for shard in 28..32 {
            for number in 0..17 * (shard - 26) {
                add(shard, number).exec_async(&mut connection).await.unwrap();
            }
        }
        return;
    }
    tokio::spawn(async move {
        for round in 0_usize.. {
            for number in 0..18 + round % 23 {
                add((number * 7 + round) % 28, round * 40 + number)
                    .exec_async(&mut connection)
                    .await
                    .unwrap();
            }
            for shard in (0..28).filter(|shard| (shard + round) % 3 != 0) {
                for group in ["billing", "fraud-check"] {
                    let mut read = redis::cmd("XREADGROUP");
                    read.arg("GROUP").arg(group).arg("worker").arg("COUNT").arg(1 + round % 3);
                    if round % 5 != 0 {
                        read.arg("NOACK");
                    }
                    read.arg("STREAMS").arg(format!("orders:{shard}")).arg(">");
                    read.exec_async(&mut connection).await.unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    });
}
