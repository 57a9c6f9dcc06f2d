//! Caching and concurrency limits of stream queries.

use futures_util::future::join_all;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::{EntryId, SortOrder};

use crate::tests::*;
use crate::{Coordinator, MessagesQuery};

const QUERY: MessagesQuery = MessagesQuery {
    shard_index: 0,
    lowest: EntryId::MIN,
    highest: EntryId::MAX,
    order: SortOrder::Asc,
    limit: 10,
};

async fn run_all_queries(coordinator: &Coordinator, group: &GroupKey) {
    coordinator.reader().offsets(group).await.unwrap();
    coordinator.reader().messages(group, &QUERY).await.unwrap();
    coordinator.reader().history(group, None, 10).await.unwrap();
}

const CALLS: [&str; 3] = ["shard_views", "messages", "history"];

#[test]
fn limits_concurrent_queries() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store_with(TIMEOUT));
        let coordinator = start(long_lease("a"), &store);
        let groups: Vec<GroupKey> = (0..9).map(|number| key(&format!("s{number}"), "billing")).collect();
        for group in &groups {
            create(&coordinator, group, 1).await;
        }
        let by_creations = store.calls("shard_views");
        let views = || store.calls("shard_views") - by_creations;
        store.block("shard_views");
        let queries = join_all(groups.iter().map(|group| coordinator.reader().offsets(group)));
        let release = async {
            eventually("four queries are running", || async { views() >= 4 }).await;
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            assert_eq!(views(), 4);
            store.unblock("shard_views");
        };
        let (responses, ()) = tokio::join!(queries, release);
        assert!(responses.iter().all(Result::is_ok));
        assert_eq!(views(), 9);
    });
}

#[test]
fn times_out_when_overloaded_and_does_not_cache_errors() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store_with(TIMEOUT));
        let coordinator = start(long_lease("a"), &store);
        let groups: Vec<GroupKey> = (0..5).map(|number| key(&format!("s{number}"), "billing")).collect();
        for group in &groups {
            create(&coordinator, group, 1).await;
        }
        store.block("history");
        let queries = groups[..4].iter().map(|group| coordinator.reader().history(group, None, 10));
        let late = async {
            eventually("four queries are running", || async { store.calls("history") >= 4 }).await;
            let rejected = coordinator.reader().history(&groups[4], None, 10).await;
            assert_eq!(code(rejected), "COORDINATOR_OVERLOADED");
            store.unblock("history");
        };
        let (responses, ()) = tokio::join!(join_all(queries), late);
        assert!(responses.iter().all(Result::is_ok));

        store.fail_next("history", Fault::NotSent);
        assert_eq!(code(coordinator.reader().history(&groups[4], None, 10).await), "REDIS_UNAVAILABLE");
        coordinator.reader().history(&groups[4], None, 10).await.unwrap();
    });
}

#[test]
fn shard_scan_stops_at_first_empty_window() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store_with(TIMEOUT));
        let mut settings = long_lease("a");
        settings.max_shard_count = 10_000;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let before = store.calls("existing_streams");
        let offsets = coordinator.reader().offsets(&orders()).await.unwrap();
        assert_eq!(offsets.shards.len(), 4);
        assert_eq!(store.calls("existing_streams") - before, 1);
    });
}

mod real_time {
    use super::*;

    #[test]
    fn caches_identical_queries() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store_with(TIMEOUT));
            let coordinator = start(long_lease("a"), &store);
            create(&coordinator, &orders(), 4).await;
            for call in CALLS {
                store.block(call);
            }
            let group = orders();
            let many = join_all((0..20).map(|_| run_all_queries(&coordinator, &group)));
            let release = async {
                for call in CALLS {
                    eventually("a query reaches the store", || async { store.calls(call) > 0 }).await;
                    store.unblock(call);
                }
            };
            tokio::join!(many, release);
            // Normally one call, but the cache may expire on a slow machine.
            for call in CALLS {
                assert!(store.calls(call) < 5, "{call}: {}", store.calls(call));
            }

            for _ in 0..20 {
                run_all_queries(&coordinator, &group).await;
            }
            for call in CALLS {
                assert!(store.calls(call) < 10, "{call}: {}", store.calls(call));
            }

            // Different parameters miss the cache.
            let messages = store.calls("messages");
            let histories = store.calls("history");
            coordinator.reader().messages(&group, &MessagesQuery { shard_index: 1, ..QUERY }).await.unwrap();
            coordinator.reader().history(&group, None, 11).await.unwrap();
            assert_eq!((store.calls("messages"), store.calls("history")), (messages + 1, histories + 1));

            // Cached results expire.
            let before = CALLS.map(|call| store.calls(call));
            eventually("the store is queried again", async || {
                run_all_queries(&coordinator, &group).await;
                CALLS.iter().zip(before).all(|(call, before)| store.calls(call) > before)
            })
            .await;
        });
    }
}
