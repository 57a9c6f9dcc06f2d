//! Group and stream mutexes.

use std::assert_matches;
use std::time::Duration;

use rsc_group_core::Tombstone;
use rsc_store::{Conflict, LockResult, StoreError, WriteOutcome};

use crate::support::backend::Backend;
use crate::support::{
    create_group, eventually, expect_applied, full_write, group, is_unlocked, lease_write, lock_and_load,
    token,
};

pub(crate) async fn busy_mutex_reports_holder(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    let (first, _) = lock_and_load(&*fixture.store, &group, None).await;
    let second = token();
    let lock_result = fixture.store.lock_and_load(&group, &second, None, None).await.unwrap();
    assert_eq!(lock_result, LockResult::Busy { holder: first.as_str().to_owned() });
    assert!(fixture.store.extend_lock(&group, &first).await.unwrap());
    assert!(!fixture.store.extend_lock(&group, &second).await.unwrap());
}

pub(crate) async fn is_reentrant_for_same_token(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    let again = fixture.store.lock_and_load(&group, &token, None, Some(&version)).await.unwrap();
    assert_matches!(again, LockResult::Unchanged { .. });
}

pub(crate) async fn takeover_requires_holder_token(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    let (earlier, _) = lock_and_load(&*fixture.store, &group, None).await;
    let (other, fresh) = (token(), token());
    let lock_result = fixture.store.lock_and_load(&group, &fresh, Some(&other), None).await.unwrap();
    assert_matches!(lock_result, LockResult::Busy { .. });
    let lock_result = fixture.store.lock_and_load(&group, &fresh, Some(&earlier), None).await.unwrap();
    assert_matches!(lock_result, LockResult::Loaded { .. });
    assert!(fixture.store.extend_lock(&group, &fresh).await.unwrap());
}

pub(crate) async fn takeover_fences_old_token(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (earlier, _) = lock_and_load(&*fixture.store, &group, None).await;
    let fresh = token();
    fixture.store.lock_and_load(&group, &fresh, Some(&earlier), None).await.unwrap();
    let late = fixture.store.commit(&group, &earlier, &version, &full_write("{}", 2)).await;
    assert_matches!(late, WriteOutcome::Conflict(Conflict::MutexLost));
    expect_applied(fixture.store.commit(&group, &fresh, &version, &full_write("{}", 2)).await);
}

pub(crate) async fn expires_after_ttl(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (first, _) = lock_and_load(&*fixture.store, &group, None).await;
    let second = token();
    eventually("the mutex expires", || async {
        !matches!(
            fixture.store.lock_and_load(&group, &second, None, None).await.unwrap(),
            LockResult::Busy { .. }
        )
    })
    .await;
    let late = fixture.store.commit(&group, &first, &version, &full_write("{}", 2)).await;
    assert_matches!(late, WriteOutcome::Conflict(Conflict::MutexLost));
}

/// A mutex set by hand, or before Redis time jumped back, would otherwise block the group.
pub(crate) async fn caps_missing_or_excessive_ttl(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    let (of_group, of_stream) = (fixture.keys.mutex(&group), fixture.keys.stream_mutex("orders"));
    let other = token();
    let try_lock = async || {
        let lock_result = fixture.store.lock_and_load(&group, &other, None, None).await.unwrap();
        assert_eq!(lock_result, LockResult::Busy { holder: "other".to_owned() });
        let holder = fixture.store.lock_stream("orders", &other).await.unwrap();
        assert_eq!(holder.as_deref(), Some("other"));
    };
    for key in [&of_group, &of_stream] {
        fixture.put_string(key, "other");
    }
    try_lock().await;
    for key in [&of_group, &of_stream] {
        assert!(is_long(fixture.ttl_ms(key)), "a missing TTL is set");
        fixture.expire_in(key, Duration::from_hours(1));
    }
    try_lock().await;
    for key in [&of_group, &of_stream] {
        assert!(fixture.ttl_ms(key).is_some_and(|left| left <= 600_000), "an excessive TTL is capped");
        fixture.expire_in(key, SHORT);
    }
    try_lock().await;
    for key in [&of_group, &of_stream] {
        assert!(!is_long(fixture.ttl_ms(key)), "a failed attempt does not extend the TTL");
    }
}

pub(crate) async fn relocking_resets_ttl(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    let (first, _) = lock_and_load(&*fixture.store, &group, None).await;
    let key = fixture.keys.mutex(&group);
    // As after a backward jump of the clock.
    fixture.expire_in(&key, Duration::from_hours(1));
    assert!(!is_unlocked(&*fixture.store, &group).await);
    assert!(fixture.ttl_ms(&key).is_some_and(|left| left <= 600_000), "a late deadline is capped");
    fixture.expire_in(&key, SHORT);
    fixture.store.lock_and_load(&group, &first, None, None).await.unwrap();
    assert!(is_long(fixture.ttl_ms(&key)));
    fixture.expire_in(&key, SHORT);
    fixture.store.lock_and_load(&group, &token(), Some(&first), None).await.unwrap();
    assert!(is_long(fixture.ttl_ms(&key)));
}

/// Well below the default test TTL, but longer than any test runs.
const SHORT: Duration = Duration::from_secs(200);

fn is_long(ttl_ms: Option<i64>) -> bool {
    ttl_ms.is_some_and(|ttl_ms| ttl_ms > 300_000)
}

pub(crate) async fn only_holder_can_unlock(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    let (holder, _) = lock_and_load(&*fixture.store, &group, None).await;
    fixture.store.unlock(&group, &token()).await.unwrap();
    assert!(!is_unlocked(&*fixture.store, &group).await);
    fixture.store.unlock(&group, &holder).await.unwrap();
    assert!(is_unlocked(&*fixture.store, &group).await);
    fixture.store.unlock(&group, &holder).await.unwrap();
}

pub(crate) async fn only_holder_can_extend(fixture: &Backend) {
    let group = group("orders");
    create_group(&*fixture.store, &group).await;
    assert!(!fixture.store.extend_lock(&group, &token()).await.unwrap());
    let (holder, _) = lock_and_load(&*fixture.store, &group, None).await;
    let key = fixture.keys.mutex(&group);
    fixture.expire_in(&key, SHORT);
    assert!(!fixture.store.extend_lock(&group, &token()).await.unwrap());
    assert!(!is_long(fixture.ttl_ms(&key)));
    assert!(fixture.store.extend_lock(&group, &holder).await.unwrap());
    assert!(is_long(fixture.ttl_ms(&key)));
    // An expired mutex cannot be extended.
    fixture.remove(&key);
    assert!(!fixture.store.extend_lock(&group, &holder).await.unwrap());
    assert_eq!(fixture.key_type(&key), "none");
}

pub(crate) async fn reports_wrong_key_type(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.mutex(&group);
    fixture.put_hash(&key, &[("a", b"b")]);
    let token = token();
    let assert_names_key = |error: &StoreError| {
        assert_matches!(error, StoreError::WrongType(_));
        assert!(error.to_string().contains(&key), "{error}");
    };
    assert_names_key(&fixture.store.lock_and_load(&group, &token, None, None).await.unwrap_err());
    assert_names_key(&fixture.store.extend_lock(&group, &token).await.unwrap_err());
    assert_names_key(&fixture.store.unlock(&group, &token).await.unwrap_err());
    let writes = [
        fixture.store.commit(&group, &token, &version, &lease_write(&[("m", "{}")])).await,
        fixture.store.create(&group, &token, None, &full_write("{}", 1)).await,
        fixture.store.delete(&group, &token, None, &Tombstone::default()).await,
    ];
    for outcome in writes {
        match outcome {
            WriteOutcome::NotApplied(error) => assert_names_key(&error),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(fixture.key_type(&key), "hash");
    assert_eq!(fixture.field(&fixture.keys.metadata(&group), "writeId"), Some(version.write_id));
}

pub(crate) async fn stream_mutex_is_per_prefix(fixture: &Backend) {
    let (first, second) = (token(), token());
    assert_eq!(fixture.store.lock_stream("orders", &first).await.unwrap(), None);
    assert_eq!(fixture.store.lock_stream("orders", &first).await.unwrap(), None);
    let holder = fixture.store.lock_stream("orders", &second).await.unwrap();
    assert_eq!(holder.as_deref(), Some(first.as_str()));
    assert_eq!(fixture.store.lock_stream("orders:2", &second).await.unwrap(), None);
    fixture.put_hash(&fixture.keys.stream_mutex("parcels"), &[("a", b"b")]);
    let error = fixture.store.lock_stream("parcels", &first).await.unwrap_err();
    assert!(error.to_string().contains(&fixture.keys.stream_mutex("parcels")), "{error}");
}

pub(crate) async fn extends_and_unlocks_stream_mutex(fixture: &Backend) {
    let (first, second) = (token(), token());
    assert_eq!(fixture.store.lock_stream("orders", &first).await.unwrap(), None);
    let key = fixture.keys.stream_mutex("orders");
    assert!(!fixture.store.extend_stream_lock("orders", &second).await.unwrap());
    fixture.store.unlock_stream("orders", &second).await.unwrap();
    fixture.expire_in(&key, SHORT);
    assert!(fixture.store.extend_stream_lock("orders", &first).await.unwrap());
    assert!(is_long(fixture.ttl_ms(&key)));
    fixture.store.unlock_stream("orders", &first).await.unwrap();
    assert_eq!(fixture.store.lock_stream("orders", &second).await.unwrap(), None);
}
