//! Runs the demo's consumers with the client library, and reports what their callbacks see.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::{BoxError, Consumer, Message, Shard, StopReport};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use super::board::{Change, Report};
use super::schedule::Member;
use super::traffic::{self, Endpoints, GROUP, STREAM, Totals};

/// Stands for an application that saves its state, and is long enough to make a handoff visible.
const DRAIN_TIME: Duration = Duration::from_millis(1_200);

/// The running consumers. Dropping the pool crashes them.
pub(super) struct ConsumerPool {
    endpoints: Endpoints,
    totals: Arc<Totals>,
    reports: mpsc::UnboundedSender<Report>,
    tasks: JoinSet<()>,
    running: BTreeMap<Member, RunningConsumer>,
}

struct RunningConsumer {
    leave: oneshot::Sender<()>,
    task: AbortHandle,
}

impl ConsumerPool {
    pub(super) fn new(
        endpoints: Endpoints,
        totals: Arc<Totals>,
        reports: mpsc::UnboundedSender<Report>,
    ) -> Self {
        ConsumerPool { endpoints, totals, reports, tasks: JoinSet::new(), running: BTreeMap::new() }
    }

    pub(super) fn start(&mut self, member: Member) {
        // The set keeps a finished task until it is joined.
        while self.tasks.try_join_next().is_some() {}

        let reporter = Reporter { member, reports: self.reports.clone() };
        let endpoints = self.endpoints.clone();
        let totals = Arc::clone(&self.totals);
        let (leave, leave_requested) = oneshot::channel();
        reporter.send(Change::Started);
        let task = self.tasks.spawn(async move {
            reporter.send(match consume(&endpoints, totals, &reporter, leave_requested).await {
                Ok(stopped) if stopped.unconfirmed => {
                    Change::Failed("its leave was not confirmed".to_owned())
                }
                Ok(_) => Change::Left,
                Err(error) => Change::Failed(error.to_string()),
            });
        });
        self.running.insert(member, RunningConsumer { leave, task });
    }

    /// Asks a consumer to release its shards and leave the group.
    pub(super) fn leave(&mut self, member: Member) {
        if let Some(consumer) = self.running.remove(&member)
            && consumer.leave.send(()).is_ok()
        {
            self.report(member, Change::Leaving);
        }
    }

    /// Drops a consumer without stopping it, which the coordinator cannot tell from a crash.
    pub(super) fn crash(&mut self, member: Member) {
        if let Some(consumer) = self.running.remove(&member) {
            self.report(member, Change::Crashed);
            consumer.task.abort();
        }
    }

    fn report(&self, member: Member, change: Change) {
        Reporter { member, reports: self.reports.clone() }.send(change);
    }
}

/// Sends one consumer's changes to the board.
#[derive(Clone)]
struct Reporter {
    member: Member,
    reports: mpsc::UnboundedSender<Report>,
}

impl Reporter {
    fn send(&self, change: Change) {
        // The receiver is gone only when the demo has ended.
        let _ = self.reports.send(Report { member: self.member, change });
    }
}

/// Runs one consumer until it is asked to leave or the coordinator rejects it.
async fn consume(
    endpoints: &Endpoints,
    totals: Arc<Totals>,
    reporter: &Reporter,
    leave_requested: oneshot::Receiver<()>,
) -> Result<StopReport, BoxError> {
    let on_assigned = reporter.clone();
    let on_revoked = reporter.clone();
    let on_lost = reporter.clone();
    let consumer = Consumer::builder()
        .coordinator(&endpoints.coordinator)
        .redis(&endpoints.redis)
        .stream(STREAM)
        .group(GROUP)
        .member_id(reporter.member.id())
        .on_assigned(move |shard: Shard| {
            on_assigned.send(Change::Assigned(shard.index()));
            async {}
        })
        .on_revoked(move |shard: Shard| drain(on_revoked.clone(), shard.index()))
        .on_lost(move |shard: Shard| {
            on_lost.send(Change::Lost(shard.index()));
            async {}
        })
        .start(move |message: Message| {
            traffic::handle(&message, &totals);
            std::future::ready(Ok::<(), Infallible>(()))
        })
        .await?;
    tokio::select! {
        _ = leave_requested => {}
        terminated = consumer.terminated() => terminated?,
    }
    Ok(consumer.stop().await)
}

/// Keeps a revoked shard for a moment. Its next owner cannot start until this returns.
async fn drain(reporter: Reporter, shard: u32) {
    reporter.send(Change::Draining(shard));
    tokio::time::sleep(DRAIN_TIME).await;
    reporter.send(Change::Released(shard));
}
