//! `Consumer::run_until_signal`. The test signals its own process.

use rsc_testkit::wait_until;
use rustix::process::{Signal, getpid, kill_process};

use crate::support::{add_messages, consumer_builder, pending_entries, recording_handler, setup};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn releases_shards_on_sigterm() {
    let (redis, daemon, stream, log) = setup(2).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    let running = consumer.clone();
    let ended = tokio::spawn(async move { running.run_until_signal().await });
    add_messages(&redis, 2, 0..10).await;
    log.wait_for_messages(10).await;
    // The signal would kill this process before the handler is installed.
    wait_until("signals are caught", async || caught().is_some_and(|signals| signals & (1 << 14) != 0)).await;
    kill_process(getpid(), Signal::TERM).unwrap();
    let stopped = ended.await.unwrap().unwrap();
    assert_eq!((stopped.drained, stopped.abandoned), (vec![0, 1], vec![]));
    assert_eq!((pending_entries(&redis, 0).await, pending_entries(&redis, 1).await), (vec![], vec![]));
    let path = "/coord/v1/monitoring/streams/orders/groups/g/members";
    assert_eq!(stream.api.get(path).await.success()["members"][0]["state"], "EXPIRED");
}

/// Returns the bit mask of the signals that this process handles.
fn caught() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}
