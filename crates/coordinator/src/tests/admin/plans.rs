//! Tests which changes outdate a plan (protocol: "Confirming a plan").

use std::fmt::Debug;

use rsc_protocol::ErrorCode;
use rsc_protocol::controls::PauseRequest;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::plan::{Confirmation, PLAN_LIFETIME_MS, PlanLimit};
use rsc_store::{PendingMessages, StreamDeletion, StreamMetadata, StreamSettings};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::ControlRequest;
use crate::tests::*;

const DEAD_LETTERS: &str = "orders:billing:dlq";

/// Returns the request with `body` and the fields for the audit log.
fn unplanned<T: DeserializeOwned>(body: &Value) -> T {
    let mut body = body.clone();
    body["requestedBy"] = "ada".into();
    body["reason"] = "a test".into();
    serde_json::from_value(body).unwrap()
}

fn dry_run<T: DeserializeOwned>(body: &Value) -> T {
    let mut body = body.clone();
    body["dryRun"] = true.into();
    unplanned(&body)
}

fn confirming<T: DeserializeOwned>(body: &Value, plan: &PlanLimit) -> T {
    let mut body = body.clone();
    body["plan"] = json!(plan);
    unplanned(&body)
}

fn plan_in(confirm_with: Option<Box<Confirmation>>) -> PlanLimit {
    confirm_with.unwrap().plan.unwrap()
}

/// Returns `plan` as if its dry run had been longer ago than a plan's lifetime.
fn aged(plan: &PlanLimit) -> PlanLimit {
    let mut plan = plan.clone();
    plan.state.read_at = plan.state.read_at.plus(-PLAN_LIFETIME_MS.cast_signed() - 1_000);
    plan
}

#[track_caller]
fn assert_outdated<T: Debug>(result: Result<T, CoordinatorError>, cause: &str) {
    let error = result.unwrap_err();
    assert!(error.code == ErrorCode::PlanOutdated && error.to_string().contains(cause), "{error}");
}

/// Returns the stream `orders` with one shard, whose message has just arrived and is pending, and its ID.
async fn stream_with_traffic() -> (RedisServer, Coordinator, String) {
    let server = RedisServer::start();
    let coordinator = start(long_lease("a"), &server.store());
    create(&coordinator, &orders(), 1).await;
    let id: String = server.query(&["XADD", "orders:0", "*", "n", "1"]);
    server.exec(&["XREADGROUP", "GROUP", "billing", "c", "STREAMS", "orders:0", ">"]);
    (server, coordinator, id)
}

fn add_dead_letter(server: &RedisServer, error: &str) -> String {
    server.query(&["XADD", DEAD_LETTERS, "*", "rsc-stream", "orders:0", "rsc-error", error])
}

#[test]
fn group_deletion_with_traffic_is_outdated_by_its_age_a_redrive_or_a_seek() {
    with_real_clock(async {
        let (server, coordinator, _) = stream_with_traffic().await;
        let groups = coordinator.groups();
        let group = orders();
        let body = json!({"fromRedis": true});
        let redriven = add_dead_letter(&server, "timeout");
        let plan = plan_in(groups.delete(&group, dry_run(&body)).await.unwrap().confirm_with);
        assert_outdated(groups.delete(&group, confirming(&body, &aged(&plan))).await, "has expired");

        // The number of dead letters stays the same.
        server.exec(&["XDEL", DEAD_LETTERS, &redriven]);
        add_dead_letter(&server, "timeout");
        assert_outdated(groups.delete(&group, confirming(&body, &plan)).await, "a redrive or purge");

        let plan = plan_in(groups.delete(&group, dry_run(&body)).await.unwrap().confirm_with);
        groups.control(&group, ControlRequest::Seek(unplanned(&json!({"to": "earliest"})))).await.unwrap();
        assert_outdated(groups.delete(&group, confirming(&body, &plan)).await, "has changed");
    });
}

#[test]
fn stream_deletion_with_traffic_is_outdated_by_its_age_or_a_skip() {
    with_real_clock(async {
        let (server, coordinator, id) = stream_with_traffic().await;
        let data = coordinator.data();
        let body = json!({"deleteData": true});
        let plan = plan_in(data.delete_stream("orders", dry_run(&body)).await.unwrap().confirm_with);
        assert_outdated(data.delete_stream("orders", confirming(&body, &aged(&plan))).await, "has expired");

        // The skip waits for an owner.
        data.skip(&orders(), unplanned(&json!({"shardIndex": 0, "id": id}))).await.unwrap();
        assert_outdated(data.delete_stream("orders", confirming(&body, &plan)).await, "a skip");

        // An owner carries it out.
        add_dead_letter(&server, "skipped by ada: timeout");
        server.exec(&["XACK", "orders:0", "billing", &id]);
        assert_outdated(data.delete_stream("orders", confirming(&body, &plan)).await, "a skip");
    });
}

#[test]
fn traffic_heartbeats_and_retries_do_not_outdate_a_plan() {
    with_real_clock(async {
        let (server, coordinator, id) = stream_with_traffic().await;
        let data = coordinator.data();
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        add_dead_letter(&server, "skipped by ada");
        let body = json!({"deleteData": true, "force": true});
        let plan = plan_in(data.delete_stream("orders", dry_run(&body)).await.unwrap().confirm_with);

        MemberState::new("m2").heartbeat_ok(&coordinator, &orders()).await;
        server.exec(&["XADD", "orders:0", "*", "n", "2"]);
        let retry = KeyRequest::Retry { id: id.parse().unwrap(), attempts: 1 };
        server.store().add_requests(&orders(), 0, &[retry], 1_024).await.unwrap();
        add_dead_letter(&server, "timeout");

        let deleted = data.delete_stream("orders", confirming(&body, &plan)).await.unwrap();
        assert_eq!((deleted.messages, deleted.dead_letters), (2, 2));
    });
}

#[test]
fn pause_is_outdated_by_another_pause_but_not_by_its_age_its_own_effect_or_a_pause_that_runs_out() {
    with_paused_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        let groups = coordinator.groups();
        let group = orders();
        create(&coordinator, &group, 1).await;
        let pause =
            async |request: PauseRequest| groups.control(&group, ControlRequest::Pause(request)).await;
        let body = json!({"durationMs": 5_000});
        let plan = plan_in(pause(dry_run(&body)).await.unwrap().1.confirm_with);
        pause(unplanned(&json!({}))).await.unwrap();
        assert_outdated(pause(confirming(&body, &plan)).await, "has changed");

        let plan = aged(&plan_in(pause(dry_run(&body)).await.unwrap().1.confirm_with));
        let (_, first) = pause(confirming(&body, &plan)).await.unwrap();
        // The reply was lost.
        sleep(Duration::from_secs(1)).await;
        let (_, repeated) = pause(confirming(&body, &plan)).await.unwrap();
        assert!(repeated.is_unchanged);
        assert_eq!(groups.controls(&group).await.unwrap().controls, first.controls);

        // A new plan extends the pause, which outdates an older one. Its end does not.
        let longer = json!({"durationMs": 60_000});
        let before_extension = plan_in(pause(dry_run(&longer)).await.unwrap().1.confirm_with);
        let extension = plan_in(pause(dry_run(&body)).await.unwrap().1.confirm_with);
        assert!(!pause(confirming(&body, &extension)).await.unwrap().1.is_unchanged);
        assert_outdated(pause(confirming(&longer, &before_extension)).await, "has changed");
        let before_end = plan_in(pause(dry_run(&longer)).await.unwrap().1.confirm_with);
        sleep(Duration::from_secs(6)).await;
        pause(confirming(&longer, &before_end)).await.unwrap();
    });
}

#[test]
fn confirmation_finishes_the_stream_deletion_that_it_has_begun() {
    with_paused_clock(async {
        let store = memory_store();
        let coordinator = start(long_lease("a"), &store);
        let data = coordinator.data();
        create(&coordinator, &orders(), 1).await;
        let body = json!({});
        let plan = plan_in(data.delete_stream("orders", dry_run(&body)).await.unwrap().confirm_with);

        // The first confirmation has stored the deletion and deleted the group.
        let deleted = coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        let groups = [("billing".to_owned(), Some(deleted.created_at))].into();
        let deletion = Some(StreamDeletion { groups, ..StreamDeletion::default() });
        let settings = StreamSettings { deletion, ..StreamSettings::default() };
        store.set_stream_settings("orders", Some(&settings)).await.unwrap();

        data.delete_stream("orders", confirming(&body, &plan)).await.unwrap();
        assert_eq!(store.stream_settings("orders").await.unwrap(), None);
    });
}

#[test]
fn plan_of_another_version_is_outdated() {
    with_paused_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        create(&coordinator, &orders(), 1).await;
        let request = unplanned(&json!({"plan": {"state": "0123456789abcdef"}}));
        assert_outdated(coordinator.groups().delete(&orders(), request).await, "another version");
    });
}
