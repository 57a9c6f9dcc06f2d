//! A replica that confirms every write, but late (protocol: "Replicas").

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rsc_client::consumer::{BoxError, Message, Permanent};
use rsc_client::producer::Producer;
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

use crate::support::{EventLog, consumer_builder, ms, number, wait_until_acked};

/// More than a health probe waits, and than a quarter of a client's command timeout.
const DELAY: Duration = ms(600);

/// Connects the clients of the returned port to `master`, and delays what they send.
///
/// A replica of Redis 8 opens a second connection for its first copy of the data.
fn delay_connections(master: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for replica in listener.incoming().flatten() {
            thread::spawn(move || forward_late(replica, master));
        }
    });
    port
}

fn forward_late(mut replica: TcpStream, master: u16) -> io::Result<()> {
    let mut master = TcpStream::connect(("127.0.0.1", master))?;
    let mut from_master = master.try_clone()?;
    let mut to_replica = replica.try_clone()?;
    thread::spawn(move || io::copy(&mut from_master, &mut to_replica));
    let (sender, delayed) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (due, bytes) in delayed {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            master.write_all(&bytes)?;
        }
        master.shutdown(Shutdown::Both)
    });
    let mut buffer = [0; 4_096];
    loop {
        let count = replica.read(&mut buffer)?;
        if count == 0 || sender.send((Instant::now() + DELAY, buffer[..count].to_vec())).is_err() {
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_writer_waits_for_it_and_health_names_it() {
    let master = RedisServer::start();
    let replica = RedisServer::start();
    replica.exec(&["REPLICAOF", "127.0.0.1", &delay_connections(master.port()).to_string()]);
    master.write_replicated(&["INCR", "marker"], 1);
    master.write_replicated(&["INCR", "marker"], 1);
    Stream::create(&Daemon::redis(&master).long_lease().start().api(), "orders", 1, &["g"]).await;
    let daemon = Daemon::redis(&master).long_lease().set("redis", "wait-replicas", "1").start();
    let log = EventLog::default();
    let seen = log.clone();
    let handler = move |message: Message| {
        seen.record_delivery(&message);
        let result: Result<(), BoxError> =
            if number(&message) == 1 { Err(Permanent::new("bad").into()) } else { Ok(()) };
        std::future::ready(result)
    };
    let _consumer = consumer_builder(&daemon, &master, &log, "a").start(handler).await.unwrap();
    let builder = Producer::builder().coordinator(daemon.url()).redis(master.url()).stream("orders");
    let producer = builder.publish_timeout(ms(30_000)).start().await.unwrap();
    wait_until("the producer has routing", async || producer.health().can_route()).await;

    for number in ["1", "2"] {
        let started = Instant::now();
        producer.publish_fields("key", [("number", number)]).await.unwrap();
        assert!(started.elapsed() >= DELAY, "{:?}", started.elapsed());
    }

    log.wait_for_messages(2).await;
    wait_until_acked(&replica, 1).await;
    assert_eq!(log.numbers(), [1, 2]);
    assert_eq!(replica.query::<u64>(&["XLEN", "orders:g:dlq"]), 1);
    let named = format!("replica 127.0.0.1:{} is slow", replica.port());
    wait_until("health names the replica and the setting", async || {
        let health = daemon.api().get("/coord/v1/monitoring/health").await.success().to_string();
        health.contains(&named) && health.contains("redis.wait-replicas is 1")
    })
    .await;
}
