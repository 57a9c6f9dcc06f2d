//! Sends malformed HTTP to a real socket. The server must not crash, return 500 or leak memory.
//!
//! Well-formed requests are fuzzed in `src/http/tests`.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use rsc_testkit::{Daemon, seed};

/// Concurrent connections.
const TASKS: u64 = 16;
/// Sequential connections per task and run.
const CONNECTIONS: usize = 100;
/// Allowed growth of resident memory during the second run.
const MAX_GROWTH_KB: u64 = 12 << 10;

/// Requests to mutate. None has a streaming response.
const REQUESTS: [&str; 8] = [
    "GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n",
    "GET /coord/v1/monitoring/groups?limit=10 HTTP/1.1\r\nhost: localhost\r\naccept: */*\r\n\r\n",
    "GET /openapi.json HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\naccept-encoding: gzip, br\r\n\r\n",
    "POST /coord/v1/streams/s HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 73\r\n\r\n\
     {\"initialShardCount\":2,\"consumerGroups\":[\"g\"],\"requestedBy\":\"a\",\"reason\":\"b\"}",
    "POST /coord/v1/streams/s/groups/g/members/m/heartbeat HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
     transfer-encoding: chunked\r\n\r\n1b\r\n{\"protocolVersion\":1,\"x\":[]}\r\n0\r\n\r\n",
    "POST /coord/v1/auth/login HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-type: application/json\r\n\
     content-length: 2\r\n\r\n{}",
    "GET /metrics HTTP/1.0\r\nauthorization: Bearer a.b.c\r\ncookie: a=b; c=\"d\"\r\n\r\n",
    "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
];

/// Fragments that tend to break HTTP parsers.
const PIECES: [&[u8]; 22] = [
    b"\r\n",
    b"\n",
    b"\r",
    b"\0",
    b"\r\n\r\n",
    b": ",
    b"content-length: 18446744073709551616\r\n",
    b"content-length: -1\r\n",
    b"content-length: 5\r\ncontent-length: 6\r\n",
    b"content-length: 99999\r\n",
    b"transfer-encoding: chunked\r\n",
    b"transfer-encoding: gzip, chunked, identity\r\n",
    b"connection: upgrade\r\nupgrade: websocket\r\n",
    b"upgrade: h2c\r\n",
    b"expect: 200-ok\r\n",
    b"ffffffffffffffff\r\n",
    b"host: b\r\n",
    b"\xff\xfe\x80",
    b"%00%ff%",
    b" HTTP/1.1",
    b"\t folded\r\n",
    b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03",
];

/// Concatenates a few requests and mutates them.
fn input(rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..rng.random_range(1..4) {
        bytes.extend(REQUESTS.choose(rng).unwrap().as_bytes());
    }
    for _ in 0..rng.random_range(0..6) {
        let at = rng.random_range(0..=bytes.len());
        match rng.random_range(0..7) {
            0 if at < bytes.len() => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes.truncate(at),
            2 => drop(bytes.splice(at..at, (0..rng.random_range(1..64)).map(|_| rng.random::<u8>()))),
            3 => {
                let header = format!("x-{}: {}\r\n", at, "y".repeat(rng.random_range(0..20_000)));
                drop(bytes.splice(at..at, header.repeat(rng.random_range(1..8)).into_bytes()));
            }
            4 => {
                let to = rng.random_range(at..=bytes.len());
                drop(bytes.drain(at..to));
            }
            _ => drop(bytes.splice(at..at, PIECES.choose(rng).unwrap().to_vec())),
        }
    }
    bytes
}

/// Sends `bytes` in two writes and reads until the server closes the connection.
async fn exchange(address: &str, bytes: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let (first, second) = bytes.split_at(rng.random_range(0..=bytes.len()));
    // The server may already have closed the connection.
    if stream.write_all(first).await.is_ok() {
        let _ = stream.write_all(second).await;
    }
    if rng.random_range(0..8) == 0 {
        return Vec::new();
    }
    let _ = stream.shutdown().await;
    let mut response = Vec::new();
    // A reset counts as closing.
    let _ = timeout(Duration::from_mins(1), stream.read_to_end(&mut response))
        .await
        .expect("server should close the connection");
    response
}

fn resident_kb(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Returns how many connections received a response.
async fn run_connections(address: &str, seed: u64) -> usize {
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let address = address.to_owned();
        tasks.spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed ^ task);
            let mut responded = 0;
            for _ in 0..CONNECTIONS {
                let bytes = input(&mut rng);
                let response = exchange(&address, &bytes, &mut rng).await;
                let (sent, received) = (String::from_utf8_lossy(&bytes), String::from_utf8_lossy(&response));
                assert!(response.is_empty() || received.starts_with("HTTP/1."), "{sent:?}: {received:?}");
                assert!(
                    !received.contains("HTTP/1.1 50") || received.contains("HTTP/1.1 503"),
                    "{sent:?}: {received:?}"
                );
                responded += usize::from(!response.is_empty());
            }
            responded
        });
    }
    tasks.join_all().await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
async fn survives_malformed_http() {
    let daemon = Daemon::memory().start();
    let seed = seed();
    let responded = run_connections(daemon.address(), seed).await;
    // Guard against a generator whose inputs never reach the server.
    assert!(responded > CONNECTIONS, "{responded}");
    let before = resident_kb(daemon.pid());
    run_connections(daemon.address(), seed.wrapping_add(1 << 32)).await;
    let grown = resident_kb(daemon.pid()).saturating_sub(before);
    assert!(grown < MAX_GROWTH_KB, "{grown} kB more than {before} kB");
    assert!(!daemon.log().contains("panicked"), "{}", daemon.log());
    assert_eq!(daemon.api().get("/livez").await.status, 200);
}
