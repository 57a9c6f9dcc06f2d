//! The events of an ordinary month, and the alerts that each justifies.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use super::Month;
use super::prometheus::FIRING;
use super::traffic::Order;
use super::workers::KINDS;
use crate::delivery::harness::now_us;
use crate::production::STREAM;

/// The only alert that lasts, because a dead letter waits for a person.
pub(super) const DEAD_LETTER_ALERT: &str = "RscGroupNeedsAttention DEAD_LETTERS";
const NOT_FLOWING_ALERT: &str = "RscMessagesNotFlowing";

/// Long enough to page if it were taken for a stall, and well within `handler_timeout`.
const LONG_JOB: Duration = Duration::from_secs(110);
/// Longer than a lease.
const RETAINED_JOB: Duration = Duration::from_secs(20);
/// The shard of a stopping worker must continue within this time: the guide's `handoff_wait`, and the
/// wait for the next message.
const MAX_HANDOFF_US: u64 = 3_000_000;
/// How long a killed Redis server stays away after it has been replaced.
const REPAIR_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// Coordinators and workers are replaced one by one.
    Deploy,
    /// One message fails permanently.
    BadMessage,
    /// Every worker gets a job that takes much longer than the stall timeout.
    LongJobs,
    /// A worker of each kind is stopped during a long job.
    DeployDuringJobs,
    /// One key gets half a minute of work at once.
    BusyKey,
    /// Workers are added under a backlog, and removed afterwards.
    ScaleOut,
    /// Shards and workers are added under a backlog, and the shards are removed under another one.
    Resize,
    /// The Redis master is killed, and returns later.
    Failover,
    /// Every handler fails, until that has paged.
    DatabaseOutage,
}

/// The events that may page come last, because a page silences other alerts for five minutes.
pub(super) const ROUND: [Event; 9] = [
    Event::Deploy,
    Event::BadMessage,
    Event::LongJobs,
    Event::DeployDuringJobs,
    Event::BusyKey,
    Event::ScaleOut,
    Event::Resize,
    Event::Failover,
    Event::DatabaseOutage,
];

impl Event {
    /// Returns the alerts and the errors of groups that are true during the event.
    pub(super) fn justifies(self) -> &'static [&'static str] {
        match self {
            Event::Deploy
            | Event::BadMessage
            | Event::LongJobs
            | Event::DeployDuringJobs
            | Event::BusyKey
            | Event::ScaleOut
            | Event::Resize => &[],
            Event::Failover => &["RscRedisUnreachable"],
            Event::DatabaseOutage => &[NOT_FLOWING_ALERT, "STALLED", "MESSAGE_STUCK"],
        }
    }
}

impl Month {
    pub(super) async fn cause(&mut self, event: Event) {
        match event {
            Event::Deploy => self.deploy().await,
            Event::BadMessage => self.bad_message().await,
            Event::LongJobs => self.long_jobs().await,
            Event::DeployDuringJobs => self.deploy_during_jobs().await,
            Event::BusyKey => self.busy_key().await,
            Event::ScaleOut => self.scale_out().await,
            Event::Resize => self.resize().await,
            Event::Failover => self.failover().await,
            Event::DatabaseOutage => self.database_outage().await,
        }
    }

    /// The first deploy replaces every process. Only a long-lived one shows a leak, so later deploys
    /// spare the first coordinator, and add and remove a worker of each kind.
    async fn deploy(&mut self) {
        let spared = usize::from(self.has_survivors());
        for index in spared..self.production.coordinators.len() {
            self.production.coordinators[index].stop().await;
            self.production.coordinators[index].start_again();
            self.until("the coordinator is ready", async |month| month.production.is_ready(index)).await;
        }
        for kind in KINDS {
            self.start_worker(kind);
            let newest = self.workers.running.len() - 1;
            self.until("the new worker works", async |month| {
                month.workers.running[newest].has_handled(|_| true)
            })
            .await;
            self.workers.stop(if self.has_survivors() { newest } else { 0 }).await;
        }
    }

    async fn bad_message(&mut self) {
        // The key has good messages before and after it.
        let key = &self.traffic.ledger().keys[&0];
        let sequences = self.traffic.publish(&[Order { is_invalid: true, ..Order::new(key) }]).await;
        self.bad_messages.extend(sequences);
    }

    async fn long_jobs(&mut self) {
        self.until_balanced().await;
        let keys = self.traffic.ledger().keys;
        let shards = self.workers.running.iter().map(|worker| worker.shards()[0]);
        let jobs: Vec<Order> =
            shards.map(|shard| Order { work: LONG_JOB, ..Order::new(&keys[&shard]) }).collect();
        self.traffic.publish(&jobs).await;
    }

    /// The verdict checks that no job runs twice or beside its key's next message.
    async fn deploy_during_jobs(&mut self) {
        let keys = self.traffic.ledger().keys;
        for kind in KINDS {
            self.start_worker(kind);
            self.until_balanced().await;
            let newest = self.workers.running.len() - 1;
            let shard = self.workers.running[newest].shards()[0];
            let job = Order { work: RETAINED_JOB, ..Order::new(&keys[&shard]) };
            let sequence = self.traffic.publish(&[job]).await.start;
            self.until("the job runs", async |month| month.workers.running[newest].has_started(sequence))
                .await;

            let signalled_us = now_us();
            self.workers.stop(newest).await;
            if !self.workers.has_worked_on(shard, &(signalled_us..signalled_us + MAX_HANDOFF_US)) {
                self.violations.push(format!("other keys have waited for the job of a {kind:?} worker"));
            }
        }
    }

    async fn busy_key(&mut self) {
        let order = Order { work: Duration::from_millis(30), ..Order::new("busy") };
        let burst = self.traffic.publish(&vec![order; 1_000]).await;
        let others: Vec<Order> = self.traffic.ledger().keys.values().map(|key| Order::new(key)).collect();
        let others = self.traffic.publish(&others).await;
        self.catch_up().await;
        let handled = self.workers.handled();
        let burst_ended_us = handled[&(burst.end - 1)];
        if others.into_iter().any(|sequence| handled[&sequence] > burst_ended_us) {
            self.violations.push("another key has waited for the busy key".to_owned());
        }
    }

    async fn scale_out(&mut self) {
        let backlog = self.publish_backlog().await;
        self.add_workers_for(backlog).await;
    }

    async fn resize(&mut self) {
        let shard_count = self.traffic.ledger().keys.len();
        let wait = ["--wait", "--timeout", "5m"];
        let backlog = self.publish_backlog().await;
        self.scale(shard_count * 2, &[]);
        self.add_workers_for(backlog).await;
        // Repeating the request only waits for the resize to end.
        self.scale(shard_count * 2, &wait);
        self.publish_backlog().await;
        self.scale(shard_count, &wait);
    }

    fn scale(&self, shard_count: usize, flags: &[&str]) {
        let command = ["scale", STREAM, &shard_count.to_string(), "--reason", "the traffic has changed"];
        self.production.operate(&[&command, flags].concat());
    }

    /// Publishes half a minute of work for each usual shard, whatever the concurrency of its worker.
    async fn publish_backlog(&self) -> Range<u32> {
        let keys = self.traffic.ledger().keys;
        let orders = keys.values().map(|key| Order { work: Duration::from_millis(300), ..Order::new(key) });
        let orders: Vec<Order> = orders.cycle().take(100 * keys.len()).collect();
        self.traffic.publish(&orders).await
    }

    /// Adds workers until `backlog` has been handled. Each of them must get a part of it.
    async fn add_workers_for(&mut self, backlog: Range<u32>) {
        // A worker beyond the number of shards would be a spare.
        let usual = self.workers.running.len();
        let shard_count = self.traffic.ledger().keys.len();
        assert!(shard_count > usual, "the guide's stream has no shard for another worker");
        for kind in KINDS.into_iter().take(shard_count - usual) {
            self.start_worker(kind);
        }
        self.catch_up().await;
        while self.workers.running.len() > usual {
            let added = &self.workers.running[usual];
            if !added.has_handled(|sequence| backlog.contains(&sequence)) {
                self.violations.push(format!("{} got none of the backlog", added.process.name));
            }
            self.workers.stop(usual).await;
        }
    }

    async fn failover(&mut self) {
        let (master, _) = self.production.master().unwrap();
        self.production.redis[master].kill();
        self.until("a replica is promoted", async |month| month.production.master().is_some()).await;
        self.pass(REPAIR_TIME).await;
        self.production.redis[master].start_again();
        self.until("the former master is a replica", async |month| month.production.has_both_replicas())
            .await;
    }

    async fn database_outage(&mut self) {
        fs::write(&self.outage_file, "").unwrap();
        self.until("the outage pages", async |month| {
            month.prometheus.current(FIRING).await.iter().any(|alert| alert == NOT_FLOWING_ALERT)
        })
        .await;
        fs::remove_file(&self.outage_file).unwrap();
    }
}
