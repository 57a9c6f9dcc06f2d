//! Measures the recovery time after each fault.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use reqwest::{Method, StatusCode};
use rsc_protocol::admin::{GroupResponse, GroupState};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::plan::SHARDS;
use super::world::World;
use rsc_testkit::{group_path, monotonic_us};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Samples the group's health.
///
/// The group is healthy if it is `STABLE`, no correction is running, each shard has exactly one
/// connected reader, and no client is draining.
pub(crate) struct Recovery {
    samples: Arc<Mutex<Vec<Sample>>>,
    stopped: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

/// Times are monotonic microseconds.
#[derive(Clone, Copy, Debug)]
struct Sample {
    started_us: u64,
    ended_us: u64,
    is_healthy: bool,
}

impl Recovery {
    pub(crate) fn watch(world: &Arc<World>) -> Self {
        let (samples, stopped) = (Arc::<Mutex<Vec<Sample>>>::default(), Arc::new(AtomicBool::new(false)));
        let (shared_samples, is_stopped, world) =
            (Arc::clone(&samples), Arc::clone(&stopped), Arc::clone(world));
        let task = tokio::spawn(async move {
            while !is_stopped.load(Ordering::SeqCst) {
                let started_us = monotonic_us();
                let is_healthy =
                    world.clients.cover(SHARDS) && is_stable(&world).await && world.clients.cover(SHARDS);
                shared_samples.lock().unwrap().push(Sample {
                    started_us,
                    ended_us: monotonic_us(),
                    is_healthy,
                });
                sleep(POLL_INTERVAL).await;
            }
        });
        Recovery { samples, stopped, task }
    }

    /// Returns the first time after `at_us` at which the group was healthy.
    pub(crate) fn after(&self, at_us: u64) -> Option<u64> {
        let samples = self.samples.lock().unwrap();
        let first = samples.partition_point(|sample| sample.started_us < at_us);
        samples[first..].iter().find(|sample| sample.is_healthy).map(|sample| sample.ended_us)
    }

    /// Whether the group was healthy just before `at_us`.
    pub(crate) fn was_healthy(&self, at_us: u64) -> bool {
        let samples = self.samples.lock().unwrap();
        let next = samples.partition_point(|sample| sample.ended_us < at_us);
        next > 0 && samples[next - 1].is_healthy
    }

    /// Returns the fraction of time in which the group was healthy.
    pub(crate) fn healthy_ratio(&self) -> f64 {
        let samples = self.samples.lock().unwrap();
        let (mut healthy, mut all) = (0, 0);
        for pair in samples.windows(2) {
            let time = pair[1].ended_us - pair[0].ended_us;
            all += time;
            healthy += if pair[1].is_healthy { time } else { 0 };
        }
        #[expect(clippy::cast_precision_loss, reason = "microseconds of an hour fit")]
        let share = healthy as f64 / all.max(1) as f64;
        share
    }

    /// Waits for a healthy sample after `at_us`. Returns `None` on timeout.
    pub(crate) async fn wait(&self, at_us: u64, time_limit: Duration) -> Option<u64> {
        let waiting = async {
            loop {
                assert!(!self.task.is_finished(), "the health sampler failed");
                if let Some(healthy_us) = self.after(at_us) {
                    return healthy_us;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(time_limit, waiting).await.ok()
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
    }
}

async fn is_stable(world: &World) -> bool {
    let api = world.api();
    let request = api.try_send(api.request(Method::GET, &group_path(&world.group)));
    let Ok(Ok(reply)) = timeout(REQUEST_TIMEOUT, request).await else { return false };
    if reply.status != StatusCode::OK {
        return false;
    }
    let state: GroupResponse = reply.parse();
    state.healthy && state.state == GroupState::Stable && !state.metadata_sync_in_progress
}
