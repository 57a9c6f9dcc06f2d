//! Test clients that drive the real consumer state machine over HTTP and log which shards they
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use reqwest::{Method, StatusCode};
use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use rsc_protocol::{CapacityReport, FencingToken, GroupKey, HeartbeatRequest, HeartbeatResponse};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant as Timer, sleep_until};

use super::log::{Grant, Log, ReadInterval, Transition};
use super::plan::{CLIENTS, HEARTBEAT, LEASE};
use rsc_testkit::{LoadBalancer, encode, group_path, monotonic_us};

/// Maximum simulated time to finish a shard's in-flight work.
const MAX_DRAIN_MS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Control {
    Run,
    /// Drop all traffic. The client keeps reading until its lease expires.
    Partition,
    Leave,
    Kill,
}

#[derive(Clone, Debug, Default)]
struct ClientStatus {
    /// Shards that the client is reading or draining.
    in_use: BTreeSet<u32>,
    is_draining: bool,
}

struct ClientHandle {
    controls: watch::Sender<Control>,
    status: Arc<Mutex<ClientStatus>>,
    task: JoinHandle<()>,
    is_partitioned: bool,
}

/// Clients `m0` to `m9`, each of which may be running or stopped.
pub(crate) struct Clients {
    group: GroupKey,
    balancer: LoadBalancer,
    log: Log,
    handles: Mutex<Vec<Option<ClientHandle>>>,
}

impl Clients {
    pub(crate) fn new(group: &GroupKey, balancer: &LoadBalancer, log: &Log) -> Self {
        let handles = Mutex::new((0..CLIENTS).map(|_| None).collect());
        Clients { group: group.clone(), balancer: balancer.clone(), log: log.clone(), handles }
    }

    /// Starts a new incarnation, killing the current one first.
    pub(crate) fn start(&self, index: usize) {
        self.kill(index);
        let (controls, receiver) = watch::channel(Control::Run);
        let status = Arc::new(Mutex::new(ClientStatus::default()));
        let id = format!("m{index}");
        let instance_id = uuid::Uuid::new_v4().to_string();
        let client = ClientTask::new(self, &id, instance_id, Arc::clone(&status));
        let handle = ClientHandle {
            controls,
            status,
            task: tokio::spawn(client.run(receiver)),
            is_partitioned: false,
        };
        self.handles.lock().unwrap()[index] = Some(handle);
    }

    /// Kills a client. It counts as reading until its lease expires, like a partitioned client.
    pub(crate) fn kill(&self, index: usize) {
        self.control(index, Control::Kill);
        self.handles.lock().unwrap()[index] = None;
    }

    /// Makes a client release its shards and leave the group.
    pub(crate) fn leave(&self, index: usize) {
        self.control(index, Control::Leave);
        self.handles.lock().unwrap()[index] = None;
    }

    /// Drops a client's traffic until [`Clients::reconnect`].
    pub(crate) fn partition(&self, index: usize) {
        self.control(index, Control::Partition);
        if let Some(handle) = &mut self.handles.lock().unwrap()[index] {
            handle.is_partitioned = true;
        }
    }

    pub(crate) fn reconnect(&self, index: usize) {
        self.control(index, Control::Run);
        if let Some(handle) = &mut self.handles.lock().unwrap()[index] {
            handle.is_partitioned = false;
        }
    }

    fn control(&self, index: usize, control: Control) {
        if let Some(handle) = &self.handles.lock().unwrap()[index] {
            handle.controls.send_replace(control);
        }
    }

    /// Returns the running clients that are not partitioned.
    pub(crate) fn connected(&self) -> Vec<usize> {
        let handles = self.handles.lock().unwrap();
        let is_connected =
            |index: &usize| handles[*index].as_ref().is_some_and(|handle| !handle.is_partitioned);
        (0..handles.len()).filter(is_connected).collect()
    }

    /// Returns the clients that are not running.
    pub(crate) fn absent(&self) -> Vec<usize> {
        let handles = self.handles.lock().unwrap();
        (0..handles.len()).filter(|&index| handles[index].is_none()).collect()
    }

    /// Whether each shard has exactly one connected reader and no client is draining.
    pub(crate) fn cover(&self, shards: u32) -> bool {
        let mut read = Vec::new();
        for handle in self.handles.lock().unwrap().iter().flatten().filter(|handle| !handle.is_partitioned) {
            assert!(
                !handle.task.is_finished(),
                "a client was permanently rejected: {:?}",
                self.log.observations().responses
            );
            let status = handle.status.lock().unwrap();
            if status.is_draining {
                return false;
            }
            read.extend(status.in_use.iter().copied());
        }
        read.sort_unstable();
        read == (0..shards).collect::<Vec<u32>>()
    }
}

impl fmt::Debug for Clients {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let handles = self.handles.lock().unwrap();
        let state = handles.iter().map(|handle| {
            handle.as_ref().map(|handle| (handle.is_partitioned, handle.status.lock().unwrap().clone()))
        });
        formatter.debug_list().entries(state).finish()
    }
}

/// One incarnation of a client.
struct ClientTask {
    group_path: String,
    member_id: String,
    reader: Arc<str>,
    balancer: LoadBalancer,
    log: Log,
    started_at: Instant,
    started_us: u64,
    consumer: ConsumerState,
    /// The finish time of each draining shard.
    drains: BTreeMap<u32, Duration>,
    /// The in-flight heartbeat.
    request: JoinSet<Event>,
    sent_us: u64,
    is_partitioned: bool,
    /// The start time and grant of each shard being read or drained.
    active_reads: BTreeMap<u32, (u64, Grant)>,
    status: Arc<Mutex<ClientStatus>>,
}

impl ClientTask {
    fn new(
        clients: &Clients,
        member_id: &str,
        instance_id: String,
        status: Arc<Mutex<ClientStatus>>,
    ) -> Self {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let reader = format!("{member_id}#{}", &instance_id[..8]).into();
        let identity = Identity {
            member_id: member_id.to_owned(),
            member_name: None,
            instance_id,
            first_sequence: u64::try_from(since_epoch.as_millis()).unwrap(),
        };
        let settings = Settings {
            heartbeat_interval: HEARTBEAT,
            request_timeout: Duration::from_millis(900),
            retry_backoff: Duration::from_millis(100),
            assumed_lease: LEASE * 9 / 10,
            ..Settings::default()
        };
        let capacity = CapacityReport { runtime_max_concurrency: 4, available_concurrency: 4 };
        ClientTask {
            group_path: group_path(&clients.group),
            member_id: member_id.to_owned(),
            reader,
            balancer: clients.balancer.clone(),
            log: clients.log.clone(),
            started_at: Instant::now(),
            started_us: monotonic_us(),
            consumer: ConsumerState::new(identity, settings, capacity),
            drains: BTreeMap::new(),
            request: JoinSet::new(),
            sent_us: 0,
            is_partitioned: false,
            active_reads: BTreeMap::new(),
            status,
        }
    }

    async fn run(mut self, mut controls: watch::Receiver<Control>) {
        let mut event = Some(Event::Tick);
        loop {
            if let Some(event) = event {
                self.handle(event);
            }
            if self.consumer.is_terminated() {
                break;
            }
            event = self.next(&mut controls).await;
            let control = *controls.borrow_and_update();
            match control {
                Control::Run => self.is_partitioned = false,
                Control::Partition => {
                    self.request = JoinSet::new();
                    self.is_partitioned = true;
                    // Drop a response that arrived at the same time.
                    event = event.filter(|event| matches!(event, Event::Tick | Event::Drain { .. }));
                }
                Control::Leave => event = event.or(Some(Event::Leave)),
                Control::Kill => break,
            }
        }
        self.log.record_exit(&self.reader, monotonic_us());
        self.stop_all();
    }

    /// Waits for the next event. Returns `None` if the control value changed.
    async fn next(&mut self, controls: &mut watch::Receiver<Control>) -> Option<Event> {
        let instant = |at: Duration| Timer::from_std(self.started_at + at);
        let wake = instant(self.consumer.next_wakeup().unwrap_or_default());
        let drained = self.drains.iter().map(|(shard, at)| (*at, *shard)).min();
        tokio::select! {
            biased;
            // An error means the sender was dropped; the task then ends with the runtime.
            Ok(()) = controls.changed() => None,
            () = sleep_until(wake) => Some(Event::Tick),
            Some(Ok(event)) = self.request.join_next() => Some(event),
            () = sleep_until(instant(drained.unwrap_or_default().0)), if drained.is_some() => {
                let shard = drained.map(|(_, shard)| shard)?;
                self.drains.remove(&shard);
                Some(Event::Drain { shard, in_flight: 0 })
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let now = self.started_at.elapsed();
        // Reading ends with the previous lease, even if this task is scheduled later.
        let lease_until_us = self.consumer.lease_until().map_or(0, |until| self.at_us(until));
        let reply = match &event {
            Event::Response(response) => Some((response.status, self.grant_of(response))),
            _ => None,
        };
        let mut started = Vec::new();
        let had_lease = self.consumer.lease_until();
        for action in self.consumer.handle(now, event) {
            match action {
                Action::Send(request) => self.send(*request),
                Action::Start(shard) => {
                    self.drains.remove(&shard.shard_index);
                    started.push(shard);
                }
                Action::Drain(shard) => {
                    let delay = Duration::from_millis(rand::random_range(0..MAX_DRAIN_MS));
                    self.drains.insert(shard, now + delay);
                }
                Action::Abandon(shard) => {
                    self.drains.remove(&shard);
                }
                Action::Terminated(Termination::Left) => {}
                Action::Terminated(rejected) => {
                    self.log.count_response(&format!("{rejected:?} of {}", self.reader))
                }
            }
        }
        let was_applied = !started.is_empty() || self.consumer.lease_until() != had_lease;
        let now_us = self.at_us(now);
        let in_use = |(_, state): &(u32, ShardState)| *state != ShardState::Drained;
        let in_use: BTreeSet<u32> = self.consumer.shards().filter(in_use).map(|(shard, _)| shard).collect();
        for shard in self.active_reads.keys().copied().collect::<Vec<_>>() {
            if !in_use.contains(&shard) {
                self.stop(shard, now_us.min(lease_until_us));
            }
        }
        if let Some((status, grant)) = reply {
            for shard in &started {
                let fencing_token = shard.fencing_token.unwrap_or_default();
                let grant = Grant { fencing_token, ..grant.clone() };
                // Resuming a draining shard continues the existing interval.
                self.active_reads.entry(shard.shard_index).or_insert((now_us, grant));
            }
            if was_applied {
                self.log.record_ack(&self.reader, status, &grant, started.len());
            }
        }
        let is_draining = self.consumer.shards().any(|(_, state)| state != ShardState::Reading);
        *self.status.lock().unwrap() = ClientStatus { in_use, is_draining };
    }

    fn grant_of(&self, response: &HeartbeatResponse) -> Grant {
        let transition =
            Transition { version: response.metadata_version, token: response.metadata_token.clone() };
        Grant {
            transition,
            fencing_token: FencingToken(0),
            sent_us: self.sent_us,
            received_us: monotonic_us(),
        }
    }

    /// Sends a heartbeat to a random coordinator, cancelling any in-flight request.
    fn send(&mut self, request: HeartbeatRequest) {
        self.request = JoinSet::new();
        self.sent_us = monotonic_us();
        if self.is_partitioned {
            return;
        }
        let api = self.balancer.pick();
        let path = format!("{}/members/{}/heartbeat", self.group_path, encode(&self.member_id));
        let log = self.log.clone();
        self.request.spawn(async move {
            let sent = api.try_send(api.request(Method::POST, &path).json(&request)).await;
            match sent {
                Ok(reply) if reply.status == StatusCode::OK => {
                    let response: HeartbeatResponse = reply.parse();
                    log.count_response(response.status.as_str());
                    return Event::Response(Box::new(response));
                }
                Ok(reply) => {
                    log.count_response(reply.json()["errorCode"].as_str().unwrap_or("no error code"))
                }
                Err(_) => log.count_response("no response"),
            }
            Event::Failed { request_id: request.request_id, retry_after: None }
        });
    }

    fn at_us(&self, at: Duration) -> u64 {
        self.started_us + u64::try_from(at.as_micros()).unwrap()
    }

    fn stop(&mut self, shard: u32, until_us: u64) {
        if let Some((from_us, grant)) = self.active_reads.remove(&shard) {
            self.log.record_read(ReadInterval {
                shard,
                reader: Arc::clone(&self.reader),
                from_us,
                until_us,
                grant,
            });
        }
    }

    fn stop_all(&mut self) {
        let until_us = self.consumer.lease_until().map_or(0, |until| self.at_us(until));
        for shard in self.active_reads.keys().copied().collect::<Vec<_>>() {
            self.stop(shard, until_us);
        }
        *self.status.lock().unwrap() = ClientStatus::default();
    }
}
