//! Measures what a message costs Redis if its process also consumes a large stream that is idle.

use std::time::Duration;

use anyhow::{Context, Result};
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;
use rsc_testkit::RedisServer;

use super::{KEYS, Reader, Recorder, Target};
use crate::deployment::{Deployment, Server};
use crate::{Program, process, targets};

const ACTIVE_SHARDS: u32 = 12;
const IDLE_SHARDS: u32 = 256;
const MESSAGES: u32 = 500;
/// Long enough for each message to find its shard idle.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(10);
/// The highest acceptable cost, as a multiple of the cost without the idle stream.
const MAX_RATIO: f64 = 1.25;

/// The cost of one message to Redis, from its publishing to its acknowledgement.
struct Cost {
    time: Duration,
    bytes: u64,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let server = RedisServer::start();
    let (alone, beside) = runtime.block_on(async {
        let (active, _active_reader) = consume(&deployment, &server, "active", ACTIVE_SHARDS).await?;
        let alone = measure(&server, &active).await?;
        let _idle = consume(&deployment, &server, "idle", IDLE_SHARDS).await?;
        anyhow::Ok((alone, measure(&server, &active).await?))
    })?;

    println!("| Idle shards | Redis CPU per message | Bytes per message |\n| ---: | ---: | ---: |");
    for (shards, cost) in [(0, &alone), (IDLE_SHARDS, &beside)] {
        println!("| {shards} | {:.0?} | {} |", cost.time, cost.bytes);
    }
    let check = |scenario, ratio| targets::at_most(scenario, ratio, MAX_RATIO, "times as much");
    check("Redis CPU beside an idle stream", beside.time.div_duration_f64(alone.time));
    check("Bytes beside an idle stream", beside.bytes as f64 / alone.bytes as f64);
    Ok(())
}

/// Creates a stream, and returns it once a consumer has read from every shard.
async fn consume(
    deployment: &Deployment,
    server: &RedisServer,
    stream: &str,
    shards: u32,
) -> Result<(Target, Reader)> {
    let loops = vec![(server.url(), (0..shards).map(|shard| shard_key(stream, shard)).collect())];
    let redis = ConnectionSettings::new(server.url());
    let target = Target::create(deployment.ports[0], stream.to_owned(), shards, redis, loops).await?;
    target.reset().await?;
    target.publish(KEYS).await?;
    let recorder = Recorder::new();
    let reader = target.start(false, &recorder).await?;
    recorder.wait_for(KEYS).await?;
    Ok((target, reader))
}

async fn measure(server: &RedisServer, target: &Target) -> Result<Cost> {
    // The first pass includes the last commands of a consumer's start.
    publish_slowly(target).await?;
    let time_before = process::cpu(server.pid())?;
    let bytes_before = transferred_bytes(server)?;
    publish_slowly(target).await?;
    Ok(Cost {
        time: process::cpu(server.pid())?.saturating_sub(time_before) / MESSAGES,
        bytes: (transferred_bytes(server)? - bytes_before) / u64::from(MESSAGES),
    })
}

async fn publish_slowly(target: &Target) -> Result<()> {
    let mut ticks = tokio::time::interval(MESSAGE_INTERVAL);
    for number in 0..MESSAGES {
        ticks.tick().await;
        target.producer.publish_fields(number.to_string(), [("value", "1")]).await?;
    }
    Ok(())
}

fn transferred_bytes(server: &RedisServer) -> Result<u64> {
    let stats = server.info("stats")?;
    let mut bytes = 0;
    for name in ["total_net_input_bytes", "total_net_output_bytes"] {
        bytes += stats.get(name).with_context(|| format!("INFO has no field {name}"))?.parse::<u64>()?;
    }
    Ok(bytes)
}
