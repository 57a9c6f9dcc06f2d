//! Compares `rsc consume --discard` with a plain `XREADGROUP` and `XACK` loop, on a backlog.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use redis::streams::{StreamInfoGroupsReply, StreamInfoStreamReply};
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{ChildGuard, RedisServer};

use super::{GROUP, ROUNDS, Recorder, TIMEOUT, Target, connect, percentile};
use crate::Program;
use crate::deployment::{Deployment, Server};

const STREAM: &str = "drain";
const SHARDS: u32 = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let server = RedisServer::start();
    let keys: Vec<String> = (0..SHARDS).map(|shard| shard_key(STREAM, shard)).collect();
    let loops = vec![(server.url(), keys.clone())];
    let redis = ConnectionSettings::new(server.url());
    runtime.block_on(async {
        let target = Target::create(deployment.ports[0], STREAM.to_owned(), SHARDS, redis, loops).await?;
        let mut plain_rates = Vec::new();
        let mut command_rates = Vec::new();
        for _ in 0..ROUNDS {
            target.reset().await?;
            target.publish(messages).await?;
            let reader = target.start(true, &Recorder::new()).await?;
            plain_rates.push(drain_rate(&server, &keys, messages).await?);
            target.finish(reader).await?;

            target.publish(messages).await?;
            let consumer = consume(&program.rsc, &server, &target, messages)?;
            command_rates.push(drain_rate(&server, &keys, messages).await?);
            ensure!(consumer.wait().await.status.success(), "rsc consume failed");
        }
        let plain = percentile(plain_rates, 50).max(1);
        let command = percentile(command_rates, 50);
        println!(
            "| Plain loop, per second | `rsc consume`, per second | Of the loop |\n| ---: | ---: | ---: |"
        );
        println!("| {plain} | {command} | {}% |", command * 100 / plain);
        Ok(())
    })
}

/// Starts `rsc consume`, which leaves the group after `messages`.
fn consume(rsc: &Path, server: &RedisServer, target: &Target, messages: u64) -> Result<ChildGuard> {
    let mut command = Command::new(rsc);
    command.args(["consume", STREAM, GROUP, "--discard", "--count", &messages.to_string()]);
    command.args(["--coordinator", &target.coordinator, "--redis-url", &server.url(), "--user", "bench"]);
    command.env("RSC_PASSWORD", "bench").stdout(Stdio::null()).stderr(Stdio::null());
    Ok(ChildGuard::new(command.spawn()?))
}

/// Returns messages per second from the first read to the last acknowledgement, as Redis shows them.
async fn drain_rate(server: &RedisServer, keys: &[String], messages: u64) -> Result<u64> {
    let mut connection = connect(&server.url()).await?;
    let mut read_streams = redis::pipe();
    let mut read_groups = redis::pipe();
    for key in keys {
        read_streams.xinfo_stream(key);
        read_groups.xinfo_groups(key);
    }
    let streams: Vec<StreamInfoStreamReply> = read_streams.query_async(&mut connection).await?;
    let deadline = Instant::now() + TIMEOUT;
    let mut started = None;
    loop {
        ensure!(Instant::now() < deadline, "timed out draining {messages} messages");
        let replies: Vec<StreamInfoGroupsReply> = read_groups.query_async(&mut connection).await?;
        let mut is_drained = true;
        for (stream, reply) in streams.iter().zip(&replies) {
            let group = reply.groups.first().context("a shard has no consumer group")?;
            if group.last_delivered_id != "0-0" {
                started.get_or_insert_with(Instant::now);
            }
            is_drained &= group.last_delivered_id == stream.last_generated_id && group.pending == 0;
        }
        if let Some(started) = started.filter(|_| is_drained) {
            return Ok((messages as f64 / started.elapsed().as_secs_f64()) as u64);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
