//! Drain checks and deletion of shards without messages.

use rsc_group_core::ShardSet;
use rsc_store::{DrainStatus, ShardDeletion};

use crate::support::backend::Backend;

fn coordinated() -> [String; 1] {
    ["billing".to_owned()]
}

pub(crate) async fn missing_shard_is_drained(fixture: &Backend) {
    let shards = ShardSet::from([2, 5, 700]);
    let checks = fixture.messages().check_drained("orders", &shards, &coordinated()).await.unwrap();
    assert_eq!(checks.keys().copied().collect::<ShardSet>(), shards);
    for check in checks.values() {
        assert_eq!(*check, DrainStatus::Empty { key_exists: false, dangling: 0 });
    }
    let none = fixture.messages().check_drained("orders", &ShardSet::new(), &coordinated()).await.unwrap();
    assert!(none.is_empty());
    let deletion = fixture
        .messages()
        .delete_shard("orders", 5, &coordinated(), &[], rsc_protocol::Timestamp::MAX)
        .await
        .unwrap();
    assert_eq!(deletion, ShardDeletion::Absent);
}

pub(crate) async fn deletes_empty_shard_before_deadline(fixture: &Backend) {
    let shards = ShardSet::from([0, 3]);
    fixture.messages().provision("orders", "billing", &shards).await.unwrap();
    for check in fixture.messages().check_drained("orders", &shards, &coordinated()).await.unwrap().values() {
        assert_eq!(*check, DrainStatus::Empty { key_exists: true, dangling: 0 });
    }
    // A call that arrives after its deadline deletes nothing.
    let past = rsc_protocol::Timestamp::from_millis(1);
    let late = fixture.messages().delete_shard("orders", 3, &coordinated(), &[], past).await.unwrap();
    assert_eq!(late, ShardDeletion::TooLate);
    assert_eq!(fixture.key_type("orders:3"), "stream");
    let deletion = fixture
        .messages()
        .delete_shard("orders", 3, &coordinated(), &[], rsc_protocol::Timestamp::MAX)
        .await
        .unwrap();
    assert_eq!(deletion, ShardDeletion::Deleted);
    assert_eq!(fixture.key_type("orders:3"), "none");
    let again = fixture
        .messages()
        .delete_shard("orders", 3, &coordinated(), &[], rsc_protocol::Timestamp::MAX)
        .await
        .unwrap();
    assert_eq!(again, ShardDeletion::Absent);
}
