//! Deterministic workloads whose instructions `tests/instructions.rs` counts with valgrind.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;
use rsc_actors::{Coordinator, CoordinatorSettings};
use rsc_core::{Command, Context, Loaded, PartialWrites, Reply, Settings, StoreVersion, decide, lifecycle};
use rsc_protocol::admin::CreateStreamRequest;
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, HeartbeatResponse, Timestamp};
use rsc_store::MemoryStore;

use crate::member::{Member, ResponseKind};

/// Group size for the engine workloads.
const MEMBERS: usize = 250;
/// Heartbeats per decision.
const BATCH: usize = 50;
/// Group size for the actor workload.
const ACTOR_MEMBERS: usize = 10;

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Workload {
    /// The engine processes 50 steady-state heartbeats in a group of 250 members.
    Decision,
    /// The engine processes a metadata change in a group of 250 members and 2,500 shards.
    Change,
    /// Members join a group of 1,000 members and 10,000 shards; prints the bytes written.
    Join,
    /// A group actor processes a steady-state heartbeat against the in-memory store.
    Transaction,
}

pub(crate) fn run(work: Workload, times: usize) -> Result<()> {
    match work {
        Workload::Decision => decisions(times),
        Workload::Change => changes(times),
        Workload::Join => joins(times),
        Workload::Transaction => actix_web::rt::System::new().block_on(transactions(times)),
    }
}

fn key() -> Result<GroupKey> {
    Ok(GroupKey::new("s0", "s0")?)
}

/// A stable group and its members.
struct Fixture {
    loaded: Loaded,
    members: Vec<Member>,
    context: Context,
    /// Metadata bytes written, excluding leases.
    written: usize,
}

impl Fixture {
    fn new(members: usize, shards: usize, settings: Settings) -> Result<Self> {
        let now = Timestamp::from_millis(1_800_000_000_000);
        let mut group =
            lifecycle::create(&key()?, u32::try_from(shards)?, now, "token", None, &settings).group;
        group.provisioning_pending = false;
        let context = Context {
            now,
            settings,
            may_expire: true,
            may_grant: true,
            replicas_in_sync: true,
            metadata_token: "token".to_owned(),
            routing_ttl_age_ms: 0,
            idle_until: None,
        };
        let members = (0..members).map(|number| Member::new("s0", &format!("m{number}"))).collect();
        let version = StoreVersion { revision: group.store_revision, ..StoreVersion::default() };
        let mut fixture =
            Fixture { loaded: Loaded::from_snapshot(group, version), members, context, written: 0 };
        while !fixture.round()? {}
        Ok(fixture)
    }

    /// Sends one heartbeat per member, in batches. Returns whether all assignments are unchanged.
    fn round(&mut self) -> Result<bool> {
        let mut is_stable = true;
        for first in (0..self.members.len()).step_by(BATCH) {
            is_stable &= self.decide(first..(first + BATCH).min(self.members.len()), false)?;
        }
        Ok(is_stable)
    }

    fn decide(&mut self, range: std::ops::Range<usize>, changes: bool) -> Result<bool> {
        let members = &mut self.members[range];
        let commands: Vec<_> = members.iter_mut().map(|member| command(member, changes)).collect();
        // The group actor supplies this in production.
        self.context.idle_until = self.loaded.group.idle_until(&self.context.settings);
        let decision = decide(&self.loaded, &commands, &self.context);
        let mut is_stable = true;
        for (member, reply) in members.iter_mut().zip(&decision.replies) {
            let Reply::Heartbeat(response) = reply else { bail!("{reply:?}") };
            is_stable &= member.handle_response(response)? == ResponseKind::Unchanged;
        }
        let write = decision.write.as_ref();
        let length = |field: &(Cow<'_, str>, Cow<'_, str>)| field.0.len() + field.1.len();
        if let Some(write) = write.filter(|write| write.revision().is_some()) {
            self.written += write.group_fields().iter().map(length).sum::<usize>();
            self.written += write.member_fields().map(|field| length(&field)).sum::<usize>();
        }
        let version = StoreVersion { revision: decision.group.store_revision, ..StoreVersion::default() };
        self.loaded.apply_commit(decision.group, version, write);
        Ok(is_stable)
    }
}

fn command(member: &mut Member, changes: bool) -> Command {
    let request = Arc::new(member.request(changes).clone());
    Command::Heartbeat { path_member_id: request.member_id.clone(), request }
}

fn decisions(times: usize) -> Result<()> {
    let mut fixture = Fixture::new(MEMBERS, MEMBERS, Settings::default())?;
    for iteration in 0..times {
        let first = iteration * BATCH % MEMBERS;
        fixture.decide(first..first + BATCH, false)?;
    }
    Ok(())
}

fn changes(times: usize) -> Result<()> {
    let mut fixture = Fixture::new(MEMBERS, 10 * MEMBERS, Settings::default())?;
    for iteration in 0..times {
        // Change few enough members that writes stay partial.
        let one = iteration % (MEMBERS / 8);
        fixture.decide(one..one + 1, true)?;
    }
    Ok(())
}

/// Prints the bytes written per join, with and without partial writes.
fn joins(times: usize) -> Result<()> {
    for from in [128, 0] {
        let settings = Settings { partial_writes: PartialWrites::new(from), ..Settings::default() };
        let mut fixture = Fixture::new(1_000, 10_000, settings)?;
        fixture.written = 0;
        let started = Instant::now();
        let mut rounds = 0;
        for number in 0..times {
            fixture.members.push(Member::new("s0", &format!("newcomer{number}")));
            while !fixture.round()? {
                rounds += 1;
            }
        }
        println!(
            "partial writes from {from}: {times} joins, {rounds} rounds, {} ms, {} bytes each",
            started.elapsed().as_millis(),
            fixture.written / times.max(1)
        );
    }
    Ok(())
}

async fn transactions(times: usize) -> Result<()> {
    let store = Arc::new(MemoryStore::new(Keys::default(), Duration::from_secs(5)));
    // Leases must not expire, however slowly valgrind runs.
    let mut settings = CoordinatorSettings { workers: 1, ..CoordinatorSettings::new("count") };
    settings.timing.member_lease_ttl_ms = 3_600_000;
    settings.tick_interval = Duration::from_secs(3_600);
    let coordinator = Coordinator::start(settings, store);
    let creation = CreateStreamRequest {
        initial_shard_count: Some(i64::try_from(ACTOR_MEMBERS)?),
        requested_by: "count".to_owned(),
        reason: Some("count".to_owned()),
        ..Default::default()
    };
    coordinator.create_stream("s0", creation).await.map_err(|error| anyhow::anyhow!("{error:?}"))?;
    let mut members: Vec<_> =
        (0..ACTOR_MEMBERS).map(|number| Member::new("s0", &format!("m{number}"))).collect();
    let mut stable = 0;
    while stable < ACTOR_MEMBERS {
        for member in &mut members {
            stable = if send_heartbeat(&coordinator, member).await? == ResponseKind::Unchanged {
                stable + 1
            } else {
                0
            };
        }
    }
    for iteration in 0..times {
        send_heartbeat(&coordinator, &mut members[iteration % ACTOR_MEMBERS]).await?;
    }
    Ok(())
}

async fn send_heartbeat(coordinator: &Coordinator, member: &mut Member) -> Result<ResponseKind> {
    let request = member.request(false).clone();
    let id = request.member_id.clone();
    let result = coordinator.heartbeat(&key()?, &id, request).await;
    let response: HeartbeatResponse = result.map_err(|error| anyhow::anyhow!("{error:?}"))?;
    member.handle_response(&response)
}
