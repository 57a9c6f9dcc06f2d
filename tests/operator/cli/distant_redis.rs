//! Changes succeed although they take longer than the idle timeout of an admin request.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rsc_testkit::{Cli, Daemon, RedisServer};

const ROUND_TRIP: Duration = Duration::from_millis(250);

/// Returns the URL of a proxy that delays each reply, without holding up the ones behind it.
fn far_away(redis: &RedisServer) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let port = redis.port();
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (client, _) = listener.accept()?;
            let server = TcpStream::connect(("127.0.0.1", port))?;
            forward(client.try_clone()?, server.try_clone()?, Duration::ZERO);
            forward(server, client, ROUND_TRIP);
        }
    });
    url
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, in_transit) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..count].to_vec()));
        }
    });
    thread::spawn(move || -> io::Result<()> {
        to.set_nodelay(true)?;
        for (arrival, bytes) in in_transit {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        Ok(())
    });
}

#[tokio::test]
async fn stream_with_many_shards_is_created_and_deleted() {
    let redis = RedisServer::start();
    let daemon = Daemon::builder(&["--redis-url", &far_away(&redis)])
        .lease(15_000, 60_000)
        .set("coordination", "index-refresh-interval", "10s")
        .start();
    let cli = Cli::for_daemon(&daemon);
    cli.run(&["create", "orders", "billing", "--shards", "256"]).await.expect_success();
    cli.run(&["delete", "orders", "billing", "--from-redis", "--reason", "r"]).await.expect_success();
}
