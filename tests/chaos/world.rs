//! The system under test: Redis servers, sentinels, coordinators and clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rsc_protocol::GroupKey;
use tokio::task::spawn_blocking;

use super::clients::Clients;
use super::log::Log;
use super::plan::{DOWN_AFTER, HEARTBEAT, LEASE, MUTEX_TTL, Plan, SHARDS};
use crate::write_monitor::WriteMonitor;
use rsc_testkit::{Api, Daemon, LoadBalancer, RedisSentinel, SentinelSettings, group_path, monitoring_path};

/// Number of coordinators.
pub(crate) const DAEMONS: usize = 2;

/// Log messages that fail the test.
const FATAL_MESSAGES: [&str; 3] = ["invariants do not hold", "panicked", "group actor crashed"];

/// A coordinator that is replaced after it is killed.
struct DaemonSlot {
    daemon: Daemon,
    /// Paused, or killed and not yet replaced.
    is_down: bool,
}

/// Owns all processes and stops them on drop.
pub(crate) struct World {
    pub(crate) redis: Arc<RedisSentinel>,
    pub(crate) group: GroupKey,
    pub(crate) clients: Clients,
    pub(crate) log: Log,
    routes: LoadBalancer,
    wait_replicas: Option<usize>,
    slots: Mutex<Vec<DaemonSlot>>,
    pub(crate) fatal_log_lines: Mutex<Vec<String>>,
    /// Counts of the coordinators' warnings and errors, by message.
    pub(crate) warnings: Mutex<BTreeMap<String, u64>>,
}

impl World {
    /// Starts Redis and the coordinators, creates the group, and starts the clients.
    pub(crate) async fn start(plan: &Plan) -> (Arc<Self>, WriteMonitor) {
        let settings = SentinelSettings {
            down_after_ms: u64::try_from(DOWN_AFTER.as_millis()).unwrap(),
            ..SentinelSettings::default()
        };
        let redis = spawn_blocking(move || RedisSentinel::start_with(settings)).await.unwrap();
        let ports: Vec<u16> = redis.servers().map(|index| redis.server(index).port()).collect();
        let group = GroupKey::new("orders", "orders").unwrap();
        let monitor = WriteMonitor::start(&ports, &group);
        let redis = Arc::new(redis);
        let mut slots = Vec::new();
        for _ in 0..DAEMONS {
            slots.push(DaemonSlot { daemon: start_daemon(&redis, plan.wait_replicas).await, is_down: false });
        }
        let apis: Vec<Api> = slots.iter().map(|slot| slot.daemon.api()).collect();
        apis[0].create_stream("orders", SHARDS).await;
        let routes = LoadBalancer::new(&apis.iter().collect::<Vec<_>>());
        let log = Log::default();
        let clients = Clients::new(&group, &routes, &log);
        let world = World {
            redis,
            group,
            clients,
            log,
            routes,
            wait_replicas: plan.wait_replicas,
            slots: Mutex::new(slots),
            fatal_log_lines: Mutex::default(),
            warnings: Mutex::default(),
        };
        for index in world.clients.absent() {
            world.clients.start(index);
        }
        (Arc::new(world), monitor)
    }

    /// Returns a random coordinator, which may be down.
    pub(crate) fn api(&self) -> Api {
        self.routes.pick()
    }

    /// Returns the coordinators that are running and not paused.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let slots = self.slots.lock().unwrap();
        (0..slots.len()).filter(|&index| !slots[index].is_down).collect()
    }

    /// Sends `SIGKILL`. Clients keep trying the old address.
    pub(crate) fn kill_daemon(&self, index: usize) {
        let mut slots = self.slots.lock().unwrap();
        slots[index].is_down = true;
        slots[index].daemon.kill();
        self.read_log(&slots[index].daemon);
    }

    /// Replaces a killed coordinator with one on a new port.
    pub(crate) async fn replace_daemon(&self, index: usize) {
        let daemon = start_daemon(&self.redis, self.wait_replicas).await;
        let mut slots = self.slots.lock().unwrap();
        slots[index] = DaemonSlot { daemon, is_down: false };
        let apis: Vec<Api> = slots.iter().map(|slot| slot.daemon.api()).collect();
        self.routes.set_backends(&apis.iter().collect::<Vec<_>>());
    }

    /// `SIGSTOP`.
    pub(crate) fn pause_daemon(&self, index: usize) {
        let mut slots = self.slots.lock().unwrap();
        slots[index].is_down = true;
        slots[index].daemon.pause();
    }

    /// `SIGCONT`.
    pub(crate) fn resume_daemon(&self, index: usize) {
        let mut slots = self.slots.lock().unwrap();
        slots[index].daemon.resume();
        slots[index].is_down = false;
    }

    /// Describes the group and clients for a failure message.
    pub(crate) async fn describe(&self) -> String {
        let api = self.api();
        let path = format!("{}/members", monitoring_path(&self.group));
        let mut state = Vec::new();
        for path in [group_path(&self.group), path] {
            let reply = api.try_send(api.request(reqwest::Method::GET, &path)).await;
            state.push(reply.map_or_else(
                |error| error.to_string(),
                |reply| String::from_utf8_lossy(&reply.body).into_owned(),
            ));
        }
        format!("the clients {:?}; the group {}", self.clients, state.join("; its members "))
    }

    /// Sums a metric over all coordinators.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let apis: Vec<Api> = self.slots.lock().unwrap().iter().map(|slot| slot.daemon.api()).collect();
        let mut sum = 0.0;
        for api in apis {
            sum += api.metric(name).await;
        }
        sum
    }

    /// Scans the logs of the running coordinators.
    pub(crate) fn read_logs(&self) {
        self.slots.lock().unwrap().iter().for_each(|slot| self.read_log(&slot.daemon));
    }

    fn read_log(&self, daemon: &Daemon) {
        let log = daemon.log();
        for line in log.lines() {
            if FATAL_MESSAGES.iter().any(|fatal| line.contains(fatal)) {
                self.fatal_log_lines.lock().unwrap().push(line.to_owned());
            }
            // Format: `TIMESTAMP LEVEL target: message field=value …`
            let words: Vec<&str> = line.split_whitespace().collect();
            if let [_, level @ ("WARN" | "ERROR"), _, message @ ..] = &words[..] {
                let message: Vec<&str> =
                    message.iter().copied().take_while(|word| !word.contains('=')).collect();
                let name = format!("{level} {}", message.join(" "));
                *self.warnings.lock().unwrap().entry(name).or_default() += 1;
            }
        }
    }
}

async fn start_daemon(redis: &Arc<RedisSentinel>, wait_replicas: Option<usize>) -> Daemon {
    let ms = |time: Duration| format!("{}ms", time.as_millis());
    let builder = Daemon::builder(&["--redis-mode", "sentinel"])
        .lease(u64::try_from(LEASE.as_millis()).unwrap(), u64::try_from(LEASE.as_millis()).unwrap() * 2)
        .set("telemetry", "log-filter", "info")
        .set("redis", "urls", &redis.sentinel_urls().join(","))
        .set("redis", "sentinel-master", redis.name())
        // Ensures a response within a third of the lease while Redis hangs.
        .set("redis", "command-timeout", &ms(LEASE / 9))
        .set("coordination", "heartbeat-interval", &ms(HEARTBEAT))
        .set("coordination", "mutex-ttl", &ms(MUTEX_TTL))
        .set("coordination", "mutex-acquire-timeout", &ms(MUTEX_TTL));
    let builder = match wait_replicas {
        Some(minimum) => builder.set("redis", "wait-replicas", &minimum.to_string()),
        None => builder,
    };
    spawn_blocking(|| builder.start()).await.unwrap()
}
