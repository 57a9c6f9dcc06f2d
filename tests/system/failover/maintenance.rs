//! Restarts and failovers of the production guide's deployment, without the runbook's precautions.

use std::collections::{BTreeMap, BTreeSet};

use rsc_client::FencingToken;
use rsc_testkit::{wait_for, wait_until};
use tempfile::TempDir;

use super::traffic::{Deliveries, Outcomes, Publisher};
use crate::production::{GROUP, Production, STREAM};

/// Reads only at the end, and thus shows what the last master has stored.
const LATER_GROUP: &str = "later";

/// The deployment under load.
struct Trial {
    publisher: Publisher,
    live: Deliveries,
    production: Production,
    _directory: TempDir,
}

impl Trial {
    async fn start() -> Self {
        let directory = TempDir::new().unwrap();
        let production = Production::start(directory.path()).await;
        production.operate(&["create", STREAM, LATER_GROUP]);
        let live = Deliveries::consume(|_| production.consumer(), GROUP, 2).await;
        live.wait_until_balanced().await;
        wait_for("the doctor has no complaint", || production.doctor());
        let publisher = Publisher::start(&production.producer().await);
        publisher.wait_for_every_key().await;
        Trial { publisher, live, production, _directory: directory }
    }

    /// Sends a plain `SENTINEL FAILOVER` to one sentinel, and returns the former master.
    async fn fail_over(&self, sentinel: usize) -> usize {
        let former = self.master();
        wait_for("the sentinel starts a failover", || self.production.request_failover(sentinel));
        wait_until("a replica is promoted", async || {
            self.production.master().is_some_and(|(master, _)| master != former)
        })
        .await;
        self.publisher.wait_for_every_key().await;
        former
    }

    fn master(&self) -> usize {
        self.production.master().unwrap().0
    }

    fn replicas(&self) -> Vec<usize> {
        let master = self.master();
        (0..self.production.redis.len()).filter(|server| *server != master).collect()
    }

    async fn restart(&mut self, server: usize) {
        self.production.redis[server].stop().await;
        self.start_again(server).await;
    }

    async fn start_again(&mut self, server: usize) {
        self.production.redis[server].start_again();
        self.wait_for_replicas().await;
    }

    async fn wait_for_replicas(&self) {
        wait_until("the master has both replicas", async || self.production.has_both_replicas()).await;
        self.publisher.wait_for_every_key().await;
    }

    /// Checks that the running group and a later one get each message once and in order.
    async fn finish(self) -> Report {
        let outcomes = self.publisher.stop().await;
        let tokens_by_shard = self.live.tokens_by_shard();
        println!("{}; fencing tokens {tokens_by_shard:?}", outcomes.summary());
        let later = Deliveries::consume(|_| self.production.consumer(), LATER_GROUP, 1).await;
        outcomes.check_once_each(&later.finish(&outcomes).await);
        outcomes.check_once_each(&self.live.finish(&outcomes).await);
        Report { outcomes, tokens_by_shard }
    }
}

struct Report {
    outcomes: Outcomes,
    tokens_by_shard: BTreeMap<u32, BTreeSet<FencingToken>>,
}

impl Report {
    /// Every grant of a shard has a new fencing token, also after an expired lease.
    fn assert_undisturbed(&self) {
        assert_eq!(self.outcomes.failed(), 0, "{}", self.outcomes.summary());
        assert!(self.tokens_by_shard.values().all(|tokens| tokens.len() == 1), "{:?}", self.tokens_by_shard);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn replica_restarts_fail_no_publish_and_move_no_shard() {
    let mut trial = Trial::start().await;
    for replica in trial.replicas().repeat(3) {
        trial.restart(replica).await;
    }
    trial.finish().await.assert_undisturbed();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn every_sentinel_can_lead_a_plain_failover() {
    let trial = Trial::start().await;
    for sentinel in [0, 1, 2].repeat(2) {
        trial.fail_over(sentinel).await;
        trial.wait_for_replicas().await;
        wait_until("the sentinels are up to date", async || trial.production.sentinels_know_both_replicas())
            .await;
    }
    trial.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn rolling_restarts_lose_nothing() {
    let mut trial = Trial::start().await;
    for sentinel in 0..3 {
        for replica in trial.replicas() {
            trial.restart(replica).await;
        }
        let former = trial.fail_over(sentinel).await;
        trial.restart(former).await;
    }
    trial.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn master_crash_loses_nothing() {
    let mut trial = Trial::start().await;
    let master = trial.master();
    trial.production.redis[master].kill();
    trial.publisher.wait_for_every_key().await;
    trial.finish().await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn plain_failover_loses_nothing() {
        let trial = Trial::start().await;
        trial.fail_over(0).await;
        trial.finish().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn replica_crash_fails_no_publish_and_moves_no_shard() {
        let mut trial = Trial::start().await;
        let replica = trial.replicas()[0];
        trial.production.redis[replica].kill();
        trial.publisher.wait_for_every_key().await;
        trial.start_again(replica).await;
        trial.finish().await.assert_undisturbed();
    }
}
