//! Legacy and current clients in the same group.

use std::collections::BTreeSet;

use crate::support::LegacyClient;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_testkit::{
    Api, Consumer, ConsumerFactory, Daemon, LoadBalancer, RedisServer, group_path, wait_until,
};

const LEASE_MS: u64 = 1_500;
const SHARDS: usize = 12;

fn start(daemon: &Daemon, group: &GroupKey, id: &str) -> LegacyClient {
    LegacyClient::start(&daemon.url(), group, id, LEASE_MS as f64 / 1_000.0)
}

/// Waits until the group is `STABLE` and its shards are spread evenly across exactly these members.
async fn settle(api: &Api, group: &GroupKey, legacy: &[&LegacyClient], current: &[&Consumer]) {
    wait_until("the shards are balanced", async || {
        let response = api.get(&group_path(group)).await;
        if !response.status.is_success() {
            return false;
        }
        let view: GroupResponse = response.parse();
        let mut shares: Vec<BTreeSet<u32>> = legacy.iter().map(|client| client.settled_shards()).collect();
        shares.extend(current.iter().map(|client| client.stats().reading));
        let read: BTreeSet<u32> = shares.iter().flatten().copied().collect();
        let even = SHARDS / shares.len()..=SHARDS.div_ceil(shares.len());
        view.state == GroupState::Stable
            && view.live_members == shares.len()
            && current.iter().all(|client| client.stats().settled)
            && shares.iter().all(|share| even.contains(&share.len()))
            && shares.iter().map(BTreeSet::len).sum::<usize>() == SHARDS
            && read.len() == SHARDS
    })
    .await;
}

#[tokio::test]
async fn mixed_clients_never_share_a_shard() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(LEASE_MS, 3_000).start();
    let api = daemon.api();
    let group = api.create_stream("orders", SHARDS as u32).await;
    let factory = ConsumerFactory::new(&group, &LoadBalancer::new(&[&api]));

    let mut legacy = ["o0", "o1", "o2"].map(|id| start(&daemon, &group, id));
    let m0 = factory.start("m0");
    let m1 = factory.start("m1");
    settle(&api, &group, &[&legacy[0], &legacy[1], &legacy[2]], &[&m0, &m1]).await;

    legacy[1].kill();
    settle(&api, &group, &[&legacy[0], &legacy[2]], &[&m0, &m1]).await;

    let late = start(&daemon, &group, "o3");
    let m2 = factory.start("m2");
    settle(&api, &group, &[&legacy[0], &legacy[2], &late], &[&m0, &m1, &m2]).await;

    assert_eq!(legacy[0].leave().code(), Some(0));
    settle(&api, &group, &[&legacy[2], &late], &[&m0, &m1, &m2]).await;

    m0.crash().await;
    // Reuse the id of the killed client.
    let again = start(&daemon, &group, "o1");
    settle(&api, &group, &[&legacy[2], &late, &again], &[&m1, &m2]).await;

    m1.leave().await;
    m2.leave().await;
    let [o0, o1, o2] = legacy;
    for mut client in [o2, late, again] {
        assert_eq!(client.leave().code(), Some(0));
        client.record_in(&factory.journal);
    }
    o0.record_in(&factory.journal);
    o1.record_in(&factory.journal);
    factory.journal.expect_no_overlap();
    wait_until("the group is empty", async || api.group(&group).await.state == GroupState::Empty).await;
}
