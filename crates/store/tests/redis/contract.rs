//! Runs every contract test against both `RedisStore` and `MemoryStore`, except those that need
//! messages.

macro_rules! contract_tests {
    ($($module:ident { $($case:ident $(with $mutex_ttl_ms:literal)?),* $(,)? })*) => {
        mod memory {
            $(mod $module {$(
                #[tokio::test(start_paused = true)]
                async fn $case() {
                    let ttl = std::time::Duration::from_millis(0 $(+ $mutex_ttl_ms)?);
                    let world = crate::support::backend::Backend::memory(crate::contract::or_long(ttl));
                    crate::suite::$module::$case(&world).await;
                }
            )*})*
        }
        mod redis {
            $(mod $module {$(
                #[tokio::test]
                async fn $case() {
                    let ttl = std::time::Duration::from_millis(0 $(+ $mutex_ttl_ms)?);
                    let world = crate::support::backend::Backend::redis(crate::contract::or_long(ttl));
                    crate::suite::$module::$case(&world).await;
                }
            )*})*
        }
    };
}

/// Replaces zero with a mutex TTL that no test outlives.
fn or_long(mutex_ttl: std::time::Duration) -> std::time::Duration {
    if mutex_ttl.is_zero() { std::time::Duration::from_mins(10) } else { mutex_ttl }
}

contract_tests! {
    mutex {
        busy_mutex_reports_holder,
        is_reentrant_for_same_token,
        takeover_requires_holder_token,
        takeover_fences_old_token,
        expires_after_ttl with 60,
        caps_missing_or_excessive_ttl,
        relocking_resets_ttl,
        only_holder_can_unlock,
        only_holder_can_extend,
        reports_wrong_key_type,
        stream_mutex_is_per_prefix,
        extends_and_unlocks_stream_mutex,
    }
    commit {
        unchanged_requires_full_version_match,
        defaults_missing_version_fields,
        rejects_version_mismatch,
        full_write_sets_all_fields_and_unlocks,
        lease_write_keeps_snapshot_and_revision,
        full_write_replaces_deltas,
        returns_changes_since_recent_version,
        rejects_commit_after_losing_mutex,
        does_not_recreate_missing_key,
        preserves_key_of_wrong_type,
        reports_and_removes_ttl,
        commits_ten_thousand_leases,
        preserves_large_revisions,
        loads_binary_values,
        history_grows_and_is_capped,
        tolerates_history_of_wrong_type,
    }
    lifecycle {
        create_keeps_the_mutex,
        create_rejects_existing_group,
        create_respects_held_mutex,
        create_requires_matching_tombstone,
        create_continues_revisions_from_tombstone,
        create_rejects_lease_only_write,
        invalid_tombstone_does_not_block_creation,
        delete_preserves_history_of_wrong_type,
        commit_removes_tombstone_of_restored_group,
        delete_leaves_expiring_tombstone_and_unlocks,
        delete_rejects_stale_version,
        delete_without_version_is_unconditional,
        delete_needs_the_mutex,
    }
    basics {
        read_takes_no_mutex,
        index_updates_are_idempotent,
        reports_index_of_wrong_type,
        supports_special_characters_in_names,
        ping_returns_store_time,
    }
    reads {
        pages_history_newest_first,
    }
}

macro_rules! message_tests {
    ($($module:ident::$case:ident),* $(,)?) => {
        mod redis_messages {$(
            #[tokio::test]
            async fn $case() {
                let world = crate::support::backend::Backend::redis(std::time::Duration::from_mins(10));
                crate::suite::$module::$case(&world).await;
            }
        )*}
    };
}

message_tests! {
    basics::provisioning_is_idempotent,
    drain::missing_shard_is_drained,
    drain::deletes_empty_shard_before_deadline,
    reads::reports_missing_streams_as_absent,
}
