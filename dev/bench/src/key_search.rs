//! Checks that `rsc tail --key` finds an old key in at most twice the time of a plain `XRANGE`.
//!
//! The key has the first message of a stream that is then resized, so the search reads both of its shards
//! to their start. The plain `XRANGE` reads the same shards, each with one command.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::producer::{Message, Producer};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_protocol::search::SearchResponse;
use serde_json::{Value, json};

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const STREAM: &str = "orders";
const SHARDS_BEFORE: u32 = 3;
const SHARDS_AFTER: u32 = 4;
const OTHER_KEYS: u64 = 5_000;
const PAYLOAD_BYTES: usize = 200;
const PUBLISH_BATCH: usize = 1_000;
/// Each side counts with its fastest run.
const RUNS: usize = 5;
const MAX_RATIO: f64 = 2.0;

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let moves =
        |key: &String| shard_of(key.as_bytes(), SHARDS_BEFORE) != shard_of(key.as_bytes(), SHARDS_AFTER);
    let key =
        (0..100).map(|number| format!("old-{number}")).find(moves).context("no key changes its shard")?;
    let shards = tokio::runtime::Runtime::new()?.block_on(fill(&deployment, &key, messages))?;
    ensure!(shards.len() == 2, "the search covers {shards:?} instead of the key's two shards");

    let mut redis = redis::Client::open(deployment.redis.url())?.get_connection()?;
    let mut entries = 0;
    let plain = fastest(|| {
        entries = 0;
        for shard in &shards {
            let mut command = redis::cmd("XRANGE");
            let reply: redis::Value =
                command.arg(shard_key(STREAM, *shard)).arg("-").arg("+").query(&mut redis)?;
            entries += reply.as_sequence().map_or(0, <[_]>::len);
        }
        Ok(())
    })?;
    let search = fastest(|| tail(program, deployment.ports[0], &key))?;

    let ratio = search.as_secs_f64() / plain.as_secs_f64();
    println!("| An old key among {messages} messages, {entries} in its shards | Time |\n| --- | ---: |");
    println!("| `XRANGE` | {plain:.0?} |");
    println!("| `rsc tail STREAM GROUP --key` | {search:.0?} |");
    println!("| Ratio (limit: {MAX_RATIO}) | {ratio:.2} |");
    targets::at_most("Key search", ratio, MAX_RATIO, "times `XRANGE`");
    Ok(())
}

fn fastest(mut run: impl FnMut() -> Result<()>) -> Result<Duration> {
    let mut best = Duration::MAX;
    for _ in 0..RUNS {
        let started = Instant::now();
        run()?;
        best = best.min(started.elapsed());
    }
    Ok(best)
}

/// Publishes `key`, and half of the other messages on each side of a resize. Returns the searched shards.
async fn fill(deployment: &Deployment, key: &str, messages: u64) -> Result<Vec<u32>> {
    let port = deployment.ports[0];
    let authorization = prepare(port, 0, 0).await?;
    let mut admin = Connection::open(port, Some(&authorization)).await?;
    let path = format!("/coord/v1/streams/{STREAM}");
    let body = json!({"initialShardCount": SHARDS_BEFORE, "requestedBy": "bench"});
    admin.post::<Value>(&path, serde_json::to_vec(&body)?).await?;

    let other_key = |number: u64| format!("customer-{}", number % OTHER_KEYS);
    publish(deployment, [key.to_owned()].into_iter().chain((1..messages / 2).map(other_key)).collect())
        .await?;
    let body = json!({"targetShardCount": SHARDS_AFTER, "requestedBy": "bench", "reason": "bench"});
    admin.post::<Value>(&format!("{path}/scale"), serde_json::to_vec(&body)?).await?;
    publish(deployment, (messages / 2..messages).map(other_key).collect()).await?;

    // The first connection may have been idle for too long.
    let mut admin = Connection::open(port, Some(&authorization)).await?;
    let path = format!("/coord/v1/monitoring/streams/{STREAM}/groups/{STREAM}/messages?key={key}");
    let response: SearchResponse = serde_json::from_slice(admin.get(&path, None).await?.body())?;
    Ok(response.shards.iter().collect())
}

/// Publishes a message for each key, with a new producer that has the current routing.
async fn publish(deployment: &Deployment, keys: Vec<String>) -> Result<()> {
    let producer = Producer::builder()
        .coordinator(format!("http://127.0.0.1:{}", deployment.ports[0]))
        .credentials(Credentials::basic("bench", "bench"))
        .redis(deployment.redis.url())
        .stream(STREAM)
        .start()
        .await?;
    for (batch, keys) in keys.chunks(PUBLISH_BATCH).enumerate() {
        let message = |key: &String| {
            let payload = format!("{:x<PAYLOAD_BYTES$}", format!("{batch} {key}"));
            Message::new(key.clone()).field("data", payload)
        };
        for result in producer.publish_batch(keys.iter().map(message).collect::<Vec<_>>()).await {
            result?;
        }
    }
    Ok(())
}

fn tail(program: &Program, port: u16, key: &str) -> Result<()> {
    let mut command = Command::new(&program.rsc);
    command.args(["tail", STREAM, STREAM, "--key", key]);
    command.args(["--coordinator", &format!("http://127.0.0.1:{port}"), "--user", "bench"]);
    let output = command.env("RSC_PASSWORD", "bench").output()?;
    let lines = String::from_utf8_lossy(&output.stdout);
    ensure!(
        lines.lines().count() == 1 && lines.contains("UNREAD"),
        "rsc tail did not find the key: {output:?}"
    );
    Ok(())
}
