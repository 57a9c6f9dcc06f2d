//! Server-sent events from `GET /monitoring/events`.

use reqwest::Method;
use rsc_protocol::keys::Keys;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Api, DEADLINE, Daemon, Member, Proxy, RawConnection, RedisServer, Stream, group_path, monitoring_path,
    wait_until,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

#[derive(Clone, Debug, PartialEq)]
struct Event {
    id: EntryId,
    data: Value,
}

impl Event {
    fn group(&self) -> (&str, &str) {
        (self.data["streamPrefix"].as_str().unwrap(), self.data["consumerGroup"].as_str().unwrap())
    }

    fn has_transition(&self, transition: &str) -> bool {
        self.data["transitions"].to_string().contains(transition)
    }
}

struct Subscriber {
    response: reqwest::Response,
    text: String,
}

impl Subscriber {
    async fn open(api: &Api, query: &str, last: Option<EntryId>) -> Self {
        // Disable the overall timeout; `read_until` applies one per read.
        let request = api
            .request(Method::GET, &format!("/coord/v1/monitoring/events{query}"))
            .timeout(std::time::Duration::from_secs(3_600));
        let request = match last {
            Some(id) => request.header("last-event-id", id.to_string()),
            None => request,
        };
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream; charset=utf-8");
        let mut subscriber = Subscriber { response, text: String::new() };
        // The preamble confirms the subscription.
        subscriber.read_until(": connected\n\n").await;
        subscriber
    }

    /// Reads up to and including `end`.
    async fn read_until(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = self.text.find(end) {
                let rest = self.text.split_off(at + end.len());
                return std::mem::replace(&mut self.text, rest);
            }
            let chunk = tokio::time::timeout(DEADLINE, self.response.chunk())
                .await
                .expect("timed out waiting for an event");
            self.text.push_str(std::str::from_utf8(&chunk.unwrap().expect("stream ended")).unwrap());
        }
    }

    async fn next(&mut self) -> Event {
        loop {
            let block = self.read_until("\n\n").await;
            let field = |name: &str| {
                block.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned())
            };
            let Some(data) = field("data:") else { continue };
            assert_eq!(field("event:").as_deref(), Some("group"));
            let id = field("id:").unwrap().parse().unwrap();
            return Event { id, data: serde_json::from_str(&data).unwrap() };
        }
    }

    /// Skips to the next event that contains `transition`.
    async fn until(&mut self, transition: &str) -> Event {
        loop {
            let event = self.next().await;
            if event.has_transition(transition) {
                return event;
            }
        }
    }

    /// Asserts that the server closes the stream.
    async fn ends(mut self) {
        let end = async { while let Ok(Some(_)) = self.response.chunk().await {} };
        tokio::time::timeout(DEADLINE, end).await.expect("the stream ends");
    }
}

/// Ids and data of a group's history, oldest first.
async fn history(api: &Api, group: &GroupKey) -> Vec<(EntryId, Value)> {
    let found = api.get(&format!("{}/history", monitoring_path(group))).await.success();
    let mut entries: Vec<_> = found["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["id"].as_str().unwrap().parse().unwrap(), row["entry"].clone()))
        .collect();
    entries.reverse();
    entries
}

#[tokio::test]
async fn streams_changes_from_other_instances() {
    let redis = RedisServer::start();
    let (one, other) =
        (Daemon::redis(&redis).long_lease().start(), Daemon::redis(&redis).long_lease().start());
    let mut subscriber = Subscriber::open(&one.api(), "", None).await;
    let stream = Stream::create(&other.api(), "orders", 2, &["billing"]).await;
    let group = stream.group().clone();
    let created = subscriber.next().await;
    assert_eq!(created.group(), ("orders", "billing"));
    let mut member = Member::new(&other.api(), &group, "m");
    member.heartbeat().await;
    let joined = subscriber.until("MEMBER_JOINED").await;
    assert!(joined.id > created.id, "{joined:?} {created:?}");
    assert!(joined.data["metadataVersion"].as_u64() > created.data["metadataVersion"].as_u64(), "{joined:?}");
    // The event matches the history entry.
    let recorded = history(&one.api(), &group).await;
    let (_, entry) = recorded.iter().find(|(id, _)| *id == joined.id).unwrap();
    for (name, value) in entry.as_object().unwrap() {
        assert_eq!(&joined.data[name], value, "{name}");
    }
    let delete = json!({"requestedBy": "t", "reason": "r", "force": true});
    one.api().delete(&group_path(&group), &delete).await.success();
    loop {
        let event = subscriber.next().await;
        if event.data["deleted"] == true {
            assert_eq!(event.group(), ("orders", "billing"));
            break;
        }
    }
}

#[tokio::test]
async fn resumes_from_last_event_id() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let mut subscriber = Subscriber::open(&api, "", None).await;
    let group = Stream::create(&api, "orders", 2, &["billing"]).await.group().clone();
    let last = subscriber.next().await.id;
    drop(subscriber);
    let mut member = Member::new(&api, &group, "m");
    member.heartbeat().await;
    member.leave().await;
    let mut missed: Vec<_> = history(&api, &group).await.into_iter().filter(|(id, _)| *id > last).collect();
    assert!(missed.len() >= 2, "{missed:?}");
    for query in ["".to_owned(), format!("?lastEventId={last}")] {
        let header = query.is_empty().then_some(last);
        let mut subscriber = Subscriber::open(&api, &query, header).await;
        let mut received = Vec::new();
        while received.last().is_none_or(|id| *id < missed.last().unwrap().0) {
            received.push(subscriber.next().await.id);
        }
        for (id, _) in &missed {
            assert!(received.contains(id), "{id} is missing in {received:?}");
        }
        assert!(received.is_sorted(), "{received:?}");
    }
    missed.clear();
    let rejected = api.get("/coord/v1/monitoring/events?lastEventId=yesterday").await;
    assert!(rejected.expect_error(ErrorCode::InvalidRequest).contains("Last-Event-ID"));
}

#[tokio::test]
async fn filters_by_stream_and_group() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let mut subscriber = Subscriber::open(&api, "?stream=orders&group=b", None).await;
    Stream::create(&api, "other", 1, &["b"]).await;
    Stream::create(&api, "orders", 1, &["a", "b"]).await;
    assert_eq!(subscriber.next().await.group(), ("orders", "b"));
}

#[tokio::test]
async fn stops_polling_without_subscribers() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let mut subscriber = Subscriber::open(&api, "", None).await;
    let group = Stream::create(&api, "orders", 1, &["g"]).await.group().clone();
    subscriber.next().await;
    assert_eq!(api.metric("rsc_sse_clients").await, 1.0);
    drop(subscriber);
    wait_until("the disconnect is detected", async || {
        // The server detects a disconnect only when it writes.
        Member::new(&api, &group, "m").heartbeat().await;
        Member::new(&api, &group, "m").leave().await;
        api.metric("rsc_sse_clients").await == 0.0
    })
    .await;
    let reads = async || {
        let stats: String = redis.command(&["INFO", "commandstats"]).await;
        let line = stats.lines().find(|line| line.starts_with("cmdstat_xrange:")).unwrap().to_owned();
        line.split(['=', ',']).nth(1).unwrap().parse::<u64>().unwrap()
    };
    // A poll may still be in flight.
    let mut before = reads().await;
    wait_until("polling stops", async || {
        tokio::time::sleep(std::time::Duration::from_millis(600)).await;
        let now = reads().await;
        std::mem::replace(&mut before, now) == now
    })
    .await;
}

/// Together, these histories hold more data than the channel and socket buffers.
const FILLER_HISTORIES: usize = 20;

/// Writes [`FILLER_HISTORIES`] histories of 500 entries and 1 MB each.
async fn fill_histories(redis: &RedisServer, ids: &str) {
    let keys = Keys::default();
    let mut connection = redis.connection().await;
    let entry = json!({"filler": "x".repeat(2_000)}).to_string();
    for number in 0..FILLER_HISTORIES {
        let group = GroupKey::new("filler", format!("g{number}")).unwrap();
        let mut pipeline = redis::pipe();
        pipeline.cmd("SADD").arg(keys.groups()).arg(keys.metadata(&group)).ignore();
        for _ in 0..500 {
            pipeline.cmd("XADD").arg(keys.history(&group)).arg(ids).arg("entry").arg(&entry).ignore();
        }
        pipeline.exec_async(&mut connection).await.unwrap();
    }
}

#[tokio::test]
async fn disconnects_slow_and_stalled_subscribers_without_blocking_others() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let mut stalled = RawConnection::open(daemon.address()).await;
    stalled.send(b"GET /coord/v1/monitoring/events HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
    let mut slow = RawConnection::open(daemon.address()).await;
    slow.send(b"GET /coord/v1/monitoring/events HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        .await;
    wait_until("the clients are subscribed", async || api.metric("rsc_sse_clients").await == 2.0).await;
    fill_histories(&redis, "*").await;
    let mut quick = Subscriber::open(&api, "?stream=orders", None).await;
    Stream::create(&api, "orders", 1, &["g"]).await;
    assert_eq!(quick.next().await.group(), ("orders", "g"));
    // The slow client reads what was buffered and is then disconnected.
    slow.discard_until_closed().await;
    // The stalled client never reads.
    wait_until("only the quick client is left", async || api.metric("rsc_sse_clients").await == 1.0).await;
    assert_eq!(api.metric("rsc_sse_clients_dropped_total").await, 2.0);
}

#[tokio::test]
async fn http_1_0_stream_is_not_chunked() {
    let daemon = Daemon::memory().start();
    let mut old = TcpStream::connect(daemon.address()).await.unwrap();
    old.write_all(b"GET /coord/v1/monitoring/events HTTP/1.0\r\n\r\n").await.unwrap();
    let mut text = String::new();
    while !text.contains(": connected\n\n") {
        let mut bytes = [0; 1_024];
        let read = timeout(DEADLINE, old.read(&mut bytes)).await.expect("read timed out").unwrap();
        assert_ne!(read, 0, "{text}");
        text.push_str(std::str::from_utf8(&bytes[..read]).unwrap());
    }
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.0 200") && !head.to_lowercase().contains("transfer-encoding"), "{text}");
    assert!(body.starts_with("retry: "), "{text}");
}

#[tokio::test]
async fn head_does_not_subscribe() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let mut connection = RawConnection::open(daemon.address()).await;
    for _ in 0..3 {
        let response = connection.request("HEAD", "/coord/v1/monitoring/events?lastEventId=0-0", "").await;
        assert_eq!(
            (response.status, response.header("content-type")),
            (200, "text/event-stream; charset=utf-8")
        );
    }
    assert_eq!(api.metric("rsc_sse_clients").await, 0.0);
    // The connection is still usable.
    assert_eq!(connection.request("GET", "/livez", "").await.status, 200);
    let mut subscriber = Subscriber::open(&api, "", None).await;
    Stream::create(&api, "orders", 1, &["g"]).await;
    subscriber.next().await;
}

#[tokio::test]
async fn delivers_events_after_redis_outage() {
    let redis = RedisServer::start();
    let line = Proxy::start(redis.port());
    let one = Daemon::redis(&redis).long_lease().start();
    let other = Daemon::builder(&["--redis-url", &line.redis_url()]).long_lease().start();
    let mut subscriber = Subscriber::open(&other.api(), "", None).await;
    let group = Stream::create(&one.api(), "orders", 2, &["billing"]).await.group().clone();
    subscriber.next().await;
    line.set_upstream(None);
    wait_until("the outage is detected", async || other.api().get("/readyz").await.status != 200).await;
    let started = std::time::Instant::now();
    // Outlast the clock-skew overlap, which would hide a reset cursor.
    for number in 0.. {
        let mut member = Member::new(&one.api(), &group, &format!("m{number}"));
        member.heartbeat().await;
        member.leave().await;
        if started.elapsed() > std::time::Duration::from_secs(3) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    line.set_upstream(Some(redis.port()));
    let all = history(&one.api(), &group).await;
    let mut received = vec![subscriber.next().await.id];
    while received.last() < all.last().map(|(id, _)| id) {
        received.push(subscriber.next().await.id);
    }
    let missing: Vec<_> = all[1..].iter().filter(|(id, _)| !received.contains(id)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[tokio::test]
async fn index_loss_emits_no_deletion() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let mut subscriber = Subscriber::open(&api, "", None).await;
    let group = Stream::create(&api, "orders", 1, &["billing"]).await.group().clone();
    let created = subscriber.next().await;
    assert_eq!(redis.command::<i64>(&["DEL", &Keys::default().groups()]).await, 1);
    // An event from a new group proves that the index was read again.
    Stream::create(&api, "other", 1, &["g"]).await;
    assert_eq!(subscriber.next().await.group(), ("other", "g"));
    let delete = json!({"requestedBy": "t", "reason": "r", "force": true});
    Member::new(&api, &group, "m").heartbeat().await;
    let joined = subscriber.next().await;
    assert!(joined.group() == ("orders", "billing") && joined.data["deleted"].is_null(), "{joined:?}");
    assert!(joined.id > created.id);
    api.delete(&group_path(&group), &delete).await.success();
    let mut event = subscriber.next().await;
    while event.data["deleted"] != true {
        event = subscriber.next().await;
    }
    assert!(event.group() == ("orders", "billing") && event.id > joined.id, "{event:?}");
}

#[tokio::test]
async fn replays_long_history_in_pages() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    // Old IDs, so that the live poller skips them.
    fill_histories(&redis, "1000-*").await;
    let far = Some(EntryId { milliseconds: 0, sequence: 1 });
    let mut subscriber = Subscriber::open(&api, "", far).await;
    let mut received = Vec::new();
    for _ in 0..FILLER_HISTORIES * 500 {
        received.push(subscriber.next().await.id);
    }
    assert!(received.is_sorted());
    // No Redis reply came close to the total size of the histories.
    let clients: String = redis.command(&["INFO", "clients"]).await;
    let line = clients.lines().find_map(|line| line.strip_prefix("client_recent_max_output_buffer:"));
    let largest: u64 = line.unwrap().trim().parse().unwrap();
    assert!(largest < 8 << 20, "{largest}");
    // Live events follow the replay.
    Stream::create(&api, "orders", 1, &["g"]).await;
    assert_eq!(subscriber.next().await.group(), ("orders", "g"));
}

#[tokio::test]
async fn shutdown_closes_streams() {
    let mut daemon = Daemon::memory().start();
    let subscriber = Subscriber::open(&daemon.api(), "", None).await;
    daemon.terminate();
    subscriber.ends().await;
    assert_eq!(daemon.wait_for_exit().code(), Some(0));
}
