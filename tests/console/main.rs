//! Browser tests of the console. Each case starts a coordinator and runs a Playwright script from
//! `cases/` in Chromium. Starting Chromium is expensive, so a test runs several cases.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "test helpers may panic"
)]

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{KeyPage, ListedKey, page_field, page_of};
use rsc_protocol::keys::Keys;
use rsc_testkit::{Daemon, Proxy, RedisServer};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const CASE_TIMEOUT: Duration = Duration::from_mins(4);

/// The scripted members send no credentials.
const USERS: &str = "[security]\nauthenticate-member-api = false\nusers = [\n\
     { username = 'eye', password = 'pw-eye', roles = ['READ'] },\n\
     { username = 'ops', password = 'pw-ops', roles = ['WRITE'] },\n]\n";

/// A running `run.mjs`.
struct Browser {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Browser {
    fn start() -> Self {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/console");
        assert!(
            directory.join("node_modules/playwright-core").is_dir()
                && Path::new("/usr/bin/chromium").exists(),
            "console tests need node, chromium and `npm ci` in tests/console: see scripts/install-tools"
        );
        let mut process = Command::new("node")
            .arg("run.mjs")
            .env("RSC_TEST_BINARY", env!("CARGO_BIN_EXE_rsc"))
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("failed to start node: see scripts/install-tools");
        let input = process.stdin.take().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Browser { process, input, output }
    }

    /// Runs a script from `cases/`, passing its `ASK` requests to `handle_request`.
    async fn run(&mut self, case: &str, url: &str, mut handle_request: impl AsyncFnMut(&str)) {
        eprintln!("running {case}");
        let run_case = async {
            self.input.write_all(format!("{case} {url}\n").as_bytes()).await.unwrap();
            while let Some(line) = self.output.next_line().await.unwrap() {
                match line.strip_prefix("ASK ") {
                    Some(request) => {
                        handle_request(request).await;
                        self.input.write_all(b"done\n").await.unwrap();
                    }
                    None if line == "PASSED" => return,
                    None => eprintln!("{line}"),
                }
            }
            panic!("{case} failed; see the output above");
        };
        tokio::time::timeout(CASE_TIMEOUT, run_case).await.expect("browser script timed out");
    }

    async fn run_without_requests(&mut self, case: &str, url: &str) {
        self.run(case, url, async |request| panic!("unexpected request from {case}: {request}")).await;
    }

    /// Runs a script that may request `XADD <key>` to append a message.
    async fn run_with_xadd(&mut self, case: &str, url: &str, redis: &RedisServer) {
        self.run(case, url, async |request| {
            let key = request.strip_prefix("XADD ").unwrap_or_else(|| panic!("{request}"));
            redis.command::<String>(&["XADD", key, "*", "a", "b"]).await;
        })
        .await;
    }

    /// Waits until Chromium has exited and its profile is deleted.
    async fn stop(mut self) {
        drop(self.input);
        assert!(self.process.wait().await.unwrap().success());
    }
}

#[tokio::test]
async fn shows_shard_ownership() {
    let mut browser = Browser::start();
    follows_rebalance_without_reload(&mut browser).await;
    agrees_with_api_on_shard_returned_to_draining_owner(&mut browser).await;
    stable_group_shows_consistent_values(&mut browser).await;
    distinguishes_unknown_from_zero(&mut browser).await;
    stays_responsive_with_large_group(&mut browser).await;
    browser.stop().await;
}

mod long {
    use super::*;

    #[tokio::test]
    async fn shows_misbehaving_consumers() {
        let mut browser = Browser::start();
        follows_stuck_drain_until_fencing(&mut browser).await;
        warns_about_zombie_in_stable_group(&mut browser).await;
        browser.stop().await;
    }

    #[tokio::test]
    async fn manages_streams_and_messages() {
        let mut browser = Browser::start();
        creates_shows_and_removes_streams_and_groups(&mut browser).await;
        manages_stream_data(&mut browser).await;
        skips_and_redrives_a_blocked_message(&mut browser).await;
        selects_messages_by_key_and_error(&mut browser).await;
        shows_and_operates_one_key(&mut browser).await;
        browser.stop().await;
    }

    #[tokio::test]
    async fn counts_outcomes_and_forms_are_truthful() {
        let mut browser = Browser::start();
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(600_000, 600_000).start();
        browser.run("truthful", &daemon.url(), async |command| execute_json(&redis, command)).await;
        browser.stop().await;
    }

    #[tokio::test]
    async fn shows_failures() {
        let mut browser = Browser::start();
        reports_outages_and_reconnects(&mut browser).await;
        overview_loads_immediately_and_clears_errors(&mut browser).await;
        shows_api_and_proxy_errors(&mut browser).await;
        lists_unhealthy_groups_first(&mut browser).await;
        reports_rejected_writes(&mut browser).await;
        reports_filling_redis(&mut browser).await;
        browser.stop().await;
    }

    #[tokio::test]
    async fn shows_what_blocks_a_group() {
        let mut browser = Browser::start();
        leads_from_front_page_to_stuck_shard(&mut browser).await;
        reports_idle_consumer(&mut browser).await;
        reports_migration_blocked_by_other_group(&mut browser).await;
        shows_owner_of_removed_shard(&mut browser).await;
        browser.stop().await;
    }
}

#[tokio::test]
async fn operates_groups() {
    let mut browser = Browser::start();
    scales_rolls_back_evicts_and_deletes(&mut browser).await;
    configures_pauses_and_seeks(&mut browser).await;
    gives_up_key_order(&mut browser).await;
    browser.stop().await;
}

#[tokio::test]
async fn binds_plans_and_shows_exact_current_data() {
    let mut browser = Browser::start();
    for case in ["plans", "refresh", "values", "durations", "empty_views"] {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(600_000, 600_000).start();
        browser.run(case, &daemon.url(), async |command| execute_json(&redis, command)).await;
    }
    browser.stop().await;
}

/// Runs a Redis command whose words are a JSON array.
fn execute_json(redis: &RedisServer, command: &str) {
    let words: Vec<String> = serde_json::from_str(command).unwrap();
    redis.exec(&Vec::from_iter(words.iter().map(String::as_str)));
}

#[tokio::test]
async fn is_safe_and_accessible() {
    let mut browser = Browser::start();
    shows_actions_only_to_writers(&mut browser).await;
    escapes_markup_in_names(&mut browser).await;
    supports_keyboard_navigation(&mut browser).await;
    fits_phone_screen(&mut browser).await;
    browser.stop().await;
}

async fn agrees_with_api_on_shard_returned_to_draining_owner(browser: &mut Browser) {
    let daemon = Daemon::memory().long_lease().start();
    browser.run_without_requests("returned_shard", &daemon.url()).await;
}

async fn follows_rebalance_without_reload(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_without_requests("rebalance", &daemon.url()).await;
}

async fn shows_actions_only_to_writers(browser: &mut Browser) {
    let daemon = Daemon::memory().secure(USERS).long_lease().start();
    browser.run_without_requests("roles", &daemon.url()).await;
}

async fn escapes_markup_in_names(browser: &mut Browser) {
    let daemon = Daemon::memory().long_lease().start();
    browser.run_without_requests("markup", &daemon.url()).await;
}

async fn scales_rolls_back_evicts_and_deletes(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_without_requests("actions", &daemon.url()).await;
}

async fn configures_pauses_and_seeks(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_with_xadd("controls", &daemon.url(), &redis).await;
}

async fn gives_up_key_order(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    browser.run_with_xadd("key_order", &daemon.url(), &redis).await;
}

async fn manages_stream_data(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser
        .run("stream_data", &daemon.url(), async |command| redis.exec(&Vec::from_iter(command.split(' '))))
        .await;
}

async fn creates_shows_and_removes_streams_and_groups(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "200ms");
    let daemon = daemon.set("lag", "stall-timeout", "10m").start();
    let execute = async |command: &str| redis.exec(&Vec::from_iter(command.split(' ')));
    browser.run("stream_lifecycle", &daemon.url(), execute).await;
}

async fn skips_and_redrives_a_blocked_message(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run("skip", &daemon.url(), async |command| redis.exec(&Vec::from_iter(command.split(' ')))).await;
}

async fn selects_messages_by_key_and_error(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(600_000, 600_000).start();
    let execute = async |command: &str| redis.exec(&Vec::from_iter(command.split(' ')));
    browser.run("support", &daemon.url(), execute).await;
}

/// The script's `list ROW` stores a row of the owner's key list. Its other requests are Redis commands.
async fn shows_and_operates_one_key(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(600_000, 600_000).start();
    let execute = async |request: &str| match request.strip_prefix("list ") {
        Some(row) => list_key(&redis, "orders:{orders:0}:billing:mailbox", row),
        None => redis.exec(&Vec::from_iter(request.split(' '))),
    };
    browser.run("key", &daemon.url(), execute).await;
}

/// Stores a JSON row of the owner's key list.
fn list_key(redis: &RedisServer, mailbox: &str, row: &str) {
    let mut row: ListedKey = serde_json::from_str(row).unwrap();
    row.hash = row.key.as_ref().map(|key| key_hash(&key.0));
    let field = page_field(page_of(row.hash));
    let page = KeyPage { keys: vec![row], is_cut_short: false };
    redis.exec(&["HSET", mailbox, &field, &page.encode()]);
}

async fn reports_filling_redis(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "200ms");
    let daemon = daemon.set("lag", "stall-timeout", "5m").start();
    let set_limit = async |request: &str| {
        if request != "fill" {
            return redis.exec(&Vec::from_iter(request.split(' ')));
        }
        let script = "for i = 1, 20000 do redis.call('XADD', KEYS[1], '*', 'a', string.rep('x', 1000)) end";
        redis.exec(&["EVAL", script, "1", "orders:0"]);
        let info: String = redis.query(&["INFO", "memory"]);
        let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap();
        let limit = used.parse::<u64>().unwrap() * 100 / 94;
        redis.exec(&["CONFIG", "SET", "maxmemory", &limit.to_string()]);
    };
    browser.run("memory", &daemon.url(), set_limit).await;
}

async fn shows_owner_of_removed_shard(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    browser.run_with_xadd("removed_shard", &daemon.url(), &redis).await;
}

async fn reports_idle_consumer(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(5_000, 20_000).short_routing_ttl();
    let daemon = daemon.set("lag", "sample-interval", "500ms").set("lag", "stall-timeout", "3s").start();
    browser.run_with_xadd("idle_consumer", &daemon.url(), &redis).await;
}

async fn reports_migration_blocked_by_other_group(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    browser.run_with_xadd("blocked_migration", &daemon.url(), &redis).await;
}

async fn shows_api_and_proxy_errors(browser: &mut Browser) {
    let daemon = Daemon::memory().long_lease().start();
    browser.run_without_requests("errors", &daemon.url()).await;
}

async fn supports_keyboard_navigation(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_without_requests("keyboard", &daemon.url()).await;
}

async fn fits_phone_screen(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_without_requests("phone", &daemon.url()).await;
}

async fn reports_outages_and_reconnects(browser: &mut Browser) {
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).long_lease().start();
    let mut daemon = Some(start());
    let address = Proxy::start(daemon.as_ref().unwrap().port());
    browser
        .run("reconnect", &address.http_url(), async |request| match request {
            "kill" => {
                daemon.take().unwrap().kill();
                address.set_upstream(None);
            }
            "start" => address.set_upstream(Some(daemon.insert(start()).port())),
            "pause redis" => redis.pause(),
            "resume redis" => redis.resume(),
            other => panic!("{other}"),
        })
        .await;
}

async fn overview_loads_immediately_and_clears_errors(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser.run_without_requests("overview", &daemon.url()).await;
}

async fn leads_from_front_page_to_stuck_shard(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(600_000, 600_000).set("lag", "sample-interval", "200ms");
    let daemon = daemon.set("lag", "stall-timeout", "3s").start();
    let backlog = "for i = 1, 14093 do redis.call('XADD', KEYS[i > 3 and 1 or 2], '*', 'a', 'b') end";
    browser
        .run("lag", &daemon.url(), async |request| match request {
            "backlog" => redis.exec(&["EVAL", backlog, "2", "orders:1", "orders:2"]),
            command => redis.exec(&command.split(' ').collect::<Vec<_>>()),
        })
        .await;
}

async fn stable_group_shows_consistent_values(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "200ms").start();
    browser.run_without_requests("stable_group", &daemon.url()).await;
}

async fn distinguishes_unknown_from_zero(browser: &mut Browser) {
    let daemon = Daemon::memory().long_lease().start();
    browser.run_without_requests("unknown_values", &daemon.url()).await;
}

async fn lists_unhealthy_groups_first(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let keys = Keys::default();
    browser
        .run("unhealthy_groups", &daemon.url(), async |request| {
            let key = keys.metadata(&GroupKey::new("orders", request).unwrap());
            match request {
                "lost" => drop(redis.command::<i64>(&["DEL", &key]).await),
                "corrupt" => drop(redis.command::<i64>(&["HSET", &key, "aggregate", "{"]).await),
                other => panic!("{other}"),
            }
        })
        .await;
}

async fn reports_rejected_writes(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    browser
        .run("rejected_writes", &daemon.url(), async |request| {
            let replicas = if request == "reject" { "1" } else { "0" };
            redis.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", replicas]).await;
        })
        .await;
}

async fn follows_stuck_drain_until_fencing(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(8_000, 20_000).start();
    browser.run_without_requests("stuck_drain", &daemon.url()).await;
}

async fn warns_about_zombie_in_stable_group(browser: &mut Browser) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(4_000, 20_000).start();
    browser.run_without_requests("zombie", &daemon.url()).await;
}

async fn stays_responsive_with_large_group(browser: &mut Browser) {
    let daemon = Daemon::memory().long_lease().start();
    browser.run_without_requests("large_group", &daemon.url()).await;
}

/// Regenerates the screenshots in `docs/images`:
/// `cargo nextest run --test console --run-ignored only -E 'test(pictures)'`.
#[tokio::test]
#[ignore = "not a test: it writes docs/images"]
async fn pictures_for_the_documentation() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis)
        .lease(8_000, 40_000)
        .set("coordination", "heartbeat-interval", "3s")
        .set("audit", "sink", "redis")
        .set("lag", "sample-interval", "1s")
        .set("lag", "stall-timeout", "4m")
        .set("producer", "routing-cache-ttl", "3s")
        .set("producer", "publish-margin", "1s")
        .start();
    let mut browser = Browser::start();
    browser.run_without_requests("demo_screenshots", "").await;
    browser
        .run("screenshots", &daemon.url(), async |request| match request {
            "traffic" => generate_traffic(&redis, true).await,
            "lag" => generate_traffic(&redis, false).await,
            row if row.starts_with("list ") => {
                list_key(&redis, "payment-events:{payment-events:0}:ledger:mailbox", &row["list ".len()..]);
            }
            command => execute_json(&redis, command),
        })
        .await;
    browser.stop().await;
}

/// Starts continuous traffic, or adds a one-off backlog to the shards that will be removed.
async fn generate_traffic(redis: &RedisServer, continuous: bool) {
    let mut connection = redis.connection().await;
    let add = |shard: usize, number: usize| {
        let mut command = redis::cmd("XADD");
        command
            .arg(format!("order-events:{shard}"))
            .arg("*")
            .arg("order")
            .arg(format!("A-{}", 48_200 + number));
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
        for round in 0..usize::MAX {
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
                    read.arg("STREAMS").arg(format!("order-events:{shard}")).arg(">");
                    read.exec_async(&mut connection).await.unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    });
}
