//! The client for the keys of a group: login, failover and lost replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rsc_client::consumer::{BoxError, Consumer};
use rsc_client::group::{Group, KeyState, SkipOptions};
use rsc_client::{Credentials, ErrorCode};
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};

const USERS: &str = "[security]\nusers = [\n\
    { username = 'app', password = 'pw', roles = ['MEMBER', 'KEYS'], streams = ['orders'] },\n\
    { username = 'publisher', password = 'pw', roles = ['MEMBER'], streams = ['orders'] },\n]\n";

/// Starts a coordinator with [`USERS`], and a consumer that fails the three messages of the key `acme`.
async fn start(redis: &RedisServer) -> (Daemon, Consumer) {
    let setup = Daemon::redis(redis).long_lease().start();
    Stream::create(&setup.api(), "orders", 1, &["g"]).await;
    let daemon = Daemon::redis(redis).long_lease().secure(USERS).start();
    for number in ["0", "1", "2"] {
        redis.exec(&["XADD", "orders:0", "*", "customer", "acme", "number", number]);
    }
    let consumer = Consumer::builder()
        .coordinator(url(daemon.port()))
        .credentials(Credentials::login("app", "pw"))
        .redis(redis.url())
        .stream("orders")
        .group("g")
        .key_field("customer")
        .start(|_message| async { Err::<(), BoxError>("down".into()) });
    (daemon, consumer.await.unwrap())
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn client(user: &str, ports: &[u16]) -> Group {
    let mut builder = Group::builder().stream("orders").group("g");
    for port in ports {
        builder = builder.coordinator(url(*port));
    }
    builder.credentials(Credentials::login(user, "pw")).timeout(Duration::from_secs(30)).build().unwrap()
}

async fn wait_until_failing(group: &Group, waiting: u64) {
    wait_until("the key is failing", async || {
        let status = group.key_status("acme").await.unwrap();
        status.state == KeyState::Failing && status.waiting == Some(waiting)
    })
    .await;
}

/// Forwards one connection. In place of the reply to a real change, it waits for the key's next message
/// to fail and then disconnects, unless a reply has been lost before.
async fn lose_one_reply(mut downstream: TcpStream, port: u16, has_lost_reply: Arc<AtomicBool>) {
    let mut upstream = TcpStream::connect(format!("127.0.0.1:{port}")).await.unwrap();
    let (mut requests, mut to_client) = downstream.split();
    let (mut replies, mut to_coordinator) = upstream.split();
    let forward_replies = async {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = replies.read(&mut buffer).await {
            let is_change = String::from_utf8_lossy(&buffer[..length]).contains(r#""dryRun":false"#);
            if is_change && !has_lost_reply.swap(true, Ordering::Relaxed) {
                return wait_until_failing(&client("app", &[port]), 2).await;
            }
            to_client.write_all(&buffer[..length]).await.unwrap();
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut requests, &mut to_coordinator) => {}
        () = forward_replies => {}
    }
}

#[tokio::test]
async fn skip_that_is_repeated_after_a_lost_reply_covers_no_further_message() {
    let redis = RedisServer::start();
    let (daemon, _consumer) = start(&redis).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let group = client("app", &[listener.local_addr().unwrap().port()]);
    let has_lost_reply = Arc::new(AtomicBool::new(false));
    let (port, has_lost) = (daemon.port(), Arc::clone(&has_lost_reply));
    let proxy = LocalSet::new();
    proxy.spawn_local(async move {
        while let Ok((connection, _)) = listener.accept().await {
            spawn_local(lose_one_reply(connection, port, Arc::clone(&has_lost)));
        }
    });

    proxy.run_until(wait_until_failing(&group, 3)).await;
    proxy.run_until(group.skip("acme", SkipOptions::default())).await.unwrap();
    let letters = proxy.run_until(group.dead_letters("acme", 10)).await.unwrap();
    assert!(has_lost_reply.load(Ordering::Relaxed));
    let [letter] = &letters[..] else { panic!("{letters:?}") };
    assert_eq!(letter.key_text(), Some("acme"));
    assert_eq!(Vec::from_iter(letter.fields()), [(&b"customer"[..], &b"acme"[..]), (b"number", b"0")]);
    assert!(letter.last_error().unwrap().contains("down"), "{:?}", letter.last_error());
}

#[tokio::test]
async fn fails_over_and_pages_through_dead_letters() {
    let redis = RedisServer::start();
    let (daemon, _consumer) = start(&redis).await;
    let script = "for i = 1, 1500 do redis.call('XADD', KEYS[1], '*', 'rsc-stream', 'orders:0', \
                  'rsc-id', i .. '-0', 'rsc-key', 'old', 'number', i) end";
    redis.exec(&["EVAL", script, "1", "orders:g:dlq"]);
    // Nothing listens on the other ports.
    let ports = [1, 2, 3, 4, 5, 6, 7, daemon.port()];

    let letters = client("app", &ports).dead_letters("old", 1_200).await.unwrap();
    assert_eq!((letters.len(), letters[1_199].id()), (1_200, "1200-0@0"));
    assert_eq!(client("app", &ports).redrive("old").await.unwrap(), 1_500);
    let refused = client("publisher", &ports).key_status("acme").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
}
