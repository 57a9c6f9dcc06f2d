//! Group and member series in `/metrics`.

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_testkit::{Api, Daemon, Member, RedisServer, Stream, group_path, heartbeat_until_stable, wait_until};
use serde_json::json;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns the series that start with `prefix`, as (name with labels, value).
async fn series(api: &Api, prefix: &str) -> Vec<(String, f64)> {
    let text = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let lines = text.lines().filter(|line| line.starts_with(prefix));
    lines
        .map(|line| line.rsplit_once(' ').unwrap())
        .map(|(name, value)| (name.to_owned(), value.parse().unwrap()))
        .collect()
}

/// Returns the value of one series, if it exists.
async fn value(api: &Api, name: &str, labels: &str) -> Option<f64> {
    let wanted = format!("{name}{{{labels}}}");
    series(api, name).await.into_iter().find(|(name, _)| *name == wanted).map(|(_, value)| value)
}

/// Waits for a value, because scrapes are cached for one second.
async fn expect(api: &Api, name: &str, labels: &str, expected: Option<f64>) {
    wait_until(&format!("{name}{{{labels}}} is {expected:?}"), async || {
        value(api, name, labels).await == expected
    })
    .await;
}

#[tokio::test]
async fn series_follow_group_and_member_lifecycle() {
    let redis = RedisServer::start();
    // The second instance receives no heartbeats but must report the same values.
    let (one, other) =
        (Daemon::redis(&redis).long_lease().start(), Daemon::redis(&redis).long_lease().start());
    let group = Stream::create(&one.api(), "orders", 4, &["billing"]).await.group().clone();
    let awkward = "a \"b\"\\c ü";
    let first = Member::new(&one.api(), &group, awkward);
    let mut members = [first];
    heartbeat_until_stable(&one.api(), &group, &mut members).await;
    let [mut first] = members;
    Member::new(&one.api(), &group, "other").heartbeat().await;
    first.heartbeat().await;
    let of_group = "group=\"billing\",stream=\"orders\"";
    let of_first = "group=\"billing\",member=\"a \\\"b\\\"\\\\c ü\"";
    for api in [one.api(), other.api()] {
        expect(&api, "rsc_group_members", &state(of_group, "ACTIVE"), Some(1.0)).await;
        expect(&api, "rsc_group_members", &state(of_group, "STARTING"), Some(1.0)).await;
        expect(&api, "rsc_group_state", &state(of_group, "RECONCILING"), Some(1.0)).await;
        expect(&api, "rsc_group_state", &state(of_group, "STABLE"), Some(0.0)).await;
        expect(&api, "rsc_group_shards", &state(of_group, "DRAINING"), Some(2.0)).await;
        expect(&api, "rsc_group_shards", &state(of_group, "OWNED"), Some(2.0)).await;
        expect(&api, "rsc_group_healthy", of_group, Some(1.0)).await;
        expect(&api, "rsc_group_routed_shards", of_group, Some(4.0)).await;
        expect(&api, "rsc_group_holds", &format!("cause=\"EVICTED\",{of_group}"), Some(0.0)).await;
        let revoking = format!("{of_first},state=\"REVOKING\",stream=\"orders\"");
        expect(&api, "rsc_member_shards", &revoking, Some(2.0)).await;
        let of_first = format!("{of_first},stream=\"orders\"");
        wait_until("the drain has an age", async || {
            value(&api, "rsc_member_drain_age_seconds", &of_first).await.unwrap() > 0.0
                && value(&api, "rsc_group_drain_age_seconds", of_group).await.unwrap() > 0.0
        })
        .await;
        assert!(value(&api, "rsc_group_drain_remaining_seconds", of_group).await.unwrap() > 0.0);
        let lease = value(&api, "rsc_member_lease_remaining_seconds", &of_first).await.unwrap();
        let silent = value(&api, "rsc_member_heartbeat_age_seconds", &of_first).await.unwrap();
        assert!(lease > 0.0 && silent >= 0.0 && lease + silent < 3_600.0, "{lease} {silent}");
        assert_eq!(api.metric("rsc_group_metrics_complete").await, 1.0);
    }
    let evict = json!({"requestedBy": "t", "reason": "r"});
    one.api().delete(&format!("{}/members/other", group_path(&group)), &evict).await.success();
    wait_until("the evicted member's series disappear", async || {
        !series(&other.api(), "rsc_member_").await.iter().any(|(name, _)| name.contains("other"))
    })
    .await;
    expect(&other.api(), "rsc_group_members", &state(of_group, "FENCED"), Some(1.0)).await;
    let delete = json!({"requestedBy": "t", "reason": "r", "force": true});
    one.api().delete(&group_path(&group), &delete).await.success();
    for prefix in ["rsc_group_", "rsc_member_"] {
        wait_until("the group's series disappear", async || {
            !series(&other.api(), prefix).await.iter().any(|(name, _)| name.contains("billing"))
        })
        .await;
    }
}

/// Inserts the `state` label in alphabetical order.
fn state(of_group: &str, state: &str) -> String {
    let (group, stream) = of_group.split_once(',').unwrap();
    format!("{group},state=\"{state}\",{stream}")
}

#[tokio::test]
async fn reports_corrupt_group_and_redis_outage() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let (fine, broken) = (api.create_stream("fine", 1).await, api.create_stream("broken", 1).await);
    let labels = |group: &GroupKey| format!("group=\"{0}\",stream=\"{0}\"", group.stream_prefix());
    redis.command::<i64>(&["HSET", &Keys::default().metadata(&broken), "aggregate", "{"]).await;
    expect(&api, "rsc_group_healthy", &labels(&broken), Some(0.0)).await;
    expect(&api, "rsc_group_epoch", &labels(&broken), None).await;
    expect(&api, "rsc_group_healthy", &labels(&fine), Some(1.0)).await;
    redis.command::<i64>(&["DEL", &Keys::default().metadata(&broken)]).await;
    expect(&api, "rsc_group_healthy", &labels(&broken), Some(0.0)).await;
    redis.kill();
    wait_until("the groups are left out", async || series(&api, "rsc_group_healthy").await.is_empty()).await;
    assert_eq!(api.metric("rsc_group_metrics_complete").await, 0.0);
    assert!(!series(&api, "rsc_http_requests_total").await.is_empty());
}

/// After a restart the group is known only from the index. The `RscGroupUnavailable` alert relies on
/// this.
#[tokio::test]
async fn missing_metadata_is_unhealthy_after_restart() {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let deleted = api.create_stream("gone", 1).await;
    let (one, other) = (GroupKey::new("a", "b:c").unwrap(), GroupKey::new("a:b", "c").unwrap());
    api.create_group(&one, 1).await;
    // A running actor identifies which of the two names owns the key.
    Member::new(&api, &one, "m").heartbeat().await;
    for group in [&deleted, &one] {
        redis.command::<i64>(&["DEL", &Keys::default().metadata(group)]).await;
    }
    let labels = |group: &GroupKey| {
        format!("group=\"{}\",stream=\"{}\"", group.consumer_group(), group.stream_prefix())
    };
    expect(&api, "rsc_group_healthy", &labels(&deleted), Some(0.0)).await;
    expect(&api, "rsc_group_healthy", &labels(&one), Some(0.0)).await;
    expect(&api, "rsc_group_healthy", &labels(&other), None).await;
    daemon.kill();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    expect(&api, "rsc_group_healthy", &labels(&deleted), Some(0.0)).await;
    // The index entry alone is ambiguous, so both names are reported.
    expect(&api, "rsc_group_healthy", &labels(&one), Some(0.0)).await;
    expect(&api, "rsc_group_healthy", &labels(&other), Some(0.0)).await;
}

#[tokio::test]
async fn every_metric_has_help_text() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    Member::new(&api, &group, "m").heartbeat().await;
    expect(&api, "rsc_group_healthy", "group=\"orders\",stream=\"orders\"", Some(1.0)).await;
    let text = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let of = |line: &str| {
        let found: Vec<_> = text.lines().filter_map(|it| it.strip_prefix(line)).collect();
        found.into_iter().map(|it| it.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let (typed, helped) = (of("# TYPE "), of("# HELP "));
    assert!(typed.len() > 40, "{typed:?}");
    let bare: Vec<_> = typed.iter().filter(|name| !helped.contains(name)).collect();
    assert!(bare.is_empty(), "{bare:?}");
    // Also lint with promtool if available; `scripts/check-rules` installs it.
    let Some(promtool) = promtool() else { return };
    let mut lint = Command::new(promtool);
    let mut lint =
        lint.args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    lint.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = lint.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// `promtool`, if it is on the PATH or was unpacked beside the build.
fn promtool() -> Option<PathBuf> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join(target).join("tools");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = std::env::split_paths(&path).chain([tools]).map(|place| place.join("promtool"));
    places.find(|place| place.is_file())
}
