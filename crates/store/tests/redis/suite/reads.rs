//! Monitoring reads of missing streams and of the group history.

use rsc_group_core::ShardSet;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{MessagePage, MessageRange, ShardView, StoreError};

use crate::support::backend::Backend;
use crate::support::{create_group, expect_applied, full_write, group, lock_and_load};

pub(crate) async fn reports_missing_streams_as_absent(fixture: &Backend) {
    let shards = ShardSet::from([1, 700]);
    let views = fixture.messages().shard_views("orders", "billing", &shards, &shards).await.unwrap();
    assert_eq!(views.into_iter().collect::<Vec<_>>(), [(1, ShardView::Absent), (700, ShardView::Absent)]);
    assert!(fixture.messages().existing_streams("orders", 0..1000).await.unwrap().is_empty());
    let everything =
        MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first: false, limit: 5 };
    assert_eq!(fixture.messages().messages("orders", 1, &everything).await.unwrap(), MessagePage::default());
}

pub(crate) async fn pages_history_newest_first(fixture: &Backend) {
    let group = group("orders");
    assert!(fixture.store.history(&group, None, 10).await.unwrap().entries.is_empty());
    let mut version = create_group(&*fixture.store, &group).await;
    for revision in 2..=8 {
        let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
        let mut write = full_write("{}", revision);
        write.history = Some(format!("{{\"revision\":{revision}}}"));
        version = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    }
    let mut before = None;
    let mut pages = Vec::new();
    loop {
        let page = fixture.store.history(&group, before, 3).await.unwrap();
        let ids: Vec<EntryId> = page.entries.iter().map(|(id, _)| *id).collect();
        assert!(ids.is_sorted_by(|one, other| one > other), "{ids:?}");
        before = ids.last().copied();
        pages.push(page.entries.into_iter().map(|(_, text)| text).collect::<Vec<_>>());
        if !page.more {
            break;
        }
    }
    let expected = [&[8, 7, 6][..], &[5, 4, 3], &[2]];
    let texts = expected
        .map(|page| page.iter().map(|revision| format!("{{\"revision\":{revision}}}")).collect::<Vec<_>>());
    assert_eq!(pages, texts);
    let exactly = fixture.store.history(&group, None, 7).await.unwrap();
    assert_eq!((exactly.entries.len(), exactly.more), (7, false));
    assert!(fixture.store.history(&group, Some(EntryId::MIN), 7).await.unwrap().entries.is_empty());
    fixture.put_string(&fixture.keys.history(&group), "no stream");
    // Redis reports the wrong type; the memory store returns an empty page.
    match fixture.store.history(&group, None, 7).await {
        Ok(page) => assert!(page.entries.is_empty()),
        Err(StoreError::WrongType(message)) => assert!(message.to_string().contains("history"), "{message}"),
        Err(error) => panic!("{error:?}"),
    }
}
