//! A consumer that heartbeats in the background and journals which shards it reads.
//!
//! It implements protocol: "Client requirements" independently of the client library.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::{Method, StatusCode};
use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::{GroupKey, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, Status};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::checks::journal::{OwnershipJournal, ReadInterval, monotonic_us};
use crate::checks::replay::VersionTokens;
use crate::clients::member_state::MemberState;
use crate::clients::reader::ShardReader;
use crate::http::api::{Api, encode, group_path};
use crate::http::balancer::LoadBalancer;
use crate::wait::wait_until;

/// Starts consumers of one group that share settings and a journal.
#[derive(Clone)]
pub struct ConsumerFactory {
    /// The group to join.
    pub group: GroupKey,
    /// The coordinators to send heartbeats to.
    pub balancer: LoadBalancer,
    /// The read intervals of all consumers.
    pub journal: OwnershipJournal,
    /// Delay between a response and the next heartbeat.
    pub interval: Duration,
    /// Timeout of each heartbeat.
    pub request_timeout: Duration,
    /// Reads messages between heartbeats. Without it, consumers only report ownership.
    pub reader: Option<ShardReader>,
    /// Checks the versions in responses. Leave unset if the test makes Redis lose writes.
    pub versions: Option<VersionTokens>,
}

impl ConsumerFactory {
    /// Creates a factory for consumers that heartbeat every 100 ms.
    pub fn new(group: &GroupKey, balancer: &LoadBalancer) -> Self {
        ConsumerFactory {
            group: group.clone(),
            balancer: balancer.clone(),
            journal: OwnershipJournal::default(),
            interval: Duration::from_millis(100),
            request_timeout: Duration::from_secs(5),
            reader: None,
            versions: None,
        }
    }

    /// Creates a factory for consumers that also read messages.
    pub fn with_reader(group: &GroupKey, balancer: &LoadBalancer, reader: &ShardReader) -> Self {
        ConsumerFactory { reader: Some(reader.clone()), ..ConsumerFactory::new(group, balancer) }
    }

    /// Starts a consumer with the given member id.
    pub fn start(&self, id: &str) -> Consumer {
        let (commands, receiver) = watch::channel(Command::Run);
        let stats = Arc::new(Mutex::new(ConsumerStats::default()));
        let member = MemberState::new(id);
        let instance_id = member.instance_id.clone().unwrap_or_default();
        let consumer = ConsumerTask {
            factory: self.clone(),
            session_id: format!("{id}#{instance_id}"),
            member,
            lease_until_us: 0,
            reading: BTreeMap::new(),
            claimed: BTreeSet::new(),
            stats: stats.clone(),
        };
        Consumer { id: id.to_owned(), commands, stats, task: tokio::spawn(consumer.run(receiver)) }
    }

    /// Starts consumers named `m0`, `m1` and so on.
    pub fn start_many(&self, count: usize) -> Vec<Consumer> {
        (0..count).map(|index| self.start(&format!("m{index}"))).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Run,
    Leave,
    Crash,
}

/// The state and counters of a consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerStats {
    /// Shards that the consumer is reading or draining.
    pub reading: BTreeSet<u32>,
    /// Counts by heartbeat status, error code, `none` (no response) or `lease expired`.
    pub responses: BTreeMap<String, u64>,
    /// The highest heartbeat latency.
    pub slowest: Duration,
    /// Time of the last failed heartbeat, from [`monotonic_us`].
    pub last_failure_us: u64,
    /// Whether the last status was `OK` and no shard is draining.
    pub settled: bool,
}

/// A handle to a running consumer.
pub struct Consumer {
    id: String,
    commands: watch::Sender<Command>,
    stats: Arc<Mutex<ConsumerStats>>,
    task: JoinHandle<()>,
}

impl Consumer {
    /// Returns the member id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the current state and counters.
    pub fn stats(&self) -> ConsumerStats {
        self.stats.lock().clone()
    }

    /// Returns one counter of [`ConsumerStats::responses`].
    pub fn response_count(&self, name: &str) -> u64 {
        self.stats.lock().responses.get(name).copied().unwrap_or(0)
    }

    /// Stops reading and leaves the group.
    pub async fn leave(self) -> ConsumerStats {
        self.stop(Command::Leave).await
    }

    /// Stops heartbeating. The journal counts its shards as read until the lease expires, as in a
    /// network partition.
    pub async fn crash(self) -> ConsumerStats {
        self.stop(Command::Crash).await
    }

    async fn stop(self, command: Command) -> ConsumerStats {
        // Sending fails only if the task panicked, which the join reports.
        let _ = self.commands.send(command);
        self.task.await.unwrap();
        self.stats.lock().clone()
    }
}

/// Waits until the group is `STABLE` with exactly these consumers, and each of its `shards` shards
/// has one reader.
pub async fn settle(api: &Api, group: &GroupKey, consumers: &[Consumer], shards: usize) {
    wait_until("the consumers have settled", async || {
        let response = api.get(&group_path(group)).await;
        if response.status != StatusCode::OK {
            return false;
        }
        let view: GroupResponse = response.parse();
        let stats: Vec<ConsumerStats> = consumers.iter().map(Consumer::stats).collect();
        let read: Vec<u32> = stats.iter().flat_map(|stats| stats.reading.iter().copied()).collect();
        view.state == GroupState::Stable
            && view.live_members == consumers.len()
            && stats.iter().all(|stats| stats.settled)
            && read.len() == shards
            && read.iter().collect::<BTreeSet<_>>().len() == shards
    })
    .await;
    api.checked_assignments(group).await;
}

struct ConsumerTask {
    factory: ConsumerFactory,
    session_id: String,
    member: MemberState,
    /// Local lease deadline, from [`monotonic_us`].
    lease_until_us: u64,
    /// Start time of each shard being read.
    reading: BTreeMap<u32, u64>,
    /// Shards whose pending entries have been claimed from previous owners.
    claimed: BTreeSet<u32>,
    stats: Arc<Mutex<ConsumerStats>>,
}

impl ConsumerTask {
    async fn run(mut self, mut commands: watch::Receiver<Command>) {
        self.member.drains_slowly = true;
        loop {
            self.heartbeat().await;
            self.read_messages().await;
            let command =
                match timeout(self.factory.interval, commands.wait_for(|command| *command != Command::Run))
                    .await
                {
                    Err(_) => Command::Run,
                    // The handle was dropped.
                    Ok(Err(_)) => return,
                    Ok(Ok(command)) => *command,
                };
            match command {
                Command::Run => {}
                Command::Leave => return self.leave().await,
                Command::Crash => return self.stop_all(self.lease_until_us),
            }
        }
    }

    async fn heartbeat(&mut self) {
        self.expire_lease();
        // Drains take a random number of heartbeats and must end before they are reported.
        if rand::random_bool(0.5) {
            self.member.finish_drains();
            self.update_journal();
        }
        let request = self.member.request();
        let sent_us = monotonic_us();
        let Some(response) = self.send(&request).await else { return };
        // Ignore a response that arrives after the lease expired.
        if self.expire_lease() {
            return;
        }
        if matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending) {
            self.lease_until_us = sent_us + response.assignment_lease_ms * 1_000;
        }
        self.member.apply(&response);
        self.update_journal();
        let settled = response.status == Status::Ok && self.member.draining.is_empty();
        self.stats.lock().settled = settled;
    }

    /// Reads one batch from each owned shard while the lease is valid.
    async fn read_messages(&mut self) {
        let Some(reader) = self.factory.reader.clone() else { return };
        self.claimed.retain(|shard| self.member.owned.contains(shard));
        for shard in self.member.owned.clone() {
            if monotonic_us() >= self.lease_until_us {
                return;
            }
            let claim_pending = !self.claimed.contains(&shard);
            if reader.read(&self.factory.group, shard, &self.member.id, claim_pending).await {
                self.claimed.insert(shard);
            }
        }
    }

    async fn leave(mut self) {
        self.stop_all(monotonic_us());
        self.member.finish_drains();
        self.member.start_leaving();
        while monotonic_us() < self.lease_until_us {
            let request = self.member.request();
            if self.send(&request).await.is_some_and(|response| response.status != Status::Retry) {
                return;
            }
            tokio::time::sleep(self.factory.interval).await;
        }
    }

    /// Sends a heartbeat and updates the counters.
    async fn send(&mut self, request: &HeartbeatRequest) -> Option<HeartbeatResponse> {
        let api = self.factory.balancer.pick();
        let path =
            format!("{}/members/{}/heartbeat", group_path(&self.factory.group), encode(&self.member.id));
        let sent_at = Instant::now();
        let sending = api.try_send(api.request(Method::POST, &path).json(request));
        let outcome = timeout(self.factory.request_timeout, sending).await.ok().and_then(Result::ok);
        let mut response = None;
        let name = match &outcome {
            None => "none".to_owned(),
            Some(http) if http.status == StatusCode::OK => {
                let parsed: HeartbeatResponse = http.parse();
                assert_eq!(parsed.response_to, request.request_id);
                let name = parsed.status.as_str().to_owned();
                response = Some(parsed);
                name
            }
            Some(http) => http.json()["errorCode"].as_str().unwrap_or("no error code").to_owned(),
        };
        let accepted = response.as_ref().filter(|response| response.status == Status::Ok);
        if let (Some(versions), Some(accepted)) = (&self.factory.versions, accepted) {
            versions.record(accepted.metadata_version.0, &accepted.metadata_token);
        }
        let mut stats = self.stats.lock();
        *stats.responses.entry(name).or_default() += 1;
        stats.slowest = stats.slowest.max(sent_at.elapsed());
        if response.is_none() {
            stats.last_failure_us = monotonic_us();
        }
        response
    }

    /// Drops all shards and prepares to rejoin if the lease has expired. Returns whether it has.
    fn expire_lease(&mut self) -> bool {
        let has_joined = self.member.epoch != HeartbeatEpoch::JOIN;
        if !has_joined || monotonic_us() < self.lease_until_us {
            return false;
        }
        self.stop_all(self.lease_until_us);
        self.member.reset();
        let mut stats = self.stats.lock();
        *stats.responses.entry("lease expired".to_owned()).or_default() += 1;
        stats.settled = false;
        true
    }

    /// Opens and closes read intervals to match the member's current shards.
    fn update_journal(&mut self) {
        let now = monotonic_us();
        let reads = self.member.active_shards();
        let stopped: Vec<u32> = self.reading.keys().copied().filter(|shard| !reads.contains(shard)).collect();
        for shard in stopped {
            self.stop(shard, now);
        }
        for &shard in &reads {
            self.reading.entry(shard).or_insert(now);
        }
        self.stats.lock().reading = reads;
    }

    fn stop(&mut self, shard: u32, at_us: u64) {
        if let Some(from_us) = self.reading.remove(&shard) {
            let session_id = self.session_id.clone();
            self.factory.journal.record(ReadInterval {
                shard,
                reader: session_id,
                from_us,
                until_us: at_us.min(self.lease_until_us),
            });
        }
    }

    fn stop_all(&mut self, at_us: u64) {
        for shard in self.reading.keys().copied().collect::<Vec<_>>() {
            self.stop(shard, at_us);
        }
        self.stats.lock().reading.clear();
    }
}
