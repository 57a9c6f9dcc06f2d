//! Compares the client library's producer with plain loops that send the same batches.
//!
//! The loops call the publish script, or pipeline `XADD`, on one connection per server. They build
//! each message's key, hash it and parse the reply, but handle no errors.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use redis::aio::MultiplexedConnection;
use rsc_client::producer::{Message, Producer};
use rsc_protocol::envelope;
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::{PUBLISH_LUA, ShardLayout};

use super::{KEYS, PUBLISH_BATCH, ROUNDS, Target, connect, percentile};
use crate::targets;

pub(super) const HEADER: &str = "| Redis | Shards | Calls | Client/s | Script/s | Of the script | XADD/s | Of XADD |\n\
                                 | --- | ---: | --- | ---: | ---: | ---: | ---: | ---: |";
const VALUE: [u8; 100] = [b'x'; 100];
/// A lone publisher is much slower, so it sends this fraction of the messages.
const SEQUENTIAL_DIVISOR: u64 = 20;
/// The lowest acceptable rate, as a part of the rate of the loop that calls the script.
const MIN_RATIO: f64 = 0.6;

/// How the application calls the producer.
#[derive(Clone, Copy)]
enum Calls {
    /// One `publish_batch` at a time.
    Batch,
    /// As many tasks as a batch has messages, each with one `publish` at a time.
    Concurrent,
    /// One `publish` at a time.
    Sequential,
}

struct Shard {
    key: String,
    fence: String,
    connection: MultiplexedConnection,
}

/// The plain loops' view of a stream.
struct Plain {
    layout: ShardLayout,
    script_hash: String,
    shards: Vec<Shard>,
}

/// Returns the table cells for each way of calling the producer.
pub(super) async fn measure(target: &Target, messages: u64) -> Result<Vec<String>> {
    let plain = Plain::connect(target).await?;
    let mut rows = Vec::new();
    for (name, calls, batch, messages) in [
        ("`publish_batch`", Calls::Batch, PUBLISH_BATCH, messages),
        ("concurrent `publish`", Calls::Concurrent, PUBLISH_BATCH, messages),
        ("sequential `publish`", Calls::Sequential, 1, messages.div_ceil(SEQUENTIAL_DIVISOR)),
    ] {
        let mut rates = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (rates, use_script) in rates.iter_mut().zip([None, Some(true), Some(false)]) {
                let started = Instant::now();
                match (use_script, calls) {
                    (Some(use_script), _) => plain.publish(use_script, batch, messages).await?,
                    (None, Calls::Batch) => publish_batches(&target.producer, messages, KEYS).await?,
                    (None, _) => publish_singly(&target.producer, batch, messages).await?,
                }
                rates.push((messages as f64 / started.elapsed().as_secs_f64()) as u64);
                target.reset().await?;
            }
        }
        let [client, script, xadd] = rates.map(|rates| percentile(rates, 50));
        let [of_script, of_xadd] = [script, xadd].map(|rate| client * 100 / rate.max(1));
        targets::at_least(&format!("{name} to {}", target.stream), client as f64 / script as f64, MIN_RATIO);
        rows.push(format!("{name} | {client} | {script} | {of_script}% | {xadd} | {of_xadd}%"));
    }
    Ok(rows)
}

fn key(number: u64) -> String {
    (number % KEYS).to_string()
}

/// Publishes `messages`, in which `keys` keys alternate.
pub(super) async fn publish_batches(producer: &Producer, messages: u64, keys: u64) -> Result<()> {
    for first in (0..messages).step_by(PUBLISH_BATCH as usize) {
        let numbers = first..messages.min(first + PUBLISH_BATCH);
        let message = |number: u64| Message::new((number % keys).to_string()).field("value", VALUE);
        let batch = numbers.map(message).collect();
        producer.publish_batch(batch).await.into_iter().try_for_each(|result| result.map(|_| ()))?;
    }
    Ok(())
}

async fn publish_singly(producer: &Producer, tasks: u64, messages: u64) -> Result<()> {
    let task = |first| {
        let producer = producer.clone();
        tokio::spawn(async move {
            for number in (first..messages).step_by(tasks as usize) {
                producer.publish_fields(key(number), [("value", VALUE)]).await?;
            }
            Ok(())
        })
    };
    try_join_all((0..tasks).map(task)).await?.into_iter().collect()
}

impl Plain {
    async fn connect(target: &Target) -> Result<Self> {
        let mut connections = std::collections::HashMap::new();
        let (mut shards, mut script_hash) = (Vec::new(), String::new());
        for index in 0..target.layout.shard_count {
            let key = shard_key(&target.stream, index);
            let url = target.loops.iter().find(|(_, keys)| keys.contains(&key)).map_or("", |(url, _)| url);
            if !connections.contains_key(url) {
                let mut connection = connect(url).await?;
                script_hash =
                    redis::cmd("SCRIPT").arg("LOAD").arg(PUBLISH_LUA).query_async(&mut connection).await?;
                connections.insert(url, connection);
            }
            shards.push(Shard {
                key,
                fence: fence_key(&target.stream, index),
                connection: connections[url].clone(),
            });
        }
        Ok(Plain { layout: target.layout, script_hash, shards })
    }

    /// Splits each batch by shard, and sends the parts concurrently.
    async fn publish(&self, use_script: bool, batch: u64, messages: u64) -> Result<()> {
        for first in (0..messages).step_by(batch as usize) {
            let route = |key: String| (shard_of(key.as_bytes(), self.layout.shard_count).unwrap_or(0), key);
            let mut routed: Vec<_> = (first..messages.min(first + batch)).map(key).map(route).collect();
            routed.sort_by_key(|(shard, _)| *shard);
            let parts = routed.chunk_by(|one, other| one.0 == other.0);
            try_join_all(parts.map(|part| self.send(use_script, part))).await?;
        }
        Ok(())
    }

    async fn send(&self, use_script: bool, part: &[(u32, String)]) -> Result<()> {
        let Shard { key: stream_key, fence, connection } = &self.shards[part[0].0 as usize];
        let mut connection = connection.clone();
        let fields = part.iter().map(|(_, key)| ("*", "value", &VALUE[..], envelope::KEY, key));
        let ids: Vec<String> = if use_script {
            let ShardLayout { epoch, shard_count, previous_shard_count } = self.layout;
            let mut script = redis::cmd("EVALSHA");
            script.arg((&self.script_hash, 2, stream_key, fence, epoch, shard_count, previous_shard_count));
            for fields in fields {
                script.arg(5).arg(fields);
            }
            script.query_async::<(String, _, Vec<String>)>(&mut connection).await?.1
        } else {
            let mut pipeline = redis::pipe();
            for fields in fields {
                pipeline.cmd("XADD").arg(stream_key).arg("NOMKSTREAM").arg(fields);
            }
            pipeline.query_async(&mut connection).await?
        };
        ensure!(ids.len() == part.len(), "{stream_key} rejected a batch");
        Ok(())
    }
}
