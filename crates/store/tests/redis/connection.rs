//! Connection handling: lazy connects, reconnects, sharing and cancellation.

use std::assert_matches;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::support::stores::{settings, store};
use crate::support::{create_group, eventually, expect_applied, full_write, group, lock_and_load, token};
use rsc_protocol::GroupKey;
use rsc_store::{
    GroupIndex, HealthCheck, LockResult, MetadataStore, ReadResult, RedisSettings, RedisStore, StoreError,
};
use rsc_testkit::{Proxy, RedisServer, free_port};

/// Waits out the reconnect backoff.
async fn wait_for_reconnect(store: &RedisStore) {
    eventually("the store reconnects", || async { store.ping().await.is_ok() }).await;
}

#[tokio::test]
async fn backs_off_after_failed_connect() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let store = store(format!("redis://127.0.0.1:{port}"));
    let attempts = Arc::new(std::sync::atomic::AtomicU32::new(0));
    let counted = Arc::clone(&attempts);
    // Close every connection immediately.
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            counted.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            drop(connection);
        }
    });
    let started = std::time::Instant::now();
    for _ in 0..50 {
        store.ping().await.unwrap_err();
    }
    // Allow one extra connection for the protocol probe.
    let max = 2 + started.elapsed().as_millis() / 50;
    let made = attempts.load(std::sync::atomic::Ordering::SeqCst);
    assert!(made >= 1 && u128::from(made) <= max, "{made} attempts, {max} at most");
}

#[tokio::test]
async fn connects_once_redis_becomes_available() {
    let server = RedisServer::start();
    server.kill();
    let store = store(server.url());
    let error = store.ping().await.unwrap_err();
    let port = server.port().to_string();
    assert_matches!(&error, StoreError::Unavailable(text) if text.to_string().contains(&port), "{error}");
    server.start_again();
    wait_for_reconnect(&store).await;
    create_group(&store, &group("orders")).await;
}

#[tokio::test]
async fn reconnects_after_redis_restart() {
    let server = RedisServer::start();
    let mut settings = settings(server.url());
    settings.connection.connections = 3;
    let store = RedisStore::new(&settings).unwrap();
    let groups: Vec<GroupKey> = (0..12).map(|number| group(&format!("orders-{number}"))).collect();
    for _ in 0..3 {
        for group in &groups {
            create_group(&store, group).await;
        }
        server.kill();
        for group in &groups {
            store.read(group).await.unwrap_err();
        }
        server.start_again();
        for group in &groups {
            eventually("the group's connection is restored", || async {
                matches!(store.read(group).await, Ok(ReadResult::Missing { .. }))
            })
            .await;
        }
    }
}

#[tokio::test]
async fn retries_authentication() {
    let server = RedisServer::start();
    let mut settings = settings(server.url());
    settings.connection.username = Some("rsc".into());
    settings.connection.password = Some("s3cret".into());
    let store = RedisStore::new(&settings).unwrap();
    for _ in 0..2 {
        let error = store.ping().await.unwrap_err();
        assert_matches!(&error, StoreError::Misconfigured(text) if !text.to_string().contains("s3cret"));
    }
    server.exec(&["ACL", "SETUSER", "rsc", "on", ">s3cret", "~*", "&*", "+@all"]);
    wait_for_reconnect(&store).await;
    create_group(&store, &group("orders")).await;
    let names: String = server.try_query(&["CLIENT", "LIST"]).unwrap();
    assert!(names.contains("name=rsc:rsc ") && names.contains("user=rsc "), "{names}");
}

/// Redis disconnects an unauthenticated client that sends an argument of more than 16 KiB.
#[tokio::test]
async fn reports_missing_password_despite_long_scripts() {
    let server = RedisServer::start_with_password("s3cret");
    let mut settings = rsc_redis::ConnectionSettings::new(server.url());
    settings.scripts = vec![" ".repeat(16 << 20).leak()];
    let deployment = rsc_redis::Deployment::new(&settings).unwrap();
    let deadline = tokio::time::Instant::now() + rsc_testkit::DEADLINE;
    let error = deployment.client.connect(deadline).await.unwrap_err();
    assert!(error.to_string().contains("NOAUTH"), "{error:?}");
}

#[tokio::test]
async fn reports_missing_password() {
    let server = RedisServer::start_with_password("s3cret");
    let error = store(server.url()).ping().await.unwrap_err();
    assert_matches!(&error, StoreError::Misconfigured(text) if text.to_string().contains("NOAUTH"));
    let with_password = format!("redis://:s3cret@127.0.0.1:{}/5", server.port());
    let store = store(with_password);
    store.index_add(&group("orders")).await.unwrap();
    let mut connection = server.blocking_connection();
    let keyspace: String = redis::cmd("INFO").arg("keyspace").query(&mut connection).unwrap();
    assert!(keyspace.contains("db5:keys=2"), "{keyspace}");
}

#[tokio::test]
async fn retries_after_max_clients_error() {
    let server = RedisServer::start();
    let store = store(server.url());
    // This connection takes the only slot. Opening another could race with a closing one.
    let mut holder = server.blocking_connection();
    let mut limit = |max| redis::cmd("CONFIG").arg(&["SET", "maxclients", max]).exec(&mut holder).unwrap();
    limit("1");
    store.ping().await.unwrap_err();
    limit("2");
    eventually("a client slot is free", || async { store.ping().await.is_ok() }).await;
}

#[tokio::test]
async fn replaces_unresponsive_connection() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let mut settings = settings(proxy.redis_url());
    settings.command_timeout = Duration::from_secs(2);
    let store = RedisStore::new(&settings).unwrap();
    store.ping().await.unwrap();
    // Only existing connections stop responding.
    proxy.mute_open_connections();
    let error = store.ping().await.unwrap_err();
    assert_matches!(error, StoreError::Unavailable(_));
    store.ping().await.unwrap();
}

#[tokio::test]
async fn one_timeout_exposes_the_other_dropped_connections() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let mut settings = settings(proxy.redis_url());
    settings.command_timeout = Duration::from_millis(1_500);
    settings.connection.connections = 3;
    let store = RedisStore::new(&settings).unwrap();
    let groups: Vec<GroupKey> = (0..12).map(|number| group(&format!("orders-{number}"))).collect();
    for group in &groups {
        store.read(group).await.unwrap();
    }
    assert_eq!(proxy.accepted_connections(), 3);

    proxy.mute_open_connections();

    store.read(&groups[0]).await.unwrap_err();
    for group in &groups {
        store.read(group).await.unwrap();
    }
}

/// Each reply takes most of the connect timeout, and logging in needs several.
#[tokio::test]
async fn connect_timeout_applies_to_each_step() {
    #[derive(Clone)]
    struct Latency;
    impl rsc_testkit::Hook for Latency {
        fn on_reply(&mut self, _bytes: &mut Vec<u8>) -> std::ops::ControlFlow<()> {
            std::thread::sleep(Duration::from_millis(600));
            std::ops::ControlFlow::Continue(())
        }
    }
    let server = RedisServer::start();
    let proxy = Proxy::with_hook(Some(server.port()), Latency);
    let settings = rsc_redis::ConnectionSettings::new(format!("{}/1", proxy.redis_url()));
    let deployment = rsc_redis::Deployment::new(&settings).unwrap();
    deployment.client.connect(tokio::time::Instant::now() + rsc_testkit::DEADLINE).await.unwrap();
}

#[tokio::test]
async fn concurrent_callers_share_one_connect_attempt() {
    // The listener never replies, so every attempt takes the full connect timeout.
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let mut settings = settings(format!("redis://127.0.0.1:{}", listener.local_addr().unwrap().port()));
    settings.connection.connect_timeout = Duration::from_millis(400);
    let store = Arc::new(RedisStore::new(&settings).unwrap());
    let started = std::time::Instant::now();
    let callers: Vec<_> = (0..50)
        .map(|_| {
            let store = Arc::clone(&store);
            tokio::spawn(async move { store.ping().await.unwrap_err() })
        })
        .collect();
    for caller in callers {
        let error = caller.await.unwrap();
        assert_matches!(error, StoreError::Unavailable(_));
    }
    // Sequential attempts would take 20 s.
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    listener.set_nonblocking(true).unwrap();
    let attempts = std::iter::from_fn(|| listener.accept().ok()).count();
    assert!(attempts <= 2, "{attempts}");
}

#[tokio::test]
async fn connect_attempt_outlives_timed_out_caller() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    proxy.discard_replies(true);
    let mut settings = settings(proxy.redis_url());
    settings.command_timeout = Duration::from_millis(100);
    let store = RedisStore::new(&settings).unwrap();
    let error = store.ping().await.unwrap_err();
    assert_matches!(error, StoreError::Unavailable(_));
    // The second caller joins the attempt that is still in progress.
    store.ping().await.unwrap_err();
    assert_eq!(proxy.accepted_connections(), 1);
}

async fn poll_once<F: Future + Unpin>(call: &mut F) -> Poll<F::Output> {
    std::future::poll_fn(|context| Poll::Ready(Pin::new(&mut *call).poll(context))).await
}

/// Each group's snapshot is its name, which exposes a reply delivered to the wrong caller.
async fn read_own(store: &RedisStore, group: &GroupKey) {
    let ReadResult::Metadata { fields, .. } = store.read(group).await.unwrap() else { panic!("no metadata") };
    assert_eq!(fields["aggregate"], group.stream_prefix().as_bytes());
}

#[tokio::test]
async fn cancelled_call_does_not_misroute_replies() {
    let server = RedisServer::start();
    let store = Arc::new(store(server.url()));
    let groups: Vec<GroupKey> = (0..20).map(|number| group(&format!("orders-{number}"))).collect();
    for group in &groups {
        let creator = token();
        expect_applied(store.create(group, &creator, None, &full_write(group.stream_prefix(), 1)).await);
        store.unlock(group, &creator).await.unwrap();
    }
    for round in 0..300 {
        let dropped = &groups[round % groups.len()];
        {
            // Vary the poll count to cancel both before sending and after the reply arrives.
            let mut call = Box::pin(store.read(dropped));
            for _ in 0..round % 7 {
                if poll_once(&mut call).await.is_ready() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
        let others: Vec<_> = (1..4)
            .map(|step| {
                let (store, group) = (Arc::clone(&store), groups[(round + step) % groups.len()].clone());
                tokio::spawn(async move { read_own(&store, &group).await })
            })
            .collect();
        for other in others {
            other.await.unwrap();
        }
    }
}

#[tokio::test]
async fn cancelled_call_on_paused_server_does_not_misroute_replies() {
    let server = RedisServer::start();
    let store = Arc::new(store(server.url()));
    let groups: Vec<GroupKey> = (0..4).map(|number| group(&format!("orders-{number}"))).collect();
    for group in &groups {
        let creator = token();
        expect_applied(store.create(group, &creator, None, &full_write(group.stream_prefix(), 1)).await);
        store.unlock(group, &creator).await.unwrap();
    }
    for _ in 0..20 {
        server.pause();
        let mut calls: Vec<_> = groups.iter().map(|group| Box::pin(store.read(group))).collect();
        for call in &mut calls {
            assert!(poll_once(call).await.is_pending());
        }
        // Let all four requests be sent, then cancel two.
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        drop(calls.remove(2));
        drop(calls.remove(0));
        server.resume();
        for (call, group) in calls.into_iter().zip([&groups[1], &groups[3]]) {
            let ReadResult::Metadata { fields, .. } = call.await.unwrap() else { panic!("no metadata") };
            assert_eq!(fields["aggregate"], group.stream_prefix().as_bytes());
        }
    }
}

#[tokio::test]
async fn mutex_serialises_concurrent_instances() {
    let server = RedisServer::start();
    let stores: Vec<_> = (0..4).map(|_| Arc::new(store(server.url()))).collect();
    let group = group("orders");
    create_group(&*stores[0], &group).await;
    let workers: Vec<_> = stores
        .iter()
        .map(|store| {
            let (store, group) = (Arc::clone(store), group.clone());
            tokio::spawn(async move {
                let mut written = 0;
                while written < 50 {
                    let token = token();
                    match store.lock_and_load(&group, &token, None, None).await.unwrap() {
                        LockResult::Loaded { fields, .. } => {
                            let version = rsc_group_core::read_version(&fields).unwrap();
                            let write = full_write("{}", version.revision.0 + 1);
                            expect_applied(store.commit(&group, &token, &version, &write).await);
                            written += 1;
                        }
                        LockResult::Busy { .. } => tokio::task::yield_now().await,
                        other => panic!("{other:?}"),
                    }
                }
            })
        })
        .collect();
    for worker in workers {
        worker.await.unwrap();
    }
    let (_, lock_result) = lock_and_load(&*stores[0], &group, None).await;
    let LockResult::Loaded { fields, .. } = lock_result else { panic!("{lock_result:?}") };
    assert_eq!(fields["revision"], b"201");
}

/// At shutdown, the HTTP worker that opened a connection may stop while an actor still uses it.
#[test]
fn call_outlives_runtime_that_connected() {
    let runtime =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let server = RedisServer::start();
    let store = Arc::new(store(server.url()));
    let first = runtime();
    first.block_on(store.ping()).unwrap();
    let second = runtime();
    server.pause();
    let orders = group("orders");
    let mut call = store.read(&orders);
    // After one poll, the command is queued and awaits its reply.
    assert!(second.block_on(poll_once(&mut call)).is_pending());
    drop(first);
    server.resume();
    let found = second.block_on(call).unwrap();
    assert_matches!(found, ReadResult::Missing { .. });
    // The store can be dropped inside a runtime.
    second.block_on(async move { drop(store) });
}

#[tokio::test]
async fn connects_over_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("redis.sock");
    let _server = RedisServer::start_with(&["--unixsocket", socket.to_str().unwrap()]);
    let store = store(format!("unix://{}", socket.display()));
    create_group(&store, &group("orders")).await;
}

#[tokio::test]
async fn rejects_invalid_urls() {
    for url in ["nonsense", "http://127.0.0.1"] {
        RedisStore::new(&RedisSettings::new(url)).unwrap_err();
    }
    RedisStore::new(&RedisSettings::new(format!("redis://127.0.0.1:{}", free_port()))).unwrap();
}

/// A reply that arrived in time is accepted even if the thread was blocked past the timeout.
#[tokio::test]
async fn accepts_reply_received_while_thread_was_blocked() {
    let server = RedisServer::start();
    let mut settings = settings(server.url());
    settings.command_timeout = Duration::from_millis(300);
    let store = RedisStore::new(&settings).unwrap();
    rsc_store::use_thread_local_connections();
    wait_for_reconnect(&store).await;
    for _ in 0..3 {
        let mut redis = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
        let _: () = redis::cmd("CLIENT").arg("PAUSE").arg(150).arg("ALL").query(&mut redis).unwrap();
        let block_thread = async {
            // Let the request be sent first.
            tokio::time::sleep(Duration::from_millis(30)).await;
            std::thread::sleep(Duration::from_millis(600));
        };
        let (reply, ()) = tokio::join!(store.ping(), block_thread);
        reply.unwrap();
    }
}
