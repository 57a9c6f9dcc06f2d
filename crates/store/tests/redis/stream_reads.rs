//! Monitoring reads of shard streams.

use std::assert_matches;

use crate::support::stores::store;
use rsc_group_core::ShardSet;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::resize::BlockReason;
use rsc_store::{
    HealthCheck, MessagePage, MessageRange, RedisStore, ShardView, StoreError, StreamAdmin, StreamReads,
    StreamView, Undelivered,
};
use rsc_testkit::RedisServer;

const KEY: &str = "orders:0";

fn id(text: &str) -> EntryId {
    text.parse().unwrap()
}

fn run(server: &RedisServer, command: &str) {
    server.exec(&command.split(' ').collect::<Vec<_>>());
}

async fn view(store: &RedisStore, check_drain: bool) -> ShardView {
    let shards = ShardSet::from([0]);
    let check_drain = if check_drain { shards.clone() } else { ShardSet::new() };
    store.shard_views("orders", "billing", &shards, &check_drain).await.unwrap().remove(&0).unwrap()
}

async fn stream(store: &RedisStore, check_drain: bool) -> StreamView {
    match view(store, check_drain).await {
        ShardView::Stream(view) => *view,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn describes_stream_and_groups() {
    let server = RedisServer::start();
    let store = store(server.url());
    store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
    let empty = stream(&store, true).await;
    assert_eq!((empty.length, empty.first_id, empty.last_id), (0, None, None));
    assert_eq!((empty.last_generated_id, &empty.backlog), (EntryId::MIN, &vec![]));

    for entry in 1..=5 {
        run(&server, &format!("XADD {KEY} {entry}-0 f v"));
    }
    run(&server, &format!("XGROUP CREATE {KEY} audit $"));
    run(&server, &format!("XREADGROUP GROUP billing me COUNT 2 STREAMS {KEY} >"));
    run(&server, &format!("XDEL {KEY} 1-0"));
    let info = stream(&store, false).await;
    assert_eq!((info.length, info.first_id, info.last_id), (4, Some(id("2-0")), Some(id("5-0"))));
    assert_eq!(info.last_generated_id, id("5-0"));
    assert!(info.memory_bytes.unwrap() > 100);
    assert!(info.backlog.is_empty());
    let [audit, billing] = &info.groups[..] else { panic!("{info:?}") };
    assert_eq!((audit.consumer_group.as_str(), audit.cursor, audit.pending), ("audit", id("5-0"), 0));
    assert_eq!((audit.undelivered.unwrap().count, audit.consumers), (0, 0));
    assert_eq!((billing.cursor, billing.pending, billing.consumers), (id("2-0"), 2, 1));
    assert_eq!(billing.undelivered, Some(Undelivered { count: 3, is_at_least: false }));
    let checked = stream(&store, true).await;
    let [blocker] = &checked.backlog[..] else { panic!("{checked:?}") };
    assert_eq!(
        (blocker.reason, blocker.undelivered, blocker.pending, blocker.dangling),
        (BlockReason::Undelivered, 3, 1, 1)
    );

    // Redis can no longer compute the lag after this deletion.
    run(&server, &format!("XDEL {KEY} 5-0"));
    let info = stream(&store, false).await;
    assert_eq!(info.groups[1].undelivered, Some(Undelivered { count: 2, is_at_least: false }));
    assert_eq!((info.last_id, info.last_generated_id), (Some(id("4-0")), id("5-0")));
}

#[tokio::test]
async fn reports_wrong_type_and_denied_commands() {
    let server = RedisServer::start();
    let store = store(server.url());
    run(&server, "SET orders:0 x");
    assert_eq!(view(&store, true).await, ShardView::OtherType { found: "string".into() });
    let everything =
        MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first: false, limit: 5 };
    let page = store.messages("orders", 0, &everything).await.unwrap();
    let expected = MessagePage { key_type: Some("string".into()), ..MessagePage::default() };
    assert_eq!(page, expected);
    let shards = ShardSet::from([0]);
    assert!(store.existing_streams("orders", 0..3).await.unwrap().is_empty());

    run(&server, "DEL orders:0");
    run(&server, "XADD orders:0 1-0 f v");
    run(&server, "ACL SETUSER default -memory");
    assert_eq!(stream(&store, true).await.memory_bytes, None);
    run(&server, "ACL SETUSER default -xinfo -xrange -type");
    let errors = [
        store.shard_views("orders", "billing", &shards, &shards).await.unwrap_err(),
        store.messages("orders", 0, &everything).await.unwrap_err(),
        store.existing_streams("orders", 0..3).await.unwrap_err(),
    ];
    for error in errors {
        assert_matches!(&error, StoreError::Rejected(text) if text.to_string().contains("orders:0"));
    }
}

#[tokio::test]
async fn missing_group_has_full_backlog() {
    let server = RedisServer::start();
    let store = store(server.url());
    run(&server, &format!("XADD {KEY} 1-0 f v"));
    let info = stream(&store, true).await;
    assert_eq!((info.groups.len(), info.backlog.len()), (0, 1));
    assert_eq!((info.backlog[0].reason, info.backlog[0].undelivered), (BlockReason::GroupMissing, 1));
}

#[tokio::test]
async fn reads_work_on_replica() {
    let server = RedisServer::start();
    let store = store(server.url());
    store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
    run(&server, &format!("XADD {KEY} 1-0 f v"));
    // A replica would reject any write.
    run(&server, "REPLICAOF 127.0.0.1 1");
    stream(&store, true).await;
    assert_eq!(store.existing_streams("orders", 0..3).await.unwrap(), ShardSet::from([0]));
}

#[tokio::test]
async fn finds_existing_streams_across_batches() {
    let server = RedisServer::start();
    let store = store(server.url());
    store.provision("orders", "billing", &ShardSet::from([0, 1])).await.unwrap();
    assert_eq!(store.existing_streams("orders", 0..600).await.unwrap(), ShardSet::from([0, 1]));
    assert_eq!(store.existing_streams("orders", 1..600).await.unwrap(), ShardSet::from([1]));
}

#[tokio::test]
async fn pages_messages_in_both_directions() {
    let server = RedisServer::start();
    let store = store(server.url());
    for entry in 1..=500 {
        run(&server, &format!("XADD {KEY} {entry}-0 f {entry}"));
    }
    for (newest_first, limit) in
        [(false, 1), (false, 100), (true, 7), (true, 499), (false, 500), (true, 1000)]
    {
        let mut range = MessageRange { lowest: id("2-0"), highest: id("499-0"), newest_first, limit };
        let mut seen: Vec<u64> = Vec::new();
        loop {
            let page = store.messages("orders", 0, &range).await.unwrap();
            let ids: Vec<u64> = page.messages.iter().map(|entry| entry.id.milliseconds).collect();
            assert!(ids.len() <= limit && (!page.more || ids.len() == limit), "{limit}: {ids:?}");
            seen.extend(&ids);
            if !page.more {
                break;
            }
            let last = page.messages.last().unwrap().id;
            match newest_first {
                true => range.highest = last.previous().unwrap(),
                false => range.lowest = last.next().unwrap(),
            }
        }
        let mut expected: Vec<u64> = (2..=499).collect();
        if newest_first {
            expected.reverse();
        }
        assert_eq!(seen, expected, "{newest_first} {limit}");
    }
}

#[tokio::test]
async fn limits_page_size_in_bytes() {
    let server = RedisServer::start();
    let store = store(server.url());
    let big = "x".repeat(400_000);
    for entry in 1..=60 {
        server.exec(&["XADD", KEY, &format!("{entry}-0"), "f", &big]);
    }
    let range =
        MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first: false, limit: 1000 };
    let page = store.messages("orders", 0, &range).await.unwrap();
    assert!(page.more && (5..40).contains(&page.messages.len()), "{}", page.messages.len());
    let last = page.messages.last().unwrap().id;
    let rest = MessageRange { lowest: last.next().unwrap(), ..range };
    let next = store.messages("orders", 0, &rest).await.unwrap();
    assert_eq!(next.messages[0].id.milliseconds, last.milliseconds + 1);
}

#[tokio::test]
async fn reads_binary_fields_and_maximum_id() {
    let server = RedisServer::start();
    let store = store(server.url());
    let last = EntryId::MAX.to_string();
    for entry in ["1-0", &last] {
        let mut command = redis::cmd("XADD");
        command.arg(KEY).arg(entry).arg(b"\xff").arg(b"\x00\xfe").arg("twice").arg("a").arg("twice").arg("");
        let () = command.query(&mut server.blocking_connection()).unwrap();
    }
    for newest_first in [false, true] {
        let range = MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first, limit: 2 };
        let page = store.messages("orders", 0, &range).await.unwrap();
        assert_eq!((page.messages.len(), page.more), (2, false));
        let fields: [(&[u8], &[u8]); 3] = [(b"\xff", b"\x00\xfe"), (b"twice", b"a"), (b"twice", b"")];
        let info = page.messages[1].fields.iter().map(|(name, value)| (&name[..], &value[..]));
        assert!(info.eq(fields), "{page:?}");
    }
}

#[tokio::test]
async fn uses_dedicated_connection() {
    let server = RedisServer::start();
    let store = store(server.url());
    store.ping().await.unwrap();
    let connections =
        || server.try_query::<String>(&["CLIENT", "LIST"]).unwrap().matches("name=rsc:").count();
    assert_eq!(connections(), 1);
    view(&store, false).await;
    view(&store, false).await;
    assert_eq!(connections(), 2);
    let other = crate::support::stores::store(server.url());
    other.ping().await.unwrap();
    other.existing_streams("orders", 0..3).await.unwrap();
    assert_eq!(connections(), 4);
}
