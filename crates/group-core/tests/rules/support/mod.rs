//! Test fixtures: a stored group with simulated time, and scripted clients.
#![allow(unreachable_pub, reason = "shared by the modules of this test binary")]

pub mod drivers;
pub mod lost_writes;
pub mod streams;

use rsc_group_core::{
    Command, Context, Decision, DecisionStats, Group, Loaded, PartialWrites, RawFields, Reply, Settings,
    WriteKind, changes_since, decide, lifecycle, load, validate_transition,
};
use rsc_protocol::{
    CapacityReport, GroupKey, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion,
    RevokingReport, RevokingState, ShardRef, Status, Timestamp,
};
use serde_json::Value;

/// The default lease, rebalance timeout and retention, in milliseconds.
pub const LEASE: i64 = 15_000;
pub const REBALANCE: i64 = 60_000;
pub const RETENTION: i64 = 600_000;
/// Redis time when the tests begin.
pub const START: i64 = 1_800_000_000_000;
/// An epoch that is above no watermark, for a request that changes only its other fields.
pub const NO_RAISE: u64 = 0;

/// A group stored in an in-memory hash. Every transaction goes through encoding and decoding.
#[derive(Clone)]
pub struct Fixture {
    pub fields: RawFields,
    pub key: GroupKey,
    pub now: Timestamp,
    pub settings: Settings,
    pub may_expire: bool,
    pub may_grant: bool,
    pub replicas_in_sync: bool,
    pub routing_ttl_age_ms: u64,
    txn_count: u64,
    requests: u64,
    pub last: Option<Decision>,
    pub stats: Vec<DecisionStats>,
    /// The stored hash before each write, oldest first.
    pub history: Vec<RawFields>,
    /// A shadow hash that uses partial writes, and the value of `fields` it corresponds to.
    partial: (RawFields, RawFields),
    /// The cache of a second instance that follows the changelog.
    peer_cache: Option<Loaded>,
    pub peer_catch_ups: usize,
}

impl Fixture {
    /// A provisioned, empty group.
    pub fn new(shard_count: u32) -> Self {
        Self::with_settings(shard_count, Settings::default())
    }

    pub fn with_settings(shard_count: u32, settings: Settings) -> Self {
        Self::for_group("billing", shard_count, settings, Timestamp::from_millis(START))
    }

    /// One group of the stream `orders`, created at `now`.
    pub fn for_group(consumer_group: &str, shard_count: u32, settings: Settings, now: Timestamp) -> Self {
        let key = GroupKey::new("orders", consumer_group).unwrap();
        let creation = lifecycle::create(&key, shard_count, now, "token-0", None, &settings);
        let mut fixture = Fixture {
            fields: RawFields::new(),
            key,
            now,
            settings,
            may_expire: true,
            may_grant: true,
            replicas_in_sync: true,
            routing_ttl_age_ms: 0,
            txn_count: 0,
            requests: 0,
            last: None,
            stats: Vec::new(),
            history: Vec::new(),
            partial: (RawFields::new(), RawFields::new()),
            peer_cache: None,
            peer_catch_ups: 0,
        };
        fixture.store(&creation.write);
        fixture.run(&[Command::Provisioned]);
        fixture.history.clear();
        fixture
    }

    pub fn group(&self) -> Group {
        load(&self.key, &self.fields, &self.settings).expect("written metadata loads").group
    }

    /// Applies a write in the same way as the commit script.
    pub fn store(&mut self, write: &rsc_group_core::Write) {
        let before = rsc_group_core::read_version(&self.fields).unwrap_or_default();
        write.apply(&mut self.fields, &before, &format!("write-{}", self.txn_count));
    }

    pub fn context(&self) -> Context {
        Context {
            now: self.now,
            settings: self.settings.clone(),
            may_expire: self.may_expire,
            may_grant: self.may_grant,
            replicas_in_sync: self.replicas_in_sync,
            metadata_token: format!("token-{}", self.txn_count),
            routing_ttl_age_ms: self.routing_ttl_age_ms,
            idle_until: None,
        }
    }

    /// Runs one transaction: load, decide, check all invariants, store.
    pub fn run(&mut self, commands: &[Command]) -> Vec<Reply> {
        self.txn_count += 1;
        let loaded = load(&self.key, &self.fields, &self.settings).expect("written metadata loads");
        let context = self.context();
        let before = loaded.group.clone();
        let decision = decide(&loaded, commands, &context);
        assert_eq!(decision.group.validate(), [], "after {commands:#?}");
        assert_eq!(validate_transition(&before, &decision.group, self.now), [], "after {commands:#?}");
        match &decision.write {
            Some(write) => {
                self.history.push(self.fields.clone());
                self.store(write);
                let stored = self.group();
                assert_eq!(stored, decision.group, "stored state differs from the decision");
            }
            None => assert_eq!(before, decision.group, "state changed without a write"),
        }
        self.check_partial_writes(commands, context, &decision);
        let replies = decision.replies.clone();
        self.stats.push(decision.stats.clone());
        self.last = Some(decision);
        replies
    }

    /// Repeats the transaction with partial writes and `idle_until`, expecting the same result.
    fn check_partial_writes(&mut self, commands: &[Command], mut context: Context, expected: &Decision) {
        let (mut fields, of) = std::mem::take(&mut self.partial);
        let before = self.history.last().filter(|_| expected.write.is_some()).unwrap_or(&self.fields);
        if of != *before {
            // The test edited `fields` directly. Copy them and break the changelog chain.
            fields.clone_from(before);
            fields.insert("writeId".to_owned(), format!("changed-before-{}", self.txn_count).into_bytes());
        }
        context.settings.partial_writes = PartialWrites { from_members: 1, one_in: 1 };
        let loaded = load(&self.key, &fields, &self.settings).expect("written delta loads");
        let decision = decide(&loaded, commands, &context);
        assert_eq!(decision.group, expected.group, "partial writes changed the decision");
        if self.last.as_ref().is_some_and(|last| last.group == loaded.group) {
            context.idle_until = loaded.group.idle_until(&self.settings);
            let optimized = decide(&loaded, commands, &context);
            assert_eq!(
                (&optimized.group, &optimized.write, &optimized.replies),
                (&decision.group, &decision.write, &decision.replies),
                "`idle_until` changed the decision"
            );
        }
        if let Some(write) = &decision.write {
            write.apply(&mut fields, &loaded.store_version, &format!("write-{}", self.txn_count));
            let stored = load(&self.key, &fields, &self.settings).expect("written delta loads");
            assert_eq!(stored.group, decision.group, "stored delta differs from the decision");
            assert_eq!(decision.group.validate_write(&loaded.group, write), []);
            let until = loaded.group.idle_until(&self.settings).filter(|_| write.revision().is_some());
            if let Some(until) = until.and_then(|until| {
                decision.group.idle_until_after(until, write.changed_members()?, &self.settings)
            }) {
                let next = decision.group.next_deadline(&self.settings);
                assert_eq!(decision.group.idle_until(&self.settings), next, "the group must be idle");
                assert!(next.is_none_or(|next| until <= next), "{next:?} is due before {until}");
            }
            let mut cached = loaded;
            cached.apply_commit(decision.group, stored.store_version.clone(), Some(write));
            assert_eq!(cached, stored, "cache differs from stored state");
            self.check_peer_catches_up(&fields, stored);
        }
        self.partial = (fields, self.fields.clone());
    }

    /// On every third transaction, checks that applying the changelog equals a full load.
    fn check_peer_catches_up(&mut self, fields: &RawFields, stored: Loaded) {
        if self.txn_count.is_multiple_of(3) {
            let settings = self.settings.clone();
            let retained = self.peer_cache.take();
            let cached = retained.and_then(|mut cached| {
                let changes = changes_since(fields, &cached.store_version)?;
                cached.apply_changes(&changes, &settings).map(|_| cached)
            });
            self.peer_catch_ups += usize::from(cached.is_some());
            if let Some(cached) = cached {
                assert_eq!(cached, stored, "changelog result differs from a full load");
            }
            self.peer_cache = Some(stored);
        }
    }

    /// Returns a position for [`Fixture::lose_writes_since`].
    pub fn checkpoint(&self) -> usize {
        self.history.len()
    }

    pub fn lose_writes_since(&mut self, checkpoint: usize) {
        if let Some(fields) = self.history.drain(checkpoint..).next() {
            self.fields = fields;
        }
    }

    pub fn last_write(&self) -> Option<&rsc_group_core::Write> {
        self.last.as_ref().and_then(|decision| decision.write.as_ref())
    }

    pub fn is_lease_only(&self) -> bool {
        matches!(self.last_write(), Some(write) if write.kind == WriteKind::LeaseOnly)
    }

    pub fn send(&mut self, request: HeartbeatRequest) -> HeartbeatResponse {
        self.try_send(request).expect("expected a heartbeat response")
    }

    pub fn try_send(&mut self, request: HeartbeatRequest) -> Option<HeartbeatResponse> {
        request.check().expect("a well-formed request");
        match self.run(&[heartbeat(request)]).pop() {
            Some(Reply::Heartbeat(response)) => Some(*response),
            _ => None,
        }
    }

    pub fn tick(&mut self) {
        self.run(&[Command::Tick]);
    }

    pub fn advance(&mut self, millis: i64) {
        self.now = self.now.plus(millis);
    }

    /// A request with a fresh id: epoch 0, nothing owned.
    pub fn request(&mut self, member: &str) -> HeartbeatRequest {
        self.requests += 1;
        HeartbeatRequest {
            protocol_version: 1,
            request_id: format!("request-{}", self.requests),
            member_id: member.to_owned(),
            member_name: None,
            member_epoch: HeartbeatEpoch::JOIN,
            metadata_version: MetadataVersion(0),
            runtime_consumer_capacity: CapacityReport {
                runtime_max_concurrency: 4,
                available_concurrency: 3,
            },
            owned_shards: Vec::new(),
            revoking_shards: Vec::new(),
            shard_progress: Vec::new(),
            instance_id: None,
            metadata_token: None,
            sequence: None,
            wait_ms: None,
            has_will: None,
            process_ended: None,
            key_watermark_hash: None,
            watermark: None,
            rebalance_timeout_ms: None,
        }
    }
}

pub fn heartbeat(request: HeartbeatRequest) -> Command {
    Command::Heartbeat { path_member_id: request.member_id.clone(), request: request.into() }
}

/// Builder methods for heartbeat requests.
pub trait RequestExt: Sized {
    fn epoch(self, epoch: HeartbeatEpoch) -> Self;
    fn version(self, version: MetadataVersion) -> Self;
    fn owned(self, shards: &[u32]) -> Self;
    fn draining(self, shards: &[u32]) -> Self;
    fn revoked(self, shards: &[u32]) -> Self;
    fn instance(self, instance: &str, sequence: u64) -> Self;
}

impl RequestExt for HeartbeatRequest {
    fn epoch(mut self, epoch: HeartbeatEpoch) -> Self {
        self.member_epoch = epoch;
        self
    }
    fn version(mut self, version: MetadataVersion) -> Self {
        self.metadata_version = version;
        self
    }
    fn owned(mut self, shards: &[u32]) -> Self {
        self.owned_shards = shards.iter().map(|s| ShardRef { shard_index: *s }).collect();
        self
    }
    fn draining(mut self, shards: &[u32]) -> Self {
        self.revoking_shards.extend(shards.iter().map(|s| revoking(*s, RevokingState::Draining, 1)));
        self
    }
    fn revoked(mut self, shards: &[u32]) -> Self {
        self.revoking_shards.extend(shards.iter().map(|s| revoking(*s, RevokingState::Revoked, 0)));
        self
    }
    fn instance(mut self, instance: &str, sequence: u64) -> Self {
        self.instance_id = Some(instance.to_owned());
        self.sequence = Some(sequence);
        self
    }
}

pub fn revoking(shard: u32, state: RevokingState, in_flight: u64) -> RevokingReport {
    RevokingReport { shard: ShardRef { shard_index: shard }, state, in_flight, acked_at: None }
}

pub fn assigned(response: &HeartbeatResponse) -> Vec<u32> {
    response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect()
}

pub fn pending(response: &HeartbeatResponse) -> Vec<u32> {
    response.assignment.pending_shards.iter().map(|shard| shard.shard_index).collect()
}

pub fn to_revoke(response: &HeartbeatResponse) -> Vec<u32> {
    response.assignment.revoking_shards.iter().map(|shard| shard.shard_index).collect()
}

/// A well-behaved consumer (protocol: "Client requirements").
#[derive(Clone, Debug)]
pub struct Client {
    pub id: String,
    pub instance: Option<String>,
    pub sequence: u64,
    pub epoch: HeartbeatEpoch,
    pub version: MetadataVersion,
    pub owned: Vec<u32>,
    pub draining: Vec<u32>,
    /// The token received with `version`; sent along only if `sends_token`.
    pub token: String,
    pub sends_token: bool,
    /// If false, revoked shards are stopped immediately and never reported.
    pub reports_drains: bool,
    /// The client's own view of its lease.
    pub lease_until: Timestamp,
}

impl Client {
    /// With `instanceId` and `sequence`.
    pub fn new(id: &str, instance: &str) -> Self {
        Client { instance: Some(instance.to_owned()), ..Self::without_instance(id) }
    }

    /// Without `instanceId`, `sequence` or `metadataToken`.
    pub fn without_instance(id: &str) -> Self {
        Client {
            id: id.to_owned(),
            instance: None,
            sequence: 100,
            epoch: HeartbeatEpoch::JOIN,
            version: MetadataVersion(0),
            owned: Vec::new(),
            draining: Vec::new(),
            token: String::new(),
            sends_token: false,
            reports_drains: true,
            lease_until: Timestamp::MIN,
        }
    }

    /// With `instanceId`, `sequence` and `metadataToken`.
    pub fn with_token(id: &str, instance: &str) -> Self {
        Client { sends_token: true, ..Self::new(id, instance) }
    }

    /// Without optional fields or drain reports.
    pub fn legacy(id: &str) -> Self {
        Client { reports_drains: false, ..Self::without_instance(id) }
    }

    /// Builds a heartbeat that releases all revoked shards.
    pub fn request(&mut self, fixture: &mut Fixture) -> HeartbeatRequest {
        let released = std::mem::take(&mut self.draining);
        self.request_draining(fixture).revoked(&released)
    }

    /// Builds a heartbeat that keeps draining revoked shards.
    pub fn request_draining(&mut self, fixture: &mut Fixture) -> HeartbeatRequest {
        self.sequence += 1;
        let mut request =
            fixture.request(&self.id).epoch(self.epoch).version(self.version).owned(&self.owned);
        request = request.draining(&self.draining);
        if let Some(instance) = &self.instance {
            request = request.instance(instance, self.sequence);
        }
        request.metadata_token = self.sends_token.then(|| self.token.clone());
        request
    }

    pub fn apply(&mut self, response: &HeartbeatResponse) {
        match response.status {
            Status::Ok | Status::SyncMetadata | Status::RevokePending => {
                self.epoch = response.member_epoch;
                self.version = response.metadata_version;
                self.token.clone_from(&response.metadata_token);
                let assigned = assigned(response);
                let stopped: Vec<u32> =
                    self.owned.iter().copied().filter(|s| !assigned.contains(s)).collect();
                if response.status == Status::Ok {
                    self.draining.retain(|shard| !assigned.contains(shard));
                    self.owned = assigned;
                } else {
                    // No new shards may be started during a correction.
                    self.owned.retain(|shard| assigned.contains(shard));
                }
                if self.reports_drains {
                    self.draining.extend(stopped);
                }
            }
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.epoch = HeartbeatEpoch::JOIN;
                self.version = response.metadata_version;
                self.owned.clear();
                self.draining.clear();
            }
            _ => {}
        }
    }

    /// Sends a heartbeat that releases all revoked shards.
    pub fn heartbeat(&mut self, fixture: &mut Fixture) -> HeartbeatResponse {
        let request = self.request(fixture);
        self.exchange(fixture, request)
    }

    /// Sends a heartbeat that keeps draining revoked shards.
    pub fn heartbeat_draining(&mut self, fixture: &mut Fixture) -> HeartbeatResponse {
        let request = self.request_draining(fixture);
        self.exchange(fixture, request)
    }

    fn exchange(&mut self, fixture: &mut Fixture, request: HeartbeatRequest) -> HeartbeatResponse {
        let sent_at = fixture.now;
        let response = fixture.send(request);
        self.apply(&response);
        let extends = matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending);
        if extends {
            let lease = i64::try_from(response.assignment_lease_ms).unwrap();
            self.lease_until = self.lease_until.max(sent_at.plus(lease));
        }
        response
    }

    pub fn heartbeat_losing_response(&mut self, fixture: &mut Fixture) -> HeartbeatResponse {
        let request = self.request_draining(fixture);
        fixture.send(request)
    }

    /// Drops all shards and prepares to rejoin if the lease has expired.
    pub fn check_lease(&mut self, now: Timestamp) {
        if self.epoch != HeartbeatEpoch::JOIN && now >= self.lease_until {
            self.epoch = HeartbeatEpoch::JOIN;
            self.owned.clear();
            self.draining.clear();
        }
    }

    /// Returns the shards the client believes it may use.
    pub fn shards_in_use(&self, now: Timestamp) -> Vec<u32> {
        let alive = now < self.lease_until;
        self.owned.iter().chain(&self.draining).copied().filter(|_| alive).collect()
    }
}

/// Heartbeats all clients until the group is stable.
pub fn settle(fixture: &mut Fixture, clients: &mut [&mut Client]) {
    for _ in 0..50 {
        let before = fixture.group();
        for client in clients.iter_mut() {
            client.heartbeat(fixture);
            fixture.advance(100);
        }
        let after = fixture.group();
        if after.metadata_version == before.metadata_version
            && after.state == rsc_protocol::admin::GroupState::Stable
        {
            return;
        }
    }
    panic!("the group did not settle: {:#?}", fixture.group());
}

/// p reads all shards.
pub fn one_settled(shards: u32) -> (Fixture, Client) {
    let mut fixture = Fixture::new(shards);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    fixture.advance(1_000);
    (fixture, p)
}

pub fn send_expecting_no_write(fixture: &mut Fixture, request: HeartbeatRequest) -> HeartbeatResponse {
    let before = fixture.fields.clone();
    let response = fixture.send(request);
    assert_eq!(fixture.last_write(), None, "{response:?}");
    assert_eq!(fixture.fields, before);
    response
}

/// p reads 0 and 1, and m reads 2 and 3.
pub fn two_settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    settle(&mut fixture, &mut [&mut m, &mut p]);
    assert_eq!((p.owned.as_slice(), m.owned.as_slice()), ([0, 1].as_slice(), [2, 3].as_slice()));
    fixture.advance(1_000);
    (fixture, p, m)
}

pub fn lease_end(fixture: &Fixture, id: &str) -> Timestamp {
    fixture.group().members[id].lease.member_lease_expires_at
}

pub fn snapshot(fixture: &Fixture) -> Value {
    serde_json::from_slice(&fixture.fields["aggregate"]).unwrap()
}

pub fn set_field(fields: &mut RawFields, field: &str, value: impl ToString) {
    fields.insert(field.to_owned(), value.to_string().into_bytes());
}

pub fn edit_snapshot(fixture: &mut Fixture, edit: impl FnOnce(&mut Value)) {
    let mut value = snapshot(fixture);
    edit(&mut value);
    set_field(&mut fixture.fields, "aggregate", value);
}

/// p reads 0 and is releasing 1, for which m waits.
pub fn mid_handoff() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    (fixture, p, m)
}
