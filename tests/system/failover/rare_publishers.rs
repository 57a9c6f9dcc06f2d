//! Producers that have not watched the failover, and meet a former master that has woken behind HAProxy.

use super::servers::{Fault, Servers};
use super::traffic::Publisher;
use super::workload::Workload;

async fn run_idle_producer(servers: Servers) {
    let workload = Workload::start(servers, None).await;
    let publisher = Publisher::start(&workload.producer().await);
    publisher.wait_for_every_key().await;

    let idleness = publisher.idle().await;
    workload.inject(Fault::FreezeUntilReplaced).await;
    drop(idleness);

    finish(workload, publisher).await;
}

async fn run_short_lived_producers(servers: Servers) {
    let workload = Workload::start(servers, None).await;
    let publisher = Publisher::start_short_lived(workload.producers());
    publisher.wait_for_every_key().await;

    workload.inject(Fault::FreezeUntilReplaced).await;

    finish(workload, publisher).await;
}

async fn finish(workload: Workload, publisher: Publisher) {
    workload.wait_until_repaired().await;
    publisher.wait_for_every_key().await;
    workload.check(&publisher.stop().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn idle_producer_loses_nothing_in_round_robin() {
    run_idle_producer(Servers::haproxy_round_robin()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn idle_producer_loses_nothing_with_balance_first() {
    run_idle_producer(Servers::haproxy_first()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn short_lived_producers_lose_nothing_in_round_robin() {
    run_short_lived_producers(Servers::haproxy_round_robin()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make failover"]
async fn short_lived_producers_lose_nothing_with_balance_first() {
    run_short_lived_producers(Servers::haproxy_first()).await;
}
