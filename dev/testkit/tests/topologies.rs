//! Cleanup of the Redis fixtures. The store's tests exercise their failovers and slot migrations.

use rsc_testkit::{RedisSentinel, SentinelSettings};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn drop_kills_all_processes() {
    let redis = RedisSentinel::start_with(SentinelSettings { replicas: 1, ..Default::default() });
    let mut pids: Vec<u32> = redis.servers().map(|index| redis.server(index).pid()).collect();
    pids.extend(redis.sentinels().map(|index| redis.sentinel(index).pid()));
    // Include a paused process.
    redis.pause(1);
    let alive = |pid: &u32| std::path::Path::new(&format!("/proc/{pid}")).exists();
    assert!(pids.iter().all(alive));
    drop(redis);
    assert!(!pids.iter().any(alive));
}
