//! `rsc tail --key`, and the search behind it.

use std::process::Stdio;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rsc_protocol::ErrorCode;
use rsc_protocol::hash::shard_of;
use rsc_protocol::resize::MigrationState;
use rsc_protocol::search::{KeyMessage, MessageState, SearchResponse};
use rsc_testkit::{Cli, DEADLINE, Daemon, monitoring_path};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::Fixture;

const DLQ: &str = "orders:billing:dlq";

/// Returns a key that is in shard 1 of two shards, and in shard 2 of three.
fn moving_key() -> String {
    let moves =
        |key: &String| (shard_of(key.as_bytes(), 2), shard_of(key.as_bytes(), 3)) == (Some(1), Some(2));
    (0..).map(|number| format!("k{number}")).find(moves).unwrap()
}

impl Fixture {
    fn add(&self, shard: u32, key: &str) -> String {
        self.redis.query(&["XADD", &format!("orders:{shard}"), "*", "rsc-key", key, "n", "1"])
    }

    /// Delivers the unread messages of a shard to `billing`.
    fn deliver(&self, shard: u32) {
        self.exec(&format!("XREADGROUP GROUP billing c STREAMS orders:{shard} >"));
    }

    /// Stores a dead letter and acknowledges its message, as a consumer does.
    fn dead_letter(&self, shard: u32, id: &str, key: &str) -> String {
        let header = format!("rsc-stream orders:{shard} rsc-id {id} rsc-deliveries 3 rsc-group billing");
        let command = format!("XADD {DLQ} * {header} rsc-error boom rsc-key {key} n 1");
        let dead_letter = self.redis.query(&Vec::from_iter(command.split(' ')));
        self.exec(&format!("XACK orders:{shard} billing {id}"));
        dead_letter
    }

    fn search_path(&self, query: &str) -> String {
        format!("{}/messages?{query}", monitoring_path(&self.stream.groups[0]))
    }

    /// Runs every step of a search, and returns the responses.
    async fn search(&self, query: &str) -> Vec<SearchResponse> {
        self.search_on(&[&self.daemon], query).await
    }

    /// Like [`Self::search`], with instances that take turns.
    async fn search_on(&self, instances: &[&Daemon], query: &str) -> Vec<SearchResponse> {
        let mut responses: Vec<SearchResponse> = Vec::new();
        let mut path = self.search_path(query);
        loop {
            let instance = instances[responses.len() % instances.len()];
            let response: SearchResponse = instance.api().get(&path).await.parse();
            let next = response.next.clone();
            responses.push(response);
            let Some(next) = next else { return responses };
            path = self.search_path(&format!("{query}&cursor={next}"));
            assert!(path.len() < 8_000, "{}", path.len());
        }
    }

    async fn find(&self, query: &str) -> Vec<KeyMessage> {
        self.search(query).await.into_iter().flat_map(|response| response.messages).collect()
    }

    /// Returns the lines of `rsc tail`, without their times and fields.
    async fn states(&self, key: &str, group: &str) -> Vec<String> {
        let run = self.rsc(&format!("tail orders {group} --key {key}")).await.expect_success();
        let status = |line: &str| line.split("  ").skip(1).take(3).collect::<Vec<_>>().join(" ");
        run.stdout.lines().map(status).collect()
    }
}

#[tokio::test]
async fn shows_what_became_of_each_message_across_a_resize() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let [handled, failed, deleted, redriven] = [(); 4].map(|()| fixture.add(1, &key));
    fixture.add(1, "other");
    fixture.deliver(1);
    fixture.exec(&format!("XACK orders:1 billing {handled}"));
    let [failed_letter, deleted_letter, redriven_letter] =
        [&failed, &deleted, &redriven].map(|id| fixture.dead_letter(1, id, &key));
    fixture.exec(&format!("XDEL orders:1 {deleted}"));

    let migration = fixture.stream.scale(3).await;
    fixture.stream.wait_for(&migration, MigrationState::Deprecated).await;
    let [failing, waiting] = [(); 2].map(|()| fixture.add(2, &key));
    fixture.deliver(2);
    // The report omits the key, as it does for a parked message.
    let row =
        json!({"id": failing, "state": "FAILING", "attempts": 1, "lastError": "no stock", "queueLength": 2});
    let report = json!({"memberId": "former", "keys": [row]}).to_string();
    fixture.redis.exec(&["HSET", "orders:{orders:2}:billing:mailbox", "report", &report]);
    fixture.expect(&format!("dlq redrive orders billing {redriven_letter} --reason r"), 0, &[]).await;
    let newest: Vec<(String, Vec<String>)> = fixture.redis.query(&["XREVRANGE", "orders:2", "+", "-"]);
    let copy = &newest[0].0;

    let dead = "DEAD_LETTERED (3 attempts; last error: boom; dead letter";
    let expected = [
        format!("orders:1 {handled} ACKNOWLEDGED"),
        format!("orders:1 {failed} {dead} {failed_letter})"),
        format!("orders:1 {deleted} {dead} {deleted_letter}; no longer in its shard)"),
        format!("orders:1 {redriven} DEAD_LETTERED (redriven as orders:2 {copy})"),
        format!("orders:2 {failing} PENDING (1 attempt; last error: no stock)"),
        format!("orders:2 {waiting} PENDING (waits for {failing})"),
        format!("orders:2 {copy} UNREAD (redriven copy of orders:1 {redriven})"),
    ];
    assert_eq!(fixture.states(&key, "billing").await, expected);
    let of_mail = fixture.states(&key, "mail").await;
    assert!(of_mail.len() == 6 && of_mail.iter().all(|line| line.contains("UNREAD")), "{of_mail:?}");
    assert!(of_mail[5].ends_with("only for group \"billing\")"), "{of_mail:?}");

    // Neither the size of the pages nor the range changes a state.
    let all = fixture.find(&format!("key={key}")).await;
    assert_eq!(fixture.find(&format!("key={key}&limit=1")).await, all);
    assert_eq!(fixture.find(&format!("key={key}&from={deleted}&to={redriven}")).await, all[3..5]);

    // A seek back keeps the dead letters.
    fixture.exec("XGROUP SETID orders:1 billing 0");
    let replayed = format!("orders:1 {failed} UNREAD (has dead letter {failed_letter})");
    assert_eq!(fixture.states(&key, "billing").await[1], replayed);
}

#[tokio::test]
async fn searches_only_the_shards_of_the_key_including_removed_ones() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let migration = fixture.stream.scale(3).await;
    fixture.stream.wait_for(&migration, MigrationState::Deprecated).await;
    let old = fixture.add(2, &key);
    let script = "for i = 1, 1200 do redis.call('XADD', KEYS[1], '*', 'rsc-key', 'other') end";
    fixture.redis.exec(&["EVAL", script, "1", "orders:2"]);
    fixture.exec("XGROUP SETID orders:2 billing $");
    fixture.exec("XGROUP SETID orders:2 mail $");
    let migration = fixture.stream.scale(2).await;
    fixture.stream.wait_for(&migration, MigrationState::Deprecated).await;
    let new = fixture.add(1, &key);
    fixture.add(0, &key);

    let expected = [format!("orders:2 {old} ACKNOWLEDGED"), format!("orders:1 {new} UNREAD")];
    assert_eq!(fixture.states(&key, "billing").await, expected);
    let last = fixture.search(&format!("key={key}")).await.pop().unwrap();
    assert_eq!((last.shards, last.scanned, last.total), ([1, 2].into(), 1_202, 1_202));
    let hint = "found 1 message in shards 1-2; to search for older ones";
    fixture.expect(&format!("tail orders --key {key} -n 1"), 0, &[&new, hint]).await;

    // Another application has taken the name of the removed shard.
    fixture.exec("DEL orders:2");
    fixture.exec(&format!("XADD orders:2 9999999999999-0 rsc-key {key}"));
    assert_eq!(fixture.states(&key, "billing").await, expected[1..]);
}

#[tokio::test]
async fn keeps_the_states_of_more_dead_letters_than_fit_into_a_cursor() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let script = "for i = 1, 300 do
        local id = redis.call('XADD', KEYS[1], '1-' .. i, 'rsc-key', ARGV[1])
        if i % 3 == 1 then
          redis.call('XADD', KEYS[2], '*', 'rsc-stream', KEYS[1], 'rsc-id', id, 'rsc-key', ARGV[1])
        end
      end
      for i = 2, 300, 3 do
        redis.call('XADD', KEYS[1], '2-' .. i, 'rsc-key', ARGV[1], 'rsc-original', KEYS[1] .. ' 1-' .. i)
      end";
    fixture.redis.exec(&["EVAL", script, "2", "orders:1", DLQ, &key]);
    fixture.exec("XGROUP SETID orders:1 billing $");

    let found = fixture.find(&format!("key={key}&limit=40&to=1")).await;
    assert!(found.iter().map(|row| row.message.id.sequence).eq((1..=300).rev()));
    for KeyMessage { message, status, .. } in &found {
        let remainder = message.id.sequence % 3;
        let is_dead = status.state == Some(MessageState::DeadLettered);
        let actual = (is_dead, status.dead_letter_id.is_some(), status.redriven_as.is_some());
        assert_eq!(actual, (remainder != 0, remainder == 1, remainder == 2), "{}", message.id);
    }

    // An instance has only the notes of its own steps.
    let peer = super::start(&fixture.redis);
    let query = format!("key={key}&limit=40&to=1");
    for instances in [&[&fixture.daemon, &peer][..], &[&fixture.daemon, &peer, &peer, &peer]] {
        let pages = fixture.search_on(instances, &query).await;
        assert_eq!(Vec::from_iter(pages.into_iter().flat_map(|page| page.messages)), found);
    }
}

#[tokio::test]
async fn examines_each_dead_letter_once_even_if_a_page_is_repeated() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let script = "for i = 1, 300 do
        redis.call('XADD', KEYS[2], '*', 'rsc-stream', KEYS[1], 'rsc-id', '1-' .. i, 'rsc-key', ARGV[1])
      end
      redis.call('XSETID', KEYS[1], '1-300')";
    fixture.redis.exec(&["EVAL", script, "2", "orders:1", DLQ, &key]);
    // The response's own count stops at the number of entries.
    let examined = |page: &SearchResponse| {
        let cursor = URL_SAFE_NO_PAD.decode(page.next.as_ref().unwrap()).unwrap();
        serde_json::from_slice::<Value>(&cursor).unwrap()["Next"]["scanned"].as_u64().unwrap()
    };

    let query = format!("key={key}&limit=100");
    let pages = fixture.search(&query).await;
    assert_eq!(pages.iter().map(|page| page.messages.len()).sum::<usize>(), 300);
    assert_eq!(examined(&pages[pages.len() - 2]), 300);

    let path = fixture.search_path(&format!("{query}&cursor={}", pages[0].next.as_ref().unwrap()));
    let repeated: SearchResponse = fixture.daemon.api().get(&path).await.parse();
    assert_eq!(repeated.messages[0], pages[1].messages[0]);
    assert_eq!(examined(&repeated), 300);
}

#[tokio::test]
async fn sees_a_dead_letter_that_is_stored_between_two_steps() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let [first, _second] = [(); 2].map(|()| fixture.add(1, &key));
    fixture.deliver(1);
    let api = fixture.daemon.api();
    let page: SearchResponse = api.get(&fixture.search_path(&format!("key={key}&limit=1"))).await.parse();
    fixture.dead_letter(1, &first, &key);
    let query = format!("key={key}&cursor={}", page.next.unwrap());
    let page: SearchResponse = api.get(&fixture.search_path(&query)).await.parse();
    assert_eq!(page.messages[0].status.state, Some(MessageState::DeadLettered));
}

mod long {
    use super::*;

    #[tokio::test]
    async fn prints_more_messages_than_fit_into_memory_in_order() {
        let fixture = Fixture::new().await;
        let key = moving_key();
        // Many empty fields take much memory, but few bytes.
        let script = "local fields = { 'rsc-key', ARGV[1] }
          for i = 3, 6000 do fields[i] = '' end
          for i = 1, 110 do redis.call('XADD', KEYS[1], '1-' .. i, unpack(fields)) end";
        fixture.redis.exec(&["EVAL", script, "1", "orders:1", &key]);
        let run = fixture.rsc(&format!("tail orders --key {key} --since earliest")).await.expect_success();
        let ids: Vec<&str> = run.stdout.lines().filter_map(|line| line.split("  ").nth(2)).collect();
        assert_eq!(ids, Vec::from_iter((1..=110).map(|sequence| format!("1-{sequence}"))));
    }
}

#[tokio::test]
async fn follows_a_key_to_its_next_shard() {
    let fixture = Fixture::new().await;
    let key = moving_key();
    let first = fixture.add(1, &key);
    let arguments = ["tail", "orders/billing", "-f", "--key", &key, "--output", "json"];
    let command = Cli::for_daemon(&fixture.daemon).command(&[env!("CARGO_BIN_EXE_rsc")], &arguments);
    let mut child =
        tokio::process::Command::from(command).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut expect_next = async |id: &str| {
        let line = tokio::time::timeout(DEADLINE, lines.next_line()).await.unwrap().unwrap().unwrap();
        let line: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&line["id"], &line["state"]), (&json!(id), &json!("UNREAD")));
    };
    expect_next(&first).await;
    expect_next(&fixture.add(1, &key)).await;
    let migration = fixture.stream.scale(3).await;
    fixture.stream.wait_for(&migration, MigrationState::Deprecated).await;
    expect_next(&fixture.add(2, &key)).await;
}

#[tokio::test]
async fn rejects_invalid_searches() {
    let fixture = Fixture::new().await;
    for (query, expected) in
        [("cursor=x", "without key"), ("key=k&cursor=x", "cursor"), ("key=k&states=1", "states")]
    {
        let response = fixture.daemon.api().get(&fixture.search_path(query)).await;
        assert!(response.expect_error(ErrorCode::InvalidRequest).contains(expected), "{query}");
    }
    fixture.expect("tail orders missing --key k --follow", 3, &["GROUP_NOT_FOUND"]).await;
    fixture.expect("tail orders missing", 3, &["GROUP_NOT_FOUND"]).await;
}
