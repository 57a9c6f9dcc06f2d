//! The store on Redis Sentinel: master discovery and failover.

use std::assert_matches;
use std::time::Duration;

use crate::support::stores::{METADATA, settings};
use crate::support::{commit_until_applied, create_group, eventually, full_write, group, lock_and_load};
use rsc_store::{
    HealthCheck, LockResult, MetadataStore, RedisMode, RedisSettings, RedisStore, StoreError, WriteOutcome,
};
use rsc_testkit::{RedisSentinel, SentinelSettings};

/// Sentinel settings with generous timeouts.
fn sentinel_settings(redis: &RedisSentinel) -> RedisSettings {
    let mut settings = settings(String::new());
    settings.connection.mode = RedisMode::Sentinel { master: redis.name().to_owned() };
    settings.connection.urls = redis.sentinel_urls();
    settings.connection.password = redis.password().map(str::to_owned);
    settings
}

fn stored_revision(redis: &RedisSentinel, server: usize) -> u64 {
    redis.server(server).query(&["HGET", METADATA, "revision"])
}

#[tokio::test]
async fn selects_database_of_sentinel_url_on_the_master() {
    let redis = RedisSentinel::start();
    let mut settings = sentinel_settings(&redis);
    settings.connection.urls.iter_mut().for_each(|url| url.push_str("/3"));
    create_group(&RedisStore::new(&settings).unwrap(), &group("orders")).await;
    let keyspace = redis.server(redis.master()).info("keyspace").unwrap();
    assert_eq!(keyspace.keys().collect::<Vec<_>>(), ["db3"]);
}

#[tokio::test]
async fn unreachable_master_suggests_node_mappings() {
    let redis = RedisSentinel::start();
    redis.servers().for_each(|server| redis.kill(server));
    let mut settings = sentinel_settings(&redis);
    settings.connection.connect_timeout = Duration::from_secs(2);
    let error = RedisStore::new(&settings).unwrap().preflight().await.unwrap_err();
    let address = redis.server_urls()[0].trim_start_matches("redis://").to_owned();
    assert_matches!(&error, StoreError::Unavailable(text) if text.to_string().contains("redis.node-mappings")
            && text.to_string().contains(&format!("the master announced as {address}")));
    // The hint does not apply when no sentinel replies.
    redis.sentinels().for_each(|sentinel| redis.sentinel(sentinel).kill());
    let error = RedisStore::new(&settings).unwrap().preflight().await.unwrap_err();
    assert_matches!(&error, StoreError::Unavailable(text) if !text.to_string().contains("redis.node-mappings"));
}

#[tokio::test]
async fn follows_failovers() {
    let settings = SentinelSettings { password: Some("s3cret".into()), ..Default::default() };
    let redis = RedisSentinel::start_with(settings);
    let mut settings = sentinel_settings(&redis);
    // Detect a hung master quickly.
    settings.command_timeout = Duration::from_secs(2);
    let store = RedisStore::new(&settings).unwrap();
    store.preflight().await.unwrap();
    create_group(&store, &group("orders")).await;
    redis.server(0).write_replicated(&["SET", "x", "y"], 2);

    redis.kill(0);
    let second = redis.wait_for_promotion(0);
    commit_until_applied(&store, &group("orders"), 2).await;
    assert_eq!(stored_revision(&redis, second), 2);
    redis.restart_as_replica(0);
    redis.wait_until_healthy();

    // Fail over while the master is paused. It accepts writes after resuming, until it is demoted.
    redis.pause(second);
    let third = redis.wait_for_promotion(second);
    redis.resume(second);
    let revision = std::cell::Cell::new(2);
    eventually("commits go to the new master", || async {
        revision.set(revision.get() + 1);
        commit_until_applied(&store, &group("orders"), revision.get()).await;
        stored_revision(&redis, third) == revision.get()
    })
    .await;
    // The sentinels would take ten seconds to demote the old master.
    redis.server(second).exec(&["REPLICAOF", "127.0.0.1", &redis.server(third).port().to_string()]);
    redis.wait_until_healthy();

    // Fail over manually with all servers up.
    let fourth = redis.fail_over();
    eventually("commits go to the newest master", || async {
        revision.set(revision.get() + 1);
        commit_until_applied(&store, &group("orders"), revision.get()).await;
        stored_revision(&redis, fourth) == revision.get()
    })
    .await;
}

#[tokio::test]
async fn outvotes_stale_sentinel() {
    let redis = RedisSentinel::start();
    // The first sentinel misses the failover and keeps reporting the old master.
    redis.pause(0);
    redis.sentinel(0).pause();
    let second = redis.wait_for_promotion(0);
    let store = RedisStore::new(&sentinel_settings(&redis)).unwrap();
    redis.resume(0);
    redis.sentinel(0).resume();
    create_group(&store, &group("orders")).await;
    assert_eq!(stored_revision(&redis, second), 1);
}

#[tokio::test]
async fn without_a_majority_uses_the_master_only_while_it_has_all_replicas() {
    let redis = RedisSentinel::start();
    let mut settings = sentinel_settings(&redis);
    settings.connection.connect_timeout = Duration::from_secs(2);
    redis.sentinel(1).kill();
    redis.sentinel(2).kill();
    let store = RedisStore::new(&settings).unwrap();
    eventually("the store connects", || async { store.ping().await.is_ok() }).await;

    // As in a partition, the replica is silent but its connection stays open.
    redis.pause(2);
    let is_distrusted = |error: StoreError| error.to_string().contains("no majority of the 3 sentinels");
    eventually("the store stops", || async { store.ping().await.is_err_and(is_distrusted) }).await;

    // The store remembers the master and the number of replicas.
    redis.sentinel(0).kill();
    redis.resume(2);
    eventually("the store resumes", || async { store.ping().await.is_ok() }).await;
}

#[tokio::test]
async fn distinguishes_misconfiguration_from_outage() {
    let redis =
        RedisSentinel::start_with(SentinelSettings { password: Some("s3cret".into()), ..Default::default() });
    let good = sentinel_settings(&redis);
    let check = async |change: &dyn Fn(&mut RedisSettings)| {
        let mut settings = good.clone();
        change(&mut settings);
        RedisStore::new(&settings).unwrap().preflight().await
    };
    let assert_misconfigured = |result: Result<(), StoreError>, parts: &[&str]| match result {
        Err(StoreError::Misconfigured(text)) => {
            assert!(parts.iter().all(|word| text.to_string().contains(word)), "{text}");
            assert!(!text.to_string().contains("s3cret") && !text.to_string().contains("bad-pass"), "{text}");
        }
        other => panic!("{parts:?}: {other:?}"),
    };
    check(&|_| {}).await.unwrap();
    let other_name = RedisMode::Sentinel { master: "no-such-master".into() };
    assert_misconfigured(
        check(&|settings| settings.connection.mode.clone_from(&other_name)).await,
        &["no-such-master", "redis.sentinel-master"],
    );
    assert_misconfigured(
        check(&|settings| settings.connection.password = None).await,
        &["NOAUTH", "redis.password"],
    );
    assert_misconfigured(
        check(&|settings| settings.connection.password = Some("bad-pass".into())).await,
        &["wrong user or password", "redis.password"],
    );
    let servers = redis.server_urls();
    assert_misconfigured(check(&|settings| settings.connection.urls.clone_from(&servers)).await, &["NOAUTH"]);
    assert_misconfigured(
        check(&|settings| {
            settings.connection.mode = RedisMode::Standalone;
            settings.connection.urls.truncate(1);
            settings.connection.password = None;
        })
        .await,
        &["a sentinel server", "redis.mode"],
    );
    // One wrong address among good ones does not matter.
    check(&|settings| settings.connection.urls[0] = "redis://127.0.0.1:1".into()).await.unwrap();
    let away = check(&|settings| settings.connection.urls = vec!["redis://127.0.0.1:1".into()]).await;
    assert_matches!(away, Err(StoreError::Unavailable(_)));
}

#[tokio::test]
async fn detects_write_lost_in_failover() {
    let redis = RedisSentinel::start_with(SentinelSettings { replicas: 1, ..Default::default() });
    let store = RedisStore::new(&sentinel_settings(&redis)).unwrap();
    let group = group("orders");
    let version = create_group(&store, &group).await;
    redis.server(0).write_replicated(&["SET", "x", "y"], 1);
    redis.cut_replication();
    let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
    let acknowledged = store.commit(&group, &holder, &version, &full_write("{\"storeRevision\":2}", 2)).await;
    let WriteOutcome::Applied(lost) = acknowledged else { panic!("{acknowledged:?}") };
    redis.kill(0);
    redis.resume(1);
    redis.wait_for_promotion(0);
    eventually("the new master replies", || async { store.ping().await.is_ok() }).await;
    let (_, lock_result) = lock_and_load(&store, &group, Some(&lost)).await;
    let LockResult::Loaded { fields, .. } = lock_result else { panic!("{lock_result:?}") };
    assert_eq!(rsc_group_core::read_version(&fields).unwrap(), version);
}
