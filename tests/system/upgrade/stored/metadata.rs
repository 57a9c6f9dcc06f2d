//! Pins the groups' metadata as the codec reads it, before a coordinator acts on its deadlines.

use std::collections::BTreeSet;

use rsc_group_core::{Group, HoldCause, Migration, RawFields, Settings, Termination, encode_snapshot, load};
use rsc_protocol::keys::Keys;
use rsc_protocol::resize::{MigrationState, Retire};
use rsc_protocol::{GroupKey, RevokingState};
use rsc_testkit::RedisServer;
use serde_json::{Value, json};

/// Loads a group, and checks that this version understands every field and would write it back.
pub(super) async fn load_whole(redis: &RedisServer, stream: &str, name: &str) -> Group {
    let key = GroupKey::new(stream, name).unwrap();
    let fields: RawFields = redis.command(&["HGETALL", &Keys::default().metadata(&key)]).await;
    let loaded = load(&key, &fields, &Settings::default()).unwrap();
    assert_eq!(loaded.invalid_leases, [""; 0], "{key}");
    let group = loaded.group;
    assert!(group.unknown.is_empty() && group.foreign_migrations.is_empty(), "{group:?}");
    assert!(group.members.values().all(|member| member.unknown.is_empty()), "{group:?}");
    assert!(group.migrations.values().all(|migration| migration.unknown.is_empty()), "{group:?}");

    // Storage format 3 has the current values in `group`, with a checksum that is no part of them.
    let mut stored: Value =
        serde_json::from_slice(fields.get("group").unwrap_or(&fields["aggregate"])).unwrap();
    stored.as_object_mut().unwrap().remove("checksum");
    let written: Value = serde_json::from_str(&encode_snapshot(&group).unwrap()).unwrap();
    check_has_fields(&written, &stored, &key.to_string());
    group
}

/// Checks that `written` has every field of `stored`, at any depth.
fn check_has_fields(written: &Value, stored: &Value, path: &str) {
    match stored {
        Value::Object(fields) => {
            for (name, value) in fields {
                check_has_fields(&written[name], value, &format!("{path}.{name}"));
            }
        }
        Value::Array(elements) => {
            for (index, value) in elements.iter().enumerate() {
                check_has_fields(&written[index], value, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(written.is_null(), stored.is_null(), "{path} was {stored}, and is now {written}"),
    }
}

/// Checks the values that both a snapshot and a restored backup have.
pub(super) async fn check_groups(redis: &RedisServer) {
    check_orders(redis).await;
    check_fleet(redis).await;
    check_rollbacks(redis).await;
    check_replaced_resize(redis).await;

    let archive = load_whole(redis, "archive", "search").await;
    let resize = only_migration(&archive);
    assert_eq!((resize.from_shard_count, resize.to_shard_count, archive.shard_count), (2, 1, 1));
    assert_eq!((resize.state, resize.retire), (MigrationState::Deprecated, Retire::Keep));

    // The one held key is `key-0`, which has a message from the layout before the resize.
    let ordering = load_whole(redis, "tickets", "tickets").await.ordering;
    let held_keys = json!([{"epoch": ordering.earlier_layouts[0].epoch, "keyHashes": "4zf4vw=="}]);
    assert_eq!(json!(ordering.key_watermark), json!({"epoch": ordering.layout.epoch, "heldKeys": held_keys}));

    // The member of the deleted group may read for the rest of its lease of 5 min.
    let recreated = load_whole(redis, "recreated", "recreated").await;
    assert!(recreated.grants_from.unwrap() > recreated.created_at.plus(240_000));

    for stream in ["clicks", "refunds", "jobs", "redriven", "purged", "damaged"] {
        assert_eq!(load_whole(redis, stream, stream).await.shard_count, 1, "{stream}");
    }
}

fn only_migration(group: &Group) -> &Migration {
    assert_eq!(group.migrations.len(), 1, "{group:?}");
    group.migrations.values().next().unwrap()
}

/// Returns the ended and the running migration of a group that has one of each.
fn ended_and_running(group: &Group) -> (&Migration, &Migration) {
    let mut migrations: Vec<&Migration> = group.migrations.values().collect();
    migrations.sort_by_key(|migration| migration.created_at);
    let [ended, running] = migrations[..] else { panic!("{migrations:?}") };
    assert_eq!(group.active_resharding_id.as_ref(), Some(&running.resharding_id));
    (ended, running)
}

async fn check_rollbacks(redis: &RedisServer) {
    let returns = load_whole(redis, "returns", "returns").await;
    let (ended, running) = ended_and_running(&returns);
    assert_eq!((ended.state, running.state), (MigrationState::RolledBack, MigrationState::RollingBack));
    assert_eq!(ended.retired, (1..2).into());
    assert_eq!(running.draining, Some((1..2).into()));
    assert_eq!(returns.ordering.layout, running.layouts.rollback);
    for migration in [ended, running] {
        assert!(migration.count_restored);
        assert_eq!(json!(migration.deprecated_after), "2020-01-01T01:00:00.000Z");
        assert_eq!(migration.rollback.as_ref().unwrap().reason, "upgrade test");
    }
}

async fn check_replaced_resize(redis: &RedisServer) {
    let reviews = load_whole(redis, "reviews", "reviews").await;
    let (replaced, running) = ended_and_running(&reviews);
    assert_eq!(replaced.replaced_by.as_ref(), Some(&running.resharding_id));
    assert_eq!((running.from_shard_count, running.to_shard_count), (2, 1));
    assert_eq!(running.draining, Some((1..3).into()));
}

/// Checks a correction that an unknown member has started during a handoff. A restore starts one of its own.
pub(super) async fn check_correction(redis: &RedisServer) {
    let payments = load_whole(redis, "payments", "payments").await;
    let correction = payments.metadata_correction.as_ref().unwrap();
    assert_eq!(correction.target_metadata_version, payments.metadata_version);
    assert_eq!(correction.observed_metadata_version.0, 900);
    assert_eq!(correction.parties_with_holds[0].member_id, "ahead");
    assert_eq!(payments.correction_initiators[0].member_id, "ahead");
    assert_eq!(payments.correction_penalty_until, Some(correction.requested_at.plus(600_000)));
    let [hold] = &payments.holds[..] else { panic!("{:?}", payments.holds) };
    assert_eq!((hold.shard_index, hold.cause), (1, HoldCause::LostWrites));

    let owner = &payments.members["owner"];
    assert_eq!(owner.current, (0..1).into());
    assert!(owner.granted[&1].revoked && owner.rebalance_deadline_at.is_some());
    assert_eq!((owner.revoking[&1].state, owner.revoking[&1].in_flight), (RevokingState::Draining, 3));
    assert_eq!(owner.lease.shard_progress[0].pending_count, 7);
    assert_eq!(payments.members["restarted"].superseded[0].instance_id, "first");
}

async fn check_orders(redis: &RedisServer) {
    let billing = load_whole(redis, "orders", "billing").await;
    let mail = load_whole(redis, "orders", "mail").await;
    for group in [&billing, &mail] {
        assert_eq!(group.controls.member_lease_ttl_ms, Some(45_000));
        assert_eq!(group.controls.rebalance_timeout_ms, Some(90_000));

        let resize = only_migration(group);
        assert_eq!(group.active_resharding_id.as_ref(), Some(&resize.resharding_id));
        assert_eq!((resize.from_shard_count, resize.to_shard_count), (4, 2));
        assert_eq!((resize.state, resize.retire), (MigrationState::Draining, Retire::Delete));
        assert_eq!((resize.requested_by.as_str(), resize.reason.as_str()), ("snapshot", "upgrade test"));

        let ordering = &group.ordering;
        assert_eq!((ordering.layout.previous_shard_count, ordering.layout.shard_count), (4, 2));
        assert_eq!(ordering.watermark, ordering.earlier_layouts[0].epoch, "the group is waiting");
    }

    assert_eq!(billing.members["billing-1"].termination, Some(Termination::Left));
    assert!(billing.controls.pauses.is_empty());
    let [pause] = &mail.controls.pauses[..] else { panic!("{:?}", mail.controls) };
    assert_eq!((&pause.shards, pause.until, pause.reason.as_deref()), (&None, None, Some("upgrade test")));
}

/// The last two members have joined after the group's last full write, and the eviction has followed.
async fn check_fleet(redis: &RedisServer) {
    let fleet = load_whole(redis, "fleet", "fleet").await;
    let members: BTreeSet<String> = fleet.members.keys().cloned().collect();
    assert_eq!(members, (100..230).map(|number| format!("m{number}")).collect());
    assert_eq!(fleet.live_members().count(), 129);
    assert_eq!(fleet.members["m100"].termination, Some(Termination::Evicted));
    assert_eq!(fleet.members["m229"].instance_id.as_deref(), Some("first"));
    assert_eq!(fleet.members["m229"].lease.member_lease_ttl_ms, 300_000);

    let holds = fleet.holds.iter().filter(|hold| hold.cause == HoldCause::Evicted);
    let holds: Vec<_> = holds.map(|hold| (hold.shard_index, hold.member_id.as_str())).collect();
    assert_eq!(holds, [(0, "m100"), (1, "m100"), (2, "m100"), (3, "m100")]);

    let [pause] = &fleet.controls.pauses[..] else { panic!("{:?}", fleet.controls) };
    assert_eq!(pause.shards, Some((3..4).into()));
    assert_eq!(pause.until.unwrap().as_millis() - pause.since.as_millis(), 3_600_000);
}
