//! Coordinators that are killed by [`StepFaults`] and then restarted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use reqwest::StatusCode;
use rsc_testkit::{Api, Daemon, DaemonBuilder, LoadBalancer, Proxy, RedisServer, encode, wait_until};
use serde_json::Value;
use tokio::time::timeout;

use super::StepFaults;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Coordinators that share one Redis server, each behind its own proxy.
pub(crate) struct Fleet {
    configure: fn(DaemonBuilder) -> DaemonBuilder,
    instances: Vec<Instance>,
    balancer: LoadBalancer,
    pub(crate) restarts: usize,
}

struct Instance {
    daemon: Daemon,
    proxy: Proxy,
    /// The process that the proxy kills.
    pid: Arc<AtomicU32>,
}

async fn start(configure: fn(DaemonBuilder) -> DaemonBuilder, url: String) -> Daemon {
    // Startup blocks, and the consumers on this runtime must keep running.
    tokio::task::spawn_blocking(move || configure(Daemon::builder(&["--redis-url", &url])).start())
        .await
        .unwrap()
}

impl Fleet {
    /// Starts `count` coordinators and keeps `balancer` pointing at them across restarts.
    pub(crate) async fn start(
        redis: &RedisServer,
        count: usize,
        faults: &StepFaults,
        balancer: &LoadBalancer,
        configure: fn(DaemonBuilder) -> DaemonBuilder,
    ) -> Self {
        let mut instances = Vec::new();
        for _ in 0..count {
            let pid = Arc::new(AtomicU32::new(0));
            let proxy = faults.proxy(redis, Arc::clone(&pid));
            let daemon = start(configure, proxy.redis_url()).await;
            pid.store(daemon.pid(), Ordering::SeqCst);
            instances.push(Instance { daemon, proxy, pid });
        }
        let fleet = Fleet { configure, instances, balancer: balancer.clone(), restarts: 0 };
        fleet.update_balancer();
        fleet
    }

    fn update_balancer(&self) {
        let apis: Vec<Api> = self.instances.iter().map(|instance| instance.daemon.api()).collect();
        self.balancer.set_backends(&apis.iter().collect::<Vec<_>>());
    }

    /// Returns a client for a random coordinator.
    pub(crate) fn api(&self) -> Api {
        self.balancer.pick()
    }

    pub(crate) async fn restart_crashed(&mut self) {
        for index in 0..self.instances.len() {
            let Instance { daemon, proxy, pid } = &mut self.instances[index];
            if daemon.has_exited() {
                *daemon = start(self.configure, proxy.redis_url()).await;
                pid.store(daemon.pid(), Ordering::SeqCst);
                self.restarts += 1;
                self.update_balancer();
            }
        }
    }

    /// Retries a POST until it returns 202, restarting crashed coordinators in between.
    pub(crate) async fn post_until_accepted(&mut self, path: &str, body: &Value) -> Value {
        let mut accepted = None;
        wait_until(&format!("POST {path} returns 202"), async || {
            self.restart_crashed().await;
            let api = self.api();
            let response =
                timeout(REQUEST_TIMEOUT, api.try_send(api.request(reqwest::Method::POST, path).json(body)))
                    .await;
            let response = response.ok().and_then(Result::ok);
            accepted = response
                .filter(|response| response.status == StatusCode::ACCEPTED)
                .map(|response| response.json());
            accepted.is_some()
        })
        .await;
        accepted.unwrap_or_default()
    }

    pub(crate) async fn scale(&mut self, prefix: &str, body: &Value) -> Value {
        self.post_until_accepted(&format!("/coord/v1/streams/{}/scale", encode(prefix)), body).await
    }

    /// Waits until the total number of restarts is `times`.
    pub(crate) async fn wait_for_restarts(&mut self, times: usize) {
        wait_until(&format!("{times} coordinators have restarted"), async || {
            self.restart_crashed().await;
            self.restarts >= times
        })
        .await;
        assert_eq!(self.restarts, times);
    }

    /// Restarts crashed coordinators until `condition` holds.
    pub(crate) async fn supervise_until(
        &mut self,
        description: &str,
        mut condition: impl AsyncFnMut() -> bool,
    ) {
        wait_until(description, async || {
            self.restart_crashed().await;
            condition().await
        })
        .await;
    }
}
