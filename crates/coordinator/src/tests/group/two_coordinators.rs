//! Routes heartbeats randomly to two coordinators. No shard may have two readers, and no transition
//! may be lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatEpoch, Status};

use crate::Coordinator;
use crate::tests::*;

const SHARDS: u32 = 24;

/// The reader of each shard, from the members' point of view.
#[derive(Default)]
struct Readers(Mutex<BTreeMap<u32, String>>);

impl Readers {
    fn stop(&self, member: &str, shards: impl IntoIterator<Item = u32>) {
        let mut readers = self.0.lock().unwrap();
        for shard in shards {
            assert_eq!(readers.remove(&shard).as_deref(), Some(member), "shard {shard}");
        }
    }

    fn begin(&self, member: &str, shards: impl IntoIterator<Item = u32>) {
        let mut readers = self.0.lock().unwrap();
        for shard in shards {
            let before = readers.insert(shard, member.to_owned());
            assert_eq!(before, None, "shard {shard} has a reader and was given to {member}");
        }
    }
}

/// Sends heartbeats to random coordinators, occasionally leaving or rejoining.
async fn run_member(
    coordinators: Vec<Coordinator>,
    readers: Arc<Readers>,
    id: String,
    seed: u64,
    heartbeats: usize,
) -> MemberState {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut member = MemberState::new(&id);
    for _ in 0..heartbeats {
        if member.epoch > HeartbeatEpoch::JOIN && rng.random_bool(0.03) {
            readers.stop(&id, std::mem::take(&mut member.owned));
            member.draining.clear();
            member.epoch = if rng.random_bool(0.5) { HeartbeatEpoch::LEAVE } else { HeartbeatEpoch::JOIN };
        }
        let coordinator = &coordinators[rng.random_range(0..coordinators.len())];
        let before = member.clone();
        let mut request = member.request();
        // Some heartbeats use long polling.
        request.wait_ms = rng.random_bool(0.3).then_some(rng.random_range(1..30));
        let Ok(response) = coordinator.heartbeat(&orders(), &id, request).await else { continue };
        if before.epoch == HeartbeatEpoch::LEAVE {
            if response.status == Status::Ok {
                member.epoch = HeartbeatEpoch::JOIN;
            }
            continue;
        }
        let new = member.apply(&response);
        readers.stop(&id, before.owned.difference(&member.owned).copied());
        readers.begin(&id, new);
        tokio::task::yield_now().await;
    }
    member
}

/// Runs the members, then checks that the history has every version once, in order.
async fn churn(
    server: &RedisServer,
    coordinators: &[Coordinator],
    readers: &Arc<Readers>,
    members: usize,
    heartbeats: usize,
) -> Vec<MemberState> {
    let tasks = (0..members).map(|n| {
        let coordinators = coordinators.to_vec();
        let readers = readers.clone();
        tokio::task::spawn_local(run_member(coordinators, readers, format!("m{n:02}"), n as u64, heartbeats))
    });
    let members = join_all(tasks).await.into_iter().map(Result::unwrap).collect();
    let versions = server.versions(&orders());
    let group = stored_group(&coordinators[0], &orders()).await;
    assert_eq!(versions, (1..=group.metadata_version.0).collect::<Vec<_>>());
    members
}

/// Sends heartbeats from all members until the group is stable.
async fn converge(coordinators: &[Coordinator], readers: &Readers, mut members: Vec<MemberState>) {
    for round in 0.. {
        assert!(round < 100, "does not become stable: {:?}", stored_group(&coordinators[0], &orders()).await);
        for (at, member) in members.iter_mut().enumerate() {
            if member.epoch < HeartbeatEpoch::JOIN {
                member.epoch = HeartbeatEpoch::JOIN;
            }
            let before = member.owned.clone();
            let coordinator = &coordinators[at % coordinators.len()];
            let response = member.heartbeat(coordinator, &orders()).await.unwrap();
            let stopped: Vec<u32> = before.difference(&member.owned).copied().collect();
            readers.stop(&member.id, stopped);
            if response.status == Status::Ok {
                readers.begin(&member.id, member.owned.difference(&before).copied());
            }
        }
        if stored_group(&coordinators[0], &orders()).await.state == GroupState::Stable {
            break;
        }
    }
    assert_eq!(readers.0.lock().unwrap().len(), SHARDS as usize, "every shard is read");
}

#[test]
fn random_routing_keeps_ownership_exclusive() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinators = [start(long_lease("a"), &server.store()), start(long_lease("b"), &server.store())];
        create(&coordinators[0], &orders(), SHARDS).await;
        let readers = Arc::new(Readers::default());
        let members = churn(&server, &coordinators, &readers, 12, 80).await;
        converge(&coordinators, &readers, members).await;
        for coordinator in &coordinators {
            assert!(
                coordinator.queries().actor(&orders()).await.unwrap().transactions > 10,
                "both instances served requests"
            );
        }
    });
}

#[test]
fn random_routing_survives_lost_replies() {
    with_real_clock(async {
        let server = RedisServer::start();
        let stores = [FaultyStore::new(server.store()), FaultyStore::new(server.store())];
        let coordinators = [start(long_lease("a"), &stores[0]), start(long_lease("b"), &stores[1])];
        create(&coordinators[0], &orders(), SHARDS).await;
        let mut rng = StdRng::seed_from_u64(7);
        for store in &stores {
            for _ in 0..200 {
                let fault = match rng.random_range(0..10) {
                    0 => Fault::ReplyLost,
                    1 => Fault::RequestLost,
                    2 => Fault::NotSent,
                    _ => Fault::Pass,
                };
                store.fail_next("commit", fault);
                let fault = match rng.random_range(0..20) {
                    0 => Fault::ReplyLost,
                    1 => Fault::RequestLost,
                    _ => Fault::Pass,
                };
                store.fail_next("lock_and_load", fault);
            }
        }
        let readers = Arc::new(Readers::default());
        let members = churn(&server, &coordinators, &readers, 8, 60).await;
        for store in &stores {
            store.clear_faults();
        }
        converge(&coordinators, &readers, members).await;
        let unknown = join_all(coordinators.iter().map(|coordinator| async {
            coordinator.queries().actor(&orders()).await.unwrap().unknown_outcomes
        }))
        .await;
        assert!(unknown.iter().sum::<u64>() > 5, "{unknown:?} unknown outcomes");
    });
}
