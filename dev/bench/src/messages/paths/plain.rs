//! Does the work of each path with pipelined Redis commands, and handles no errors.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::hash::shard_of;

use super::{Run, SHARDS, Work, key};
use crate::messages::{Entries, GROUP};
use crate::process;

/// Does the work in this process, and returns its CPU time.
pub(super) async fn run(run: &Run) -> Result<Duration> {
    let before = process::cpu(std::process::id())?;
    match run.case.work {
        Work::Consume | Work::Batches | Work::Forward => consume(run).await?,
        Work::Tail => read(run).await?,
        Work::Redrive => redrive(run).await?,
        Work::Publish => publish(run).await?,
    }
    Ok(process::cpu(std::process::id())?.saturating_sub(before))
}

/// `XREADGROUP` and `XACK`.
async fn consume(run: &Run) -> Result<()> {
    let mut connection = run.connection.clone();
    for shard in &run.shard_keys {
        let mut read = redis::cmd("XREADGROUP");
        read.arg(("GROUP", GROUP, "plain", "COUNT", run.case.batch_size(), "STREAMS", shard, ">"));
        while let Some([(_, entries)]) =
            read.query_async::<Option<[(String, Entries); 1]>>(&mut connection).await?
        {
            let ids: Vec<String> = entries.into_iter().map(|(id, _)| id).collect();
            redis::cmd("XACK").arg(shard).arg(GROUP).arg(ids).exec_async(&mut connection).await?;
        }
    }
    Ok(())
}

async fn page(run: &Run, key: &str, start: &str) -> Result<Entries> {
    let mut read = redis::cmd("XRANGE");
    read.arg((key, start, "+", "COUNT", run.case.batch_size()));
    Ok(read.query_async(&mut run.connection.clone()).await?)
}

/// `XRANGE`.
async fn read(run: &Run) -> Result<()> {
    let mut count = 0;
    for shard in &run.shard_keys {
        let mut start = "-".to_owned();
        while let entries = page(run, shard, &start).await?
            && let Some((last_id, _)) = entries.last()
        {
            start = format!("({last_id}");
            count += entries.len() as u64;
        }
    }
    ensure!(count == run.case.messages, "XRANGE has returned {count} messages");
    Ok(())
}

/// `XRANGE`, `XADD` and `XDEL`.
async fn redrive(run: &Run) -> Result<()> {
    loop {
        let entries = page(run, &run.dead_letter_key, "-").await?;
        if entries.is_empty() {
            return Ok(());
        }
        let mut pipeline = redis::pipe();
        for (_, fields) in &entries {
            let (_header, original) = dead_letter::split(fields);
            let key = envelope::field(original, envelope::KEY).context("a dead letter has no key")?;
            pipeline.xadd(shard_for(run, key), "*", original);
        }
        let ids: Vec<&String> = entries.iter().map(|(id, _)| id).collect();
        pipeline.xdel(&run.dead_letter_key, &ids).exec_async(&mut run.connection.clone()).await?;
    }
}

/// `XADD`, with the fields that `rsc produce` gives to a message.
async fn publish(run: &Run) -> Result<()> {
    let data = "x".repeat(run.case.size);
    let numbers: Vec<u64> = (0..run.case.messages).collect();
    for batch in numbers.chunks(run.case.batch_size()) {
        let mut pipeline = redis::pipe();
        for number in batch {
            let key = key(*number);
            let fields = [
                (envelope::KEY, key.as_str()),
                ("key", &key),
                ("sequence", &number.to_string()),
                ("sent_at", "1800000000000000"),
                (envelope::DATA, &data),
            ];
            pipeline.xadd(shard_for(run, key.as_bytes()), "*", &fields);
        }
        pipeline.exec_async(&mut run.connection.clone()).await?;
    }
    Ok(())
}

fn shard_for<'a>(run: &'a Run, key: &[u8]) -> &'a str {
    &run.shard_keys[shard_of(key, SHARDS).unwrap_or(0) as usize]
}
