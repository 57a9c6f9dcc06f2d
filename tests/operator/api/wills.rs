//! Last wills, sent by hand. The lease outlasts a test, so only a will ends a membership.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rsc_protocol::will::{SEGMENT_SIZE, WillRequest};
use rsc_protocol::{GroupKey, HeartbeatRequest, Status};
use rsc_testkit::{DEADLINE, Daemon, Member, Proxy, RedisServer, group_path, monitoring_path, wait_until};
use serde_json::Value;
use socket2::{Domain, SockRef, Socket, Type};

/// Linux uses TCP timestamps, which take 12 bytes of each segment.
fn will_of(secret: &str) -> WillRequest {
    WillRequest::new(secret.to_owned(), SEGMENT_SIZE - 12)
}

/// Joins as member `m`, with the incarnation that has this secret.
async fn join(daemon: &Daemon, group: &GroupKey, secret: &str) -> Member {
    let mut member = Member::new(&daemon.api(), group, "m");
    member.instance_id = Some(will_of(secret).instance_id);
    member.heartbeat().await;
    member.heartbeat().await;
    member
}

/// Sends a will for member `m`. Returns the connection, whose drop sends FIN, and the response's start.
fn send(daemon: &Daemon, group: &GroupKey, will: &WillRequest, segment_size: u32) -> (TcpStream, String) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_tcp_mss(segment_size).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.connect(&daemon.address().parse::<SocketAddr>().unwrap().into()).unwrap();
    let mut stream = TcpStream::from(socket);
    let body = serde_json::to_string(will).unwrap();
    let head = format!("POST {}/members/m/will HTTP/1.1\r\nhost: localhost", group_path(group));
    let content = format!("content-type: application/json\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n{content}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    (stream, String::from_utf8(response).unwrap())
}

fn register(daemon: &Daemon, group: &GroupKey, secret: &str) -> TcpStream {
    let (stream, response) = send(daemon, group, &will_of(secret), SEGMENT_SIZE);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    stream
}

/// Waits until every will is cancelled or executed, and returns why member `m` was terminated.
async fn termination(daemon: &Daemon, group: &GroupKey) -> Value {
    let api = daemon.api();
    wait_until("no will is left", async || api.metric("rsc_wills").await == 0.0).await;
    let members = api.get(&format!("{}/members", monitoring_path(group))).await.success();
    members["members"][0]["termination"].clone()
}

#[tokio::test]
async fn only_a_fin_executes_a_will() {
    let daemon = Daemon::memory().long_lease().start();
    let group = daemon.api().create_stream("orders", 2).await;
    let mut member = join(&daemon, &group, "secret").await;

    let reset = register(&daemon, &group, "secret");
    SockRef::from(&reset).set_linger(Some(Duration::ZERO)).unwrap();
    drop(reset);
    let mut talkative = register(&daemon, &group, "secret");
    talkative.write_all(b"\n").unwrap();
    talkative.shutdown(Shutdown::Write).unwrap();
    assert_eq!(termination(&daemon, &group).await, Value::Null);

    drop(register(&daemon, &group, "secret"));
    assert_eq!(termination(&daemon, &group).await, "PROCESS_ENDED");

    assert_eq!(member.heartbeat().await.status, Status::FencedMemberEpoch);
    assert_eq!(member.heartbeat().await.status, Status::Ok);
    daemon.wait_for_log("false will").await;
    assert_eq!(daemon.api().metric("rsc_false_will_total").await, 1.0);
}

#[tokio::test]
async fn will_of_another_user_a_former_incarnation_or_a_proxy_moves_nothing() {
    let daemon = Daemon::memory().long_lease().start();
    let group = daemon.api().create_stream("orders", 2).await;
    join(&daemon, &group, "former").await.leave().await;
    join(&daemon, &group, "secret").await;

    let guessed = WillRequest { secret: "guess".to_owned(), ..will_of("secret") };
    // pasta copies the segment size, but has no timestamps towards the member.
    let relayed = WillRequest { segment_size: SEGMENT_SIZE, ..will_of("secret") };
    for (will, segment_size, status) in [
        (guessed, SEGMENT_SIZE, "403"),
        (will_of("former"), SEGMENT_SIZE, "200"),
        (will_of("secret"), 1_460, "409"),
        (relayed, SEGMENT_SIZE, "409"),
    ] {
        let (_, response) = send(&daemon, &group, &will, segment_size);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_eq!(termination(&daemon, &group).await, Value::Null, "{status}");
    }
}

#[tokio::test]
async fn wills_can_be_turned_off() {
    let daemon = Daemon::memory().set("server", "wills", "false").start();
    let group = daemon.api().create_stream("orders", 1).await;
    let (_, response) = send(&daemon, &group, &will_of("secret"), SEGMENT_SIZE);
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
}

#[tokio::test]
async fn will_is_retried_until_redis_is_back() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease();
    let daemon = daemon.set("redis", "command-timeout", "1s").start();
    let group = daemon.api().create_stream("orders", 1).await;
    join(&daemon, &group, "secret").await;
    let will = register(&daemon, &group, "secret");
    proxy.set_upstream(None);
    drop(will);
    wait_until("two attempts have failed", async || {
        daemon.api().metric("rsc_request_errors_total").await > 1.0
    })
    .await;
    proxy.set_upstream(Some(redis.port()));
    assert_eq!(termination(&daemon, &group).await, "PROCESS_ENDED");
}

#[tokio::test]
async fn will_ends_a_long_poll_on_another_instance() {
    let redis = RedisServer::start();
    let builder = || Daemon::redis(&redis).long_lease().set("coordination", "heartbeat-interval", "20s");
    let [serving, holding] = [builder().start(), builder().start()];
    let group = serving.api().create_stream("orders", 1).await;
    join(&serving, &group, "secret").await;
    let will = register(&holding, &group, "secret");
    let mut standby = Member::new(&serving.api(), &group, "standby");
    standby.heartbeat().await;

    let poll = HeartbeatRequest { wait_ms: Some(20_000), ..standby.request() };
    let started = Instant::now();
    let crash = async {
        wait_until("the poll is parked", async || serving.api().metric("rsc_long_polls").await == 1.0).await;
        drop(will);
    };
    let (response, ()) = tokio::join!(standby.send(&poll), crash);
    assert_eq!(response.assignment.assigned_shards.len(), 1);
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
}
