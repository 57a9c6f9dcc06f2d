//! Lock-free reads, the group index, special characters in names, and provisioning.

use std::assert_matches;

use rsc_group_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::instance::StoreType;
use rsc_store::{LockResult, ReadResult};

use crate::support::backend::Backend;
use crate::support::{create_group, expect_applied, full_write, group, lock_and_load};

pub(crate) async fn read_takes_no_mutex(fixture: &Backend) {
    let group = group("orders");
    let found = fixture.store.read(&group).await.unwrap();
    assert_matches!(found, ReadResult::Missing { tombstone: None, .. });
    create_group(&*fixture.store, &group).await;
    let (holder, _) = lock_and_load(&*fixture.store, &group, None).await;
    let before = fixture.store.ping().await.unwrap();
    let ReadResult::Metadata { now, fields, has_ttl, .. } = fixture.store.read(&group).await.unwrap() else {
        panic!("no metadata");
    };
    assert!(now >= before && !has_ttl);
    assert_eq!(fields["aggregate"], b"{\"storeRevision\":1}");
    assert!(fixture.store.extend_lock(&group, &holder).await.unwrap());
    fixture.store.unlock(&group, &holder).await.unwrap();
    fixture.store.read(&group).await.unwrap();
    assert_eq!(fixture.key_type(&fixture.keys.mutex(&group)), "none");
    fixture.expire_in(&fixture.keys.metadata(&group), std::time::Duration::from_mins(10));
    let found = fixture.store.read(&group).await.unwrap();
    assert_matches!(found, ReadResult::Metadata { has_ttl: true, .. });
    fixture.put_string(&fixture.keys.metadata(&group), "no hash");
    let found = fixture.store.read(&group).await.unwrap();
    assert_matches!(&found, ReadResult::WrongType { found, .. } if found == "string");
}

pub(crate) async fn index_updates_are_idempotent(fixture: &Backend) {
    let (first, second) = (group("orders"), group("parcels"));
    assert_eq!(fixture.store.index().await.unwrap(), Vec::<String>::new());
    assert!(!fixture.store.index_contains(&first).await.unwrap());
    for group in [&first, &first, &second] {
        fixture.store.index_add(group).await.unwrap();
    }
    let mut members = fixture.store.index().await.unwrap();
    members.sort();
    assert_eq!(members, [fixture.keys.metadata(&first), fixture.keys.metadata(&second)]);
    assert!(fixture.store.index_contains(&first).await.unwrap());
    for _ in 0..2 {
        fixture.store.index_remove(&first).await.unwrap();
    }
    assert_eq!(fixture.store.index().await.unwrap(), [fixture.keys.metadata(&second)]);
}

pub(crate) async fn reports_index_of_wrong_type(fixture: &Backend) {
    fixture.put_string(&fixture.keys.groups(), "no set");
    let error = fixture.store.index().await.unwrap_err();
    assert!(error.to_string().contains(&fixture.keys.groups()), "{error}");
    assert!(fixture.store.index_add(&group("orders")).await.is_err());
    assert!(fixture.store.index_contains(&group("orders")).await.is_err());
}

pub(crate) async fn supports_special_characters_in_names(fixture: &Backend) {
    let names = ["주문", "🙂", "a:b", "a", "100%", "%7B", "a b", "\\\"'", "..", "\u{feff}x", "ﷺ"];
    for stream_prefix in names {
        for consumer_group in ["b:c", "c", "소비자🙂%"] {
            let group = GroupKey::new(stream_prefix, consumer_group).unwrap();
            let key = fixture.keys.metadata(&group);
            // `a:b` + `c` and `a` + `b:c` share a key (protocol: "Redis storage").
            if fixture.key_type(&key) == "none" {
                create_group(&*fixture.store, &group).await;
            }
            let (token, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
            let LockResult::Loaded { fields, .. } = lock_result else { panic!("{lock_result:?}") };
            let version = rsc_group_core::read_version(&fields).unwrap();
            let mut write =
                full_write(&format!("{{\"name\":\"{}\"}}", key.escape_default()), version.revision.0 + 1);
            write.leases = vec![(format!("{stream_prefix}{{}}:🙂"), "{\"live\":\"🙂\"}".into())];
            expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
            let name = format!("live:{stream_prefix}{{}}:🙂");
            assert_eq!(fixture.field(&key, &name).as_deref(), Some("{\"live\":\"🙂\"}"));
            fixture.store.index_add(&group).await.unwrap();
            assert!(fixture.store.index().await.unwrap().contains(&key));
            let lock = crate::support::token();
            assert_eq!(fixture.store.lock_stream(stream_prefix, &lock).await.unwrap(), None);
            fixture.store.unlock_stream(stream_prefix, &lock).await.unwrap();
            if let Some(messages) = fixture.store.message_store() {
                messages.provision(stream_prefix, consumer_group, &ShardSet::from(0..2)).await.unwrap();
            }
        }
    }
}

pub(crate) async fn provisioning_is_idempotent(fixture: &Backend) {
    fixture.messages().provision("orders", "billing", &ShardSet::from(0..0)).await.unwrap();
    for shards in [0..3, 0..3, 2..5] {
        fixture.messages().provision("orders", "billing", &ShardSet::from(shards)).await.unwrap();
    }
    fixture.messages().provision("orders", "audit", &ShardSet::from(0..5)).await.unwrap();
    let server = fixture.server().unwrap();
    for shard in 0..5 {
        let groups: redis::Value =
            server.try_query(&["XINFO", "GROUPS", &format!("orders:{shard}")]).unwrap();
        assert_eq!(groups.as_sequence().unwrap().len(), 2, "{groups:?}");
        let text = format!("{groups:?}");
        assert!(text.contains("billing") && text.contains("audit") && text.contains("0-0"), "{text}");
    }
    assert!(!server.exists("orders:5"));
    fixture.messages().provision("orders", "billing", &ShardSet::from([7, 900])).await.unwrap();
    assert!(server.exists("orders:7") && server.exists("orders:900") && !server.exists("orders:8"));
}

pub(crate) async fn ping_returns_store_time(fixture: &Backend) {
    let first = fixture.store.ping().await.unwrap();
    // 2024-01-01
    assert!(first.as_millis() > 1_704_067_200_000);
    assert!(fixture.store.ping().await.unwrap() >= first);
    let expected = if fixture.server().is_some() { StoreType::Redis } else { StoreType::Memory };
    assert_eq!(fixture.store.kind(), expected);
}
