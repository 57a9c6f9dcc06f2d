//! `redis.wait-replicas` when a commit's reply is lost, so its replication is unconfirmed.

use rsc_protocol::{MetadataVersion, Status};

use crate::tests::*;
use crate::{Coordinator, CoordinatorSettings};

fn replicated_settings(instance_id: &str) -> CoordinatorSettings {
    CoordinatorSettings { wait_replicas: 1, ..long_lease(instance_id) }
}

/// Sends a heartbeat and returns the numbers of assigned and pending shards.
async fn heartbeat(member: &mut MemberState, coordinator: &Coordinator) -> (usize, usize) {
    let response = member.heartbeat(coordinator, &orders()).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    (response.assignment.assigned_shards.len(), response.assignment.pending_shards.len())
}

/// Starts a replica of `server` and waits for its initial sync.
async fn with_replica(server: &RedisServer) -> RedisServer {
    server.exec(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start();
    let _: String = replica.run(redis::cmd("REPLICAOF").arg("127.0.0.1").arg(server.port()));
    eventually("the replica is online", async || {
        let info: String = server.run(redis::cmd("INFO").arg("replication"));
        info.contains("state=online")
    })
    .await;
    server.write_replicated(&["SET", "synchronized", "1"], 1);
    replica
}

/// Creates the group, which needs a replica, and then stops that replica.
async fn create_and_lose_replica(coordinator: &Coordinator, server: &RedisServer) {
    let replica = with_replica(server).await;
    create(coordinator, &orders(), 4).await;
    replica.kill();
}

mod real_time {
    use super::*;

    #[test]
    fn withholds_grants_after_unknown_outcome() {
        with_real_clock(async {
            for fault in [Fault::ReplyLost, Fault::RequestLost] {
                let server = RedisServer::start();
                let store = FaultyStore::new(server.replicated_store());
                let coordinator = start(replicated_settings("a"), &store);
                create_and_lose_replica(&coordinator, &server).await;
                let mut member = MemberState::new("m1");
                store.fail_next("commit_replicated", fault);
                assert_eq!(
                    heartbeat(&mut member, &coordinator).await,
                    (0, 4),
                    "{fault:?}: grants are withheld"
                );
                assert!(store.all_faults_fired(), "{fault:?}");
                let after = stored_group(&coordinator, &orders()).await;
                assert_eq!(
                    after.metadata_version,
                    MetadataVersion(2),
                    "{fault:?}: one creation and one join"
                );
                assert_eq!(
                    server.versions(&orders()),
                    (1..=after.metadata_version.0).collect::<Vec<_>>(),
                    "{fault:?}"
                );
                assert_eq!(
                    coordinator.queries().actor(&orders()).await.unwrap().unknown_outcomes,
                    1,
                    "{fault:?}"
                );

                // The next transaction waits for replicas and reports the shortfall.
                assert_eq!(heartbeat(&mut member, &coordinator).await, (0, 4), "{fault:?}");
                assert_eq!(coordinator.health().unreplicated_groups(), 1, "{fault:?}");
                let later = stored_group(&coordinator, &orders()).await;
                assert_eq!(
                    server.versions(&orders()),
                    (1..=later.metadata_version.0).collect::<Vec<_>>(),
                    "{fault:?}"
                );

                let _replica = with_replica(&server).await;
                eventually("the shards are granted", async || {
                    heartbeat(&mut member, &coordinator).await == (4, 0)
                })
                .await;
                assert_eq!(coordinator.health().unreplicated_groups(), 0, "{fault:?}");
            }
        });
    }

    #[test]
    fn peer_also_withholds_unreplicated_grants() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.replicated_store());
            let one = start(replicated_settings("a"), &store);
            let other = start(replicated_settings("b"), &FaultyStore::new(server.replicated_store()));
            create_and_lose_replica(&one, &server).await;
            let mut first = MemberState::new("m1");
            let mut second = MemberState::new("m2");
            store.fail_next("commit_replicated", Fault::ReplyLost);
            store.block("lost");
            let joining = {
                let one = one.clone();
                tokio::task::spawn_local(async move { (heartbeat(&mut first, &one).await, first) })
            };
            eventually("the commit's reply is lost", async || store.calls("lost") == 1).await;
            // Before the first instance reloads, a second member joins through the peer.
            let (assigned, pending) = heartbeat(&mut second, &other).await;
            assert_eq!((assigned, pending > 0), (0, true));
            store.unblock("lost");
            let (reported, mut first) = joining.await.unwrap();
            assert_eq!(reported.0, 0, "grants are withheld");
            for _ in 0..3 {
                for (member, coordinator) in [(&mut first, &other), (&mut second, &one)] {
                    assert_eq!(heartbeat(member, coordinator).await.0, 0);
                }
            }
            for coordinator in [&one, &other] {
                assert_eq!(coordinator.health().unreplicated_groups(), 1);
            }
            let group = stored_group(&one, &orders()).await;
            assert_eq!(
                server.versions(&orders()),
                (1..=group.metadata_version.0).collect::<Vec<_>>(),
                "each transition once"
            );

            let _replica = with_replica(&server).await;
            eventually("both read their shards", async || {
                heartbeat(&mut first, &one).await;
                heartbeat(&mut second, &other).await;
                first.owned.len() == 2 && second.owned.len() == 2
            })
            .await;
            assert!(first.owned.is_disjoint(&second.owned));
            let group = stored_group(&one, &orders()).await;
            assert_eq!(server.versions(&orders()), (1..=group.metadata_version.0).collect::<Vec<_>>());
        });
    }
}
