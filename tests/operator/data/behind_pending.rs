//! Retention of the acknowledged messages that follow a pending one.

use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

use super::Fixture;

/// Appends one message for each letter of `ARGV[1]`, `ARGV[2]` times, with the letter as its key. Both
/// groups read them, and `billing` leaves those with a capital letter pending.
const PUBLISH_AND_HANDLE: &str = "
    local pending = {}
    for _ = 1, ARGV[2] do
        for letter in ARGV[1]:gmatch('.') do
            local id = redis.call('XADD', KEYS[1], '*', 'rsc-key', letter:lower())
            if letter:match('%u') then pending[#pending + 1] = id end
        end
    end
    for _, group in ipairs({ 'billing', 'mail' }) do redis.call('XGROUP', 'SETID', KEYS[1], group, '$') end
    for _, id in ipairs(pending) do redis.call('XCLAIM', KEYS[1], 'billing', 'c', 0, id, 'FORCE', 'JUSTID') end
    return pending";

impl Fixture {
    /// Returns the IDs of the pending messages.
    fn handle(&self, key: &str, letters: &str, times: u32) -> Vec<String> {
        self.redis.query(&["EVAL", PUBLISH_AND_HANDLE, "1", key, letters, &times.to_string()])
    }

    /// Returns the keys of a shard's messages.
    fn letters(&self, key: &str) -> String {
        let messages: Vec<(String, Vec<String>)> = self.redis.query(&["XRANGE", key, "-", "+"]);
        messages.iter().map(|(_, fields)| fields[1].as_str()).collect()
    }

    async fn wait_for_letters(&self, key: &str, expected: &str) {
        wait_until(&format!("{key} has {expected:?}"), async || self.letters(key) == expected).await;
    }
}

#[tokio::test]
async fn keeps_pending_messages_and_the_newer_ones_of_their_keys() {
    let fixture = Fixture::new().await;
    let pending = fixture.handle("orders:0", "xAxBxBaxaxaxz", 1);
    fixture.handle("orders:0", "xy", 1_000);
    let earliest = "seek orders mail --to earliest --reason r --dry-run";
    assert!(!fixture.rsc(earliest).await.stderr.contains("complete"));
    fixture.expect("retention orders --window 0s --reason r", 0, &["at least"]).await;
    // The last delivered message stays, so that Redis goes on counting the lag.
    fixture.wait_for_letters("orders:0", "abbaaay").await;
    assert!(!fixture.rsc("retention orders").await.stdout.contains("holds back"));

    let complete = ["the history is complete only from 20"];
    fixture.expect(earliest, 0, &complete).await;
    fixture.expect("create orders sms --dry-run", 0, &complete).await;
    assert!(!fixture.rsc("create orders sms --start latest --dry-run").await.stderr.contains("complete"));

    fixture.exec(&format!("XACK orders:0 billing {} {}", pending[1], pending[2]));
    fixture.wait_for_letters("orders:0", "aaaay").await;
    fixture.exec(&format!("XACK orders:0 billing {}", pending[0]));
    fixture.wait_for_letters("orders:0", "").await;
}

#[tokio::test]
async fn plan_counts_each_message_once() {
    let fixture = Fixture::new().await;
    fixture.handle("orders:0", "xxxAxxz", 1);
    let plan = "retention orders --window 0s --reason r --dry-run";
    fixture.expect(plan, 0, &["; 5 messages can be trimmed now"]).await;
}

#[tokio::test]
async fn memory_pressure_leaves_no_older_message_in_the_shard_that_a_key_has_left() {
    let fixture = Fixture::new().await;
    fixture.handle("orders:1", "Abbb", 1);
    fixture.expect("scale orders 3 --reason r --wait", 0, &[]).await;
    fixture.handle("orders:2", "b", 3);
    fixture.expect("retention orders --default --reason r", 0, &[]).await;
    fixture.exec("CONFIG SET maxmemory 1");
    wait_until("the new shard is trimmed", async || fixture.length("orders:2") < 3).await;
    assert_eq!(fixture.letters("orders:1"), "a");
}

#[tokio::test]
async fn keeps_the_newer_messages_of_a_key_that_is_pending_in_the_shard_that_it_has_left() {
    let fixture = Fixture::new().await;
    let pending = fixture.handle("orders:1", "xAxB", 1);
    fixture.expect("scale orders 3 --reason r --wait", 0, &[]).await;
    fixture.handle("orders:2", "axbxaxbxz", 1);
    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    fixture.wait_for_letters("orders:2", "ababz").await;
    assert_eq!(fixture.letters("orders:1"), "ab");

    fixture.exec(&format!("XACK orders:1 billing {}", pending[1]));
    fixture.wait_for_letters("orders:2", "aaz").await;
    assert_eq!(fixture.letters("orders:1"), "a");

    fixture.handle("orders:2", "xaxz", 1);
    fixture.exec(&format!("XACK orders:1 billing {}", pending[0]));
    fixture.wait_for_letters("orders:2", "").await;
    assert_eq!(fixture.letters("orders:1"), "");
}

#[tokio::test]
async fn trims_nothing_from_after_a_resize_while_a_message_from_before_it_is_unread() {
    let fixture = Fixture::new().await;
    fixture.handle("orders:1", "x", 1);
    fixture.exec("XADD orders:1 * rsc-key a");
    fixture.expect("scale orders 3 --reason r --wait", 0, &[]).await;
    fixture.handle("orders:2", "aa", 1);
    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    fixture.wait_for_letters("orders:1", "a").await;
    fixture.expect("retention orders", 0, &["holds back shard 1: it has not read"]).await;
    // A second pass shows that the first has ended.
    fixture.fill_acknowledged("orders:0", "1-1");
    wait_until("another pass has run", async || fixture.length("orders:0") == 0).await;
    assert_eq!(fixture.letters("orders:2"), "aa");

    fixture.handle("orders:1", "", 0);
    fixture.wait_for_letters("orders:2", "").await;
}

#[tokio::test]
async fn memory_pressure_leaves_only_the_newest_of_the_messages_that_a_window_has_kept() {
    let fixture = Fixture::new().await;
    fixture.handle("orders:0", "Aaaaxz", 1);
    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    fixture.wait_for_letters("orders:0", "aaaaz").await;
    fixture.expect("retention orders --default --reason r", 0, &[]).await;
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.wait_for_letters("orders:0", "aaz").await;
}

#[tokio::test]
async fn memory_pressure_trims_a_key_that_is_pending_in_another_shard_and_a_seek_warns() {
    let fixture = Fixture::new().await;
    fixture.handle("orders:1", "A", 1);
    fixture.expect("scale orders 3 --reason r --wait", 0, &[]).await;
    fixture.handle("orders:2", "a", 3);
    fixture.expect("retention orders --default --reason r", 0, &[]).await;
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.wait_for_letters("orders:2", "").await;
    fixture.exec("CONFIG SET maxmemory 0");
    let earliest = "seek orders mail --to earliest --reason r --dry-run";
    fixture.expect(earliest, 0, &["the history is complete only from 20"]).await;
}

#[tokio::test]
async fn keeps_the_newer_messages_of_a_key_whose_pending_message_is_large() {
    let fixture = Fixture::new().await;
    let payload = "x".repeat(2 << 20);
    let large: String = fixture.redis.query(&["XADD", "orders:0", "*", "rsc-key", "a", "data", &payload]);
    fixture.handle("orders:0", "xaxaxz", 1);
    fixture.exec(&format!("XCLAIM orders:0 billing c 0 {large} FORCE JUSTID"));
    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    wait_until("the shard is swept", async || fixture.length("orders:0") <= 4).await;
    assert_eq!(fixture.letters("orders:0"), "aaaz");
}

/// These sweep tens of thousands of messages, which keeps a core busy.
mod long {
    use super::*;

    #[tokio::test]
    async fn does_not_list_a_long_backlog_in_every_pass_and_keeps_the_order_of_its_keys() {
        const BACKLOG: u64 = 50_000;
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).set("coordination", "index-refresh-interval", "1h").start();
        let stream = Stream::create(&daemon.api(), "orders", 1, &["billing", "mail"]).await;
        let fixture = Fixture { redis, daemon, stream };
        let run_pass = async |remaining: u64| {
            fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
            wait_until("the pass ends", async || fixture.length("orders:0") == BACKLOG + remaining).await;
        };
        let mut backlog = fixture.handle("orders:0", "A", 25_000);
        backlog.extend(fixture.handle("orders:0", "D", 1));
        backlog.extend(fixture.handle("orders:0", "A", 24_999));
        let finished = fixture.handle("orders:0", "BBxz", 1);
        run_pass(3).await;

        // The sweep has passed the first messages of this key, and must not leave them without the next ones.
        fixture.exec("CONFIG RESETSTAT");
        fixture.exec(&format!("XACK orders:0 billing {}", finished.join(" ")));
        fixture.handle("orders:0", "bbxz", 1);
        run_pass(5).await;
        assert!(fixture.letters("orders:0").ends_with("abbbbz"));
        run_pass(1).await;
        // One listing of the backlog takes 6,250 reads.
        let reads = fixture.redis.call_count("xrange");
        assert!(reads < 4_000, "{reads}");

        fixture.exec(&format!("XACK orders:0 billing {}", backlog[25_000]));
        fixture.exec(&format!("XACK orders:0 billing {}", backlog[25_001]));
        // The search for them begins now, and each pass lists 10,000 pending messages. The second one stays,
        // because its key has older pending ones.
        wait_until("the passes reach them", async || {
            fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
            fixture.length("orders:0") == BACKLOG
        })
        .await;

        // For a key that had only one pending message, the sweep need not go back.
        let only = fixture.handle("orders:0", "Cxz", 1);
        run_pass(1).await;
        fixture.exec(&format!("XACK orders:0 billing {}", only[0]));
        fixture.handle("orders:0", "ccxz", 1);
        run_pass(0).await;
    }

    #[tokio::test]
    async fn frees_what_a_busy_key_has_worked_off_while_its_backlog_stays_as_long() {
        let fixture = Fixture::new().await;
        fixture.handle("orders:0", "A", 1);
        let mut backlog = fixture.handle("orders:0", "B", 30_000);
        fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
        for _ in 0..3 {
            backlog.extend(fixture.handle("orders:0", "B", 15_000));
            let finished: Vec<String> = backlog.drain(..15_000).collect();
            let ids = finished.iter().map(String::as_str);
            fixture.redis.exec(&Vec::from_iter(["XACK", "orders:0", "billing"].into_iter().chain(ids)));
            wait_until("only the backlog is left", async || fixture.length("orders:0") == 30_001).await;
        }
    }

    #[tokio::test]
    async fn frees_the_start_of_a_long_backlog_in_the_next_pass() {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).set("coordination", "index-refresh-interval", "1h").start();
        let stream = Stream::create(&daemon.api(), "orders", 1, &["billing", "mail"]).await;
        let fixture = Fixture { redis, daemon, stream };
        fixture.handle("orders:0", "A", 1);
        let backlog = fixture.handle("orders:0", "B", 50_000);
        fixture.handle("orders:0", "xz", 1);
        for (round, id) in (0..4).zip(&backlog) {
            fixture.exec(&format!("XACK orders:0 billing {id}"));
            fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
            wait_until("the message is deleted", async || fixture.length("orders:0") == 50_001 - round).await;
        }
    }

    /// Publishes 100,001 messages with different keys, which `billing` leaves pending. The last key is `a`.
    const LEAVE_MANY_KEYS_PENDING: &str = "
        for number = 1, 100000 do redis.call('XADD', KEYS[1], '*', 'rsc-key', number) end
        local last = redis.call('XADD', KEYS[1], '*', 'rsc-key', 'a')
        redis.call('XREADGROUP', 'GROUP', 'billing', 'c', 'STREAMS', KEYS[1], '>')
        return last";

    #[tokio::test]
    async fn stops_and_says_so_where_too_many_keys_are_pending() {
        let fixture = Fixture::new().await;
        let last: String = fixture.redis.query(&["EVAL", LEAVE_MANY_KEYS_PENDING, "1", "orders:0"]);
        fixture.handle("orders:0", "axz", 1);
        fixture.expect("scale orders 3 --reason r --wait", 0, &[]).await;
        fixture.handle("orders:2", "axz", 1);
        fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
        let explanation = format!(
            "\"billing\" holds back shard 0: too many keys have pending messages, so retention stops at message \
             {last}"
        );
        let is_stopped = async || fixture.rsc("retention orders").await.stdout.contains(&explanation);
        wait_until("retention stops", is_stopped).await;
        assert_eq!((fixture.length("orders:0"), fixture.length("orders:2")), (100_004, 3));

        fixture.exec("XGROUP DELCONSUMER orders:0 billing c");
        wait_until("retention goes on", async || !is_stopped().await).await;
        fixture.wait_for_letters("orders:2", "").await;
        assert_eq!(fixture.length("orders:0"), 0);
    }
}
