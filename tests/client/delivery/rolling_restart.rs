//! Every consumer is replaced under load, one after the other, in an orderly way: each record comes exactly once (protocol 11).

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::delivery::harness::{Deployment, Load, ProcessExit, check};
use crate::support::{DaemonBuilder, wait_until};

const CONSUMERS: usize = 3;

fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.long_lease()
}

/// `each`: so many records are handled between two restarts.
async fn restart_twice(handler_delay: &str, backlog: u64, each: u64) {
    let mut world =
        Deployment::start(1, 6, timing, &["--concurrency", "2", "--handler-delay", handler_delay]).await;
    for _ in 0..CONSUMERS {
        world.consumers.start();
    }
    let load = Load { max_messages: 1_000_000, batch: 50, backlog, margin: Duration::from_secs(5) };
    let publisher = world.publish(load).await;
    let handled = world.consumers.handled();
    let progress = async || {
        let before = handled.load(Ordering::Relaxed);
        wait_until("records are handled", async || handled.load(Ordering::Relaxed) >= before + each).await;
    };
    progress().await;
    for round in 0..2 {
        for _ in 0..CONSUMERS {
            // The one that has lived longest.
            let name = world.consumers.stop(0).await;
            if round == 0 {
                world.consumers.start_as(&name);
            } else {
                world.consumers.start();
            }
            progress().await;
        }
    }
    let published = publisher.end().await;
    world.wait_until_caught_up().await;
    let histories = world.consumers.end().await;
    let findings = check(&histories, &published);
    findings.assert_no_violations();
    assert_eq!(findings.deliveries, u64::try_from(findings.messages).unwrap(), "each record exactly once");
    assert_eq!((findings.duplicates(), findings.handled_again, findings.counted_again), (0, 0, 0));
    assert_eq!((findings.losses, findings.late), (0, 0));
    assert_eq!(histories.len(), CONSUMERS * 3);
    assert!(histories.iter().all(|history| matches!(history.end, ProcessExit::Stopped)));
    // Everybody had something, else it was no restart under load.
    for history in &histories {
        assert!(
            history.sessions.iter().any(|session| !session.calls.is_empty()),
            "{} handled nothing",
            history.name
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_of_all_consumers_repeats_no_record_and_loses_none() {
    restart_twice("1ms", 2_000, 1_000).await;
}

/// Longer than it takes the coordinator to give a shard to somebody else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_waits_for_slow_handlers() {
    restart_twice("400ms", 100, 20).await;
}
