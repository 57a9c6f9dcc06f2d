//! Tests the problems that the coordinator reports while a handler outlasts the stall timeout.

use std::sync::Arc;

use rsc_client::consumer::{BoxError, Message};
use rsc_protocol::lag::GroupLag;
use rsc_protocol::problems::ProblemKind;
use rsc_testkit::{monitoring_path, wait_until};
use tokio::sync::Semaphore;

use crate::support::{add_message, consumer_builder, setup_with};

#[tokio::test]
async fn long_job_is_no_stall_until_it_fails() {
    let (redis, daemon, stream, log) = setup_with(2, |daemon| {
        daemon.long_lease().set("lag", "sample-interval", "100ms").set("lag", "stall-timeout", "500ms")
    })
    .await;
    let job = Arc::new(Semaphore::new(0));
    let running = Arc::clone(&job);
    let handler = move |_: Message| {
        let running = Arc::clone(&running);
        async move { running.acquire().await.map(drop).map_err(BoxError::from) }
    };
    let _consumer = consumer_builder(&daemon, &redis, &log, "a").start(handler).await.unwrap();
    // One of the messages waits for the only worker.
    add_message(&redis, 0, 1).await;
    add_message(&redis, 1, 2).await;
    let path = format!("{}/lag", monitoring_path(stream.group()));
    let lag = async || daemon.api().get(&path).await.parse::<GroupLag>();
    wait_until("a warning names the job, and the group has no error", async || {
        let problems = lag().await.problems;
        problems.iter().any(|problem| problem.detail.contains("has been running"))
            && problems.iter().all(|problem| !problem.is_error())
    })
    .await;

    job.close();
    wait_until("the first problem counts the failing keys, and has their error", async || {
        lag().await.problems.first().is_some_and(|first| {
            first.kind == ProblemKind::Failing
                && first.title.starts_with("2 keys are failing")
                && first.common_error.as_deref() == Some("semaphore closed")
        })
    })
    .await;
}
