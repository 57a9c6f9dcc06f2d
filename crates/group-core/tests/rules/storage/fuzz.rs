//! Corrupt metadata must either be rejected or be processed without a panic.
//!
//! Runs on random input by default, and coverage-guided under `cargo bolero test`.

use std::sync::LazyLock;
use std::time::Duration;

use crate::support::{Fixture, RequestExt, START, heartbeat};
use rsc_group_core::{Command, Context, PartialWrites, RawFields, decide, load};
use rsc_protocol::{HeartbeatEpoch, MetadataVersion};
use rsc_testkit::FuzzInput;
use serde_json::Value;

/// The time limit without a fuzzer.
const TIME: Duration = Duration::from_secs(3);

/// Valid hashes in a range of states.
static SEEDS: LazyLock<Vec<RawFields>> = LazyLock::new(|| {
    let mut seeds = Vec::new();
    let mut fixture = Fixture::new(4);
    seeds.push(fixture.fields.clone());
    for name in ["a", "b", "c"] {
        let join = fixture.request(name);
        fixture.send(join);
        seeds.push(fixture.fields.clone());
    }
    fixture.advance(5_000);
    let request = fixture
        .request("a")
        .epoch(HeartbeatEpoch(1))
        .version(MetadataVersion(2))
        .owned(&[0, 1, 2])
        .draining(&[3]);
    fixture.send(request);
    seeds.push(fixture.fields.clone());
    fixture.advance(crate::support::LEASE + 1);
    fixture.tick();
    seeds.push(fixture.fields.clone());
    // Start a correction.
    let lost = fixture.request("d").epoch(HeartbeatEpoch(9)).version(MetadataVersion(90)).owned(&[1]);
    fixture.send(lost);
    seeds.push(fixture.fields.clone());
    // Add a delta.
    fixture.settings.partial_writes = PartialWrites { from_members: 1, one_in: 1 };
    for name in ["a", "e"] {
        let join = fixture.request(name);
        fixture.send(join);
        seeds.push(fixture.fields.clone());
    }
    seeds
});

/// Generates a tick or an arbitrary heartbeat.
fn command(rng: &mut FuzzInput<'_>, fixture: &mut Fixture) -> Command {
    if rng.below(4) == 0 {
        return Command::Tick;
    }
    let name = ["a", "b", "c", "d", "e"][rng.below(5)];
    let epoch = rng.number().cast_signed().clamp(-2, 1 << 53);
    let version = rng.number().min(1 << 53);
    let shards: Vec<u32> = (0..rng.below(4)).map(|_| u32::from(rng.byte() % 6)).collect();
    let draining: Vec<u32> = (0..rng.below(3)).map(|_| u32::from(rng.byte() % 6)).collect();
    heartbeat(
        fixture
            .request(name)
            .epoch(HeartbeatEpoch(epoch))
            .version(MetadataVersion(version))
            .owned(&shards)
            .draining(&draining),
    )
}

fn try_metadata(bytes: &[u8]) {
    let mut rng = FuzzInput(bytes);
    let mut fields = SEEDS[rng.below(SEEDS.len())].clone();
    let mut fixture = Fixture::new(1);
    for _ in 0..=rng.below(4) {
        let names: Vec<_> = fields.keys().cloned().collect();
        let name = names[rng.below(names.len())].clone();
        let name = if rng.below(3) == 0 { name } else { "aggregate".to_owned() };
        let Some(stored) = fields.get_mut(&name) else { continue };
        match (rng.below(16), serde_json::from_slice::<Value>(stored)) {
            (0, _) => drop(fields.remove(&name)),
            (1, _) => *stored = rng.bytes(256).to_vec(),
            (_, Ok(mut value)) => {
                rng.mutate(&mut value);
                *stored = value.to_string().into_bytes();
            }
            (_, Err(_)) => *stored = rng.text().into_bytes(),
        }
    }
    let Ok(mut loaded) = load(&fixture.key, &fields, &fixture.settings) else { return };
    let group = &loaded.group;
    // Real counters never approach their limit.
    let counters = [
        group.group_epoch.0,
        group.metadata_version.0,
        group.store_revision.0,
        loaded.store_version.live_revision.0,
    ];
    if counters.into_iter().any(|counter| counter > rsc_protocol::heartbeat::MAX_COUNTER / 2) {
        return;
    }
    // Huge shard counts are slow and add no coverage.
    if group.shard_count > 4_096 {
        return;
    }
    for index in 0..3 {
        let commands: Vec<_> = (0..rng.below(3)).map(|_| command(&mut rng, &mut fixture)).collect();
        // The HTTP layer rejects malformed requests.
        let commands: Vec<_> = commands
            .into_iter()
            .filter(|command| match command {
                Command::Heartbeat { request, .. } => request.check().is_ok(),
                _ => true,
            })
            .collect();
        let later = [0, 1, 1_000, 20_000, 100_000, 700_000][rng.below(6)];
        let now = loaded.group.updated_at.plus(later).max(rsc_protocol::Timestamp::from_millis(START));
        let context = Context {
            now,
            settings: fixture.settings.clone(),
            may_expire: rng.below(4) > 0,
            may_grant: rng.below(4) > 0,
            replicas_in_sync: rng.below(4) > 0,
            metadata_token: format!("token-{index}"),
            routing_ttl_age_ms: rng.number(),
            idle_until: None,
        };
        let decision = decide(&loaded, &commands, &context);
        assert_eq!(decision.replies.len(), commands.len());
        // Every write must be loadable.
        if let Some(write) = &decision.write {
            fixture.fields = fields;
            fixture.store(write);
            fields = std::mem::take(&mut fixture.fields);
            if let Err(error) = load(&fixture.key, &fields, &fixture.settings) {
                panic!("failed to load written metadata: {error}");
            }
        }
        let version = rsc_group_core::read_version(&fields).expect("loaded metadata has a store version");
        loaded.apply_commit(decision.group, version, decision.write.as_ref());
    }
}

#[test]
fn fuzz_metadata() {
    bolero::check!().with_test_time(TIME).with_max_len(512).for_each(|bytes: &[u8]| try_metadata(bytes));
}
