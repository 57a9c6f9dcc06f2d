//! A producer that is independent of the client library and knows no epochs: it uses plain `XADD`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use reqwest::{Method, StatusCode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, envelope};
use tokio::time::{sleep, timeout};

use super::deployment::Deployment;
use super::publisher::{Ledger, Status};
use super::shards::Shards;
use rsc_testkit::{Api, group_path};

/// Few enough that every read contains several messages with the same key.
const KEYS: u32 = 97;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than any injected coordinator outage.
const MAX_ROUTING_OUTAGE: Duration = Duration::from_mins(1);

pub(super) struct RawProducer {
    group: GroupKey,
    apis: Vec<Api>,
    shards: Shards,
    ledger: Ledger,
    cached: Option<Cached>,
    requests: usize,
}

struct Cached {
    routing: ProducerRouting,
    refresh_at: Instant,
    until: Instant,
}

fn key(sequence: u32) -> String {
    (sequence % KEYS).to_string()
}

impl RawProducer {
    pub(super) fn new(deployment: &Deployment, ledger: Ledger) -> Self {
        RawProducer {
            group: deployment.stream.group().clone(),
            apis: deployment.coordinators.apis(),
            shards: deployment.shards.clone(),
            ledger,
            cached: None,
            requests: 0,
        }
    }

    pub(super) async fn run(mut self) {
        while let Some(sequences) = self.ledger.next_batch().await {
            let mut batch: Vec<u32> = sequences.collect();
            while !batch.is_empty() {
                batch = self.publish(batch).await;
            }
        }
    }

    /// Publishes a batch and returns the messages that need rerouting.
    async fn publish(&mut self, sequences: Vec<u32>) -> Vec<u32> {
        self.route().await;
        let Some(cached) = self.cached.as_ref().filter(|cached| Instant::now() < cached.until) else {
            return sequences;
        };
        let mut by_shard = BTreeMap::<u32, Vec<u32>>::new();
        for sequence in sequences {
            let shard = shard_of(key(sequence).as_bytes(), cached.routing.shard_count).unwrap();
            by_shard.entry(shard).or_default().push(sequence);
        }
        let appends = by_shard.into_iter().map(|(shard, batch)| self.append(shard, batch, cached.until));
        let rejected = join_all(appends).await.concat();
        if !rejected.is_empty() {
            self.ledger.published().rejected += u64::try_from(rejected.len()).unwrap();
            self.cached = None;
        }
        rejected
    }

    /// Appends messages with routing that is valid `until` then. Returns those that found no key.
    async fn append(&self, shard: u32, sequences: Vec<u32>, until: Instant) -> Vec<u32> {
        let shard = self.shards.get(shard);
        let append = |sequence: u32| async move {
            let mut command = redis::cmd("XADD");
            command.arg(&shard.key).arg("NOMKSTREAM").arg("*").arg("sequence").arg(sequence);
            command.arg(envelope::KEY).arg(key(sequence));
            shard.query::<Option<String>>(&command).await.flatten()
        };
        let ids = join_all(sequences.iter().copied().map(append)).await;
        let status =
            if Instant::now() < until + self.ledger.load.margin { Status::Raw } else { Status::Late };
        let mut rejected = Vec::new();
        for (sequence, id) in sequences.into_iter().zip(ids) {
            match id {
                Some(_) => self.ledger.record(sequence, status),
                None => rejected.push(sequence),
            }
        }
        rejected
    }

    /// Refreshes the routing if due, and waits until it is valid.
    async fn route(&mut self) {
        let started = Instant::now();
        while self.cached.as_ref().is_none_or(|cached| Instant::now() >= cached.refresh_at) {
            self.fetch_routing().await;
            let now = Instant::now();
            if self.cached.as_ref().is_some_and(|cached| now < cached.until) {
                return;
            }
            assert!(started.elapsed() < MAX_ROUTING_OUTAGE, "no routing for {MAX_ROUTING_OUTAGE:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn fetch_routing(&mut self) {
        self.requests += 1;
        let api = &self.apis[self.requests % self.apis.len()];
        let path = format!("{}/producer-routing", group_path(&self.group));
        // The TTL starts before the request is sent.
        let sent = Instant::now();
        let response = timeout(REQUEST_TIMEOUT, api.try_send(api.request(Method::GET, &path))).await;
        let response =
            response.ok().and_then(Result::ok).filter(|response| response.status == StatusCode::OK);
        let Some(response) = response else { return };
        let routing: ProducerRouting = response.parse();
        let before = self.cached.as_ref().map(|cached| &cached.routing);
        let is_older = before.is_some_and(|before| {
            routing.metadata_version < before.metadata_version
                && routing.metadata_token == before.metadata_token
        });
        if is_older {
            return;
        }
        let lease = Duration::from_millis(routing.routing_cache_ttl_ms);
        self.cached = Some(Cached { routing, refresh_at: sent + lease / 2, until: sent + lease });
    }
}
