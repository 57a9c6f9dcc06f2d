//! Resizes the stream again and again, while coordinators may be down.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use reqwest::{Method, StatusCode};
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::resize::Retire;
use rsc_protocol::routing::ProducerRouting;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use super::consumers::{Consumers, now_us};
use super::deployment::Deployment;
use super::history::HandlerCall;
use super::publisher::{Published, Status};
use super::shards::{MAX_SHARDS, Shards};
use rsc_testkit::{Api, group_path, scale_body};

pub(super) const MIN_SHARDS: u32 = 2;
/// The most shards that one resize adds or removes.
const MAX_STEP: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time for a request to change the routing, or for a migration to finish.
const TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    ScaleOut,
    ScaleIn(Retire),
    Rollback,
}

pub(super) const MIGRATIONS_PER_ROUND: usize = 6;
/// Each round runs these migrations in random order, and rolls back those marked `true`.
const ROUND: [(Kind, bool); MIGRATIONS_PER_ROUND] = [
    (Kind::ScaleOut, false),
    (Kind::ScaleOut, false),
    (Kind::ScaleOut, true),
    (Kind::ScaleIn(Retire::Keep), false),
    (Kind::ScaleIn(Retire::Delete), false),
    (Kind::ScaleIn(Retire::Delete), true),
];

/// A change of the shard count that the routing showed. It happened between the two times.
#[derive(Clone, Copy, Debug)]
struct Resize {
    kind: Kind,
    requested_us: u64,
    routed_us: u64,
}

/// The resizes so far, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resizes {
    all: Vec<Resize>,
    /// The messages found undelivered in removed shards after a migration had finished.
    pub(crate) stranded: Vec<u32>,
}

/// How many resizes happened while confirmed messages were waiting for their first delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverBacklog {
    pub(crate) resizes: usize,
    /// The resizes at which a message from before the previous resize was still waiting.
    pub(crate) back_to_back: usize,
}

impl Resizes {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.all.iter().filter(|resize| resize.kind == kind).count()
    }

    pub(super) fn kinds(&self) -> Vec<Kind> {
        self.all.iter().map(|resize| resize.kind).collect()
    }

    pub(crate) fn has_every_kind(&self) -> bool {
        ROUND.iter().map(|(kind, _)| *kind).chain([Kind::Rollback]).all(|kind| self.count(kind) > 0)
    }

    pub(crate) fn over_backlog(&self, consumers: &Consumers, published: &Published) -> OverBacklog {
        // For each resize, the most resizes up to that one that a single message waited through.
        let mut depths = vec![0; self.len()];
        let is_first_delivery = |call: &&HandlerCall| {
            call.deliveries == 1 && published.status(call.sequence) == Some(Status::Confirmed)
        };
        consumers.visit_sessions(|session| {
            for call in session.calls.iter().filter(is_first_delivery) {
                let written_by_us = (call.id().0 + 1) * 1_000;
                let first = self.all.partition_point(|resize| resize.requested_us < written_by_us);
                let end = self.all.partition_point(|resize| resize.routed_us < call.started_us);
                for (depth, index) in (1..).zip(first..end) {
                    depths[index] = depths[index].max(depth);
                }
            }
        });
        let at_least = |min: u32| depths.iter().filter(|depth| **depth >= min).count();
        OverBacklog { resizes: at_least(1), back_to_back: at_least(2) }
    }
}

pub(crate) struct Resizer {
    rng: StdRng,
    apis: Vec<Api>,
    /// The index of the coordinator that got the last request.
    current: usize,
    group_path: String,
    shards: Shards,
    request: watch::Sender<Option<usize>>,
    round: Vec<(Kind, bool)>,
    /// The routing after the last resize.
    routing: ProducerRouting,
    pub(crate) resizes: Resizes,
}

impl Resizer {
    pub(crate) async fn new(deployment: &Deployment, seed: u64) -> Self {
        let group_path = group_path(deployment.stream.group());
        Resizer {
            rng: StdRng::seed_from_u64(seed),
            apis: deployment.coordinators.apis(),
            current: 0,
            routing: deployment.stream.api.get(&format!("{group_path}/producer-routing")).await.parse(),
            group_path,
            shards: deployment.shards.clone(),
            request: deployment.resize_request.clone(),
            round: Vec::new(),
            resizes: Resizes::default(),
        }
    }

    /// Returns the shard count after the last resize.
    pub(super) fn shard_count(&self) -> u32 {
        self.routing.shard_count
    }

    /// Continues with a stream that was deleted and created again.
    pub(super) async fn reload_routing(&mut self) {
        self.routing = self.get("/producer-routing").await;
    }

    /// Runs the next migration to its end.
    pub(crate) async fn migrate(&mut self) {
        let (kind, rolls_back) = self.next_migration();
        let from = self.routing.shard_count;
        let step = self.rng.random_range(1..=MAX_STEP);
        let target = if kind == Kind::ScaleOut { from + step } else { from.saturating_sub(step) };
        let target = target.clamp(MIN_SHARDS, MAX_SHARDS);
        let mut body = scale_body(target.into());
        if let Kind::ScaleIn(retire) = kind {
            body["retire"] = json!(retire);
        }
        let path = format!("/coord/v1/streams/{}/scale", self.routing.stream_prefix);
        self.resize(kind, &path, &body, target).await;
        if rolls_back {
            sleep(Duration::from_millis(self.rng.random_range(0..300))).await;
            if let Some(id) = self.active_migration().await {
                let path = format!("{}/migrations/{id}/rollback", self.group_path);
                let body = json!({"requestedBy": "test", "reason": "no longer needed"});
                self.resize(Kind::Rollback, &path, &body, from).await;
            }
        }
        self.finish().await;
    }

    /// Takes a migration that is possible at the current shard count.
    fn next_migration(&mut self) -> (Kind, bool) {
        let count = self.routing.shard_count;
        let is_possible =
            |(kind, _): &(Kind, bool)| count != if *kind == Kind::ScaleOut { MAX_SHARDS } else { MIN_SHARDS };
        loop {
            if let Some(index) = self.round.iter().position(is_possible) {
                return self.round.remove(index);
            }
            self.round = ROUND.to_vec();
            self.round.shuffle(&mut self.rng);
        }
    }

    /// Repeats a request until the routing has `target` shards, or it is too late for a rollback.
    async fn resize(&mut self, kind: Kind, path: &str, body: &Value, target: u32) {
        let (started, requested_us) = (Instant::now(), now_us());
        loop {
            let api = self.next_api();
            self.request.send_replace(Some(self.current));
            let response = api.try_send(api.request(Method::POST, path).json(body)).await;
            let response = response.map(|it| (it.status, String::from_utf8_lossy(&it.body).into_owned()));
            // Whatever the response says, this or an earlier attempt may have taken effect.
            let routing: ProducerRouting = self.get("/producer-routing").await;
            if routing.shard_count == target && routing.metadata_version > self.routing.metadata_version {
                self.routing = routing;
                self.resizes.all.push(Resize { kind, requested_us, routed_us: now_us() });
                break;
            }
            match response {
                Ok((StatusCode::UNPROCESSABLE_ENTITY, _)) if kind == Kind::Rollback => break,
                Ok((StatusCode::ACCEPTED | StatusCode::CONFLICT, _)) | Err(_) => {}
                Ok((status, _)) if is_transient(status) => {}
                Ok(unexpected) => panic!("{path}: {unexpected:?}"),
            }
            assert!(started.elapsed() < TIMEOUT, "{path} did not change the routing: {response:?}");
            sleep(POLL_INTERVAL).await;
        }
        self.request.send_replace(None);
    }

    /// Waits for the end of the migration, and looks for messages that it left behind.
    async fn finish(&mut self) {
        let started = Instant::now();
        while let Some(id) = self.active_migration().await {
            if started.elapsed() > TIMEOUT {
                let migration: Value = self.get(&format!("/migrations/{id}")).await;
                panic!("a migration is stuck: {migration:#}\n{:#?}", self.shards.backlog().await);
            }
            sleep(POLL_INTERVAL).await;
        }
        // Redis loses no writes here, so the coordinators have no reason to repair the layout.
        let routing: ProducerRouting = self.get("/producer-routing").await;
        let epoch = |routing: &ProducerRouting| routing.layout.epoch;
        assert!(epoch(&routing) <= epoch(&self.routing), "nothing requested {routing:?}");
        // A later scale-out would deliver these messages and so hide their loss.
        for index in self.routing.shard_count..MAX_SHARDS {
            self.resizes.stranded.extend(self.shards.get(index).undelivered().await.unwrap_or_default());
        }
    }

    async fn active_migration(&mut self) -> Option<String> {
        self.get::<GroupResponse>("").await.active_migration
    }

    /// Fetches a path below the group's, as soon as a coordinator serves it.
    async fn get<T: DeserializeOwned>(&mut self, suffix: &str) -> T {
        let (started, path) = (Instant::now(), format!("{}{suffix}", self.group_path));
        loop {
            let api = self.next_api();
            match api.try_send(api.request(Method::GET, &path)).await {
                Ok(response) if !is_transient(response.status) => {
                    return response.parse();
                }
                failure => assert!(started.elapsed() < TIMEOUT, "{path}: {failure:?}"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn next_api(&mut self) -> Api {
        self.current = self.rng.random_range(0..self.apis.len());
        self.apis[self.current].clone()
    }
}

pub(super) fn is_transient(status: StatusCode) -> bool {
    matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
}
