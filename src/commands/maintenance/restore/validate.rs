//! Validates backed-up metadata, which may have been edited or corrupted.

use rsc_group_core::Group;
use rsc_protocol::{Timestamp, pluralize};

use crate::commands::maintenance::RedisContext;

/// How far timestamps may be ahead of Redis time. A group's clock never goes back, so no lease,
/// hold or metadata correction would end until Redis caught up.
const MAX_FUTURE_MS: i64 = 24 * 60 * 60 * 1000;

/// Returns why the group must not be restored. `--force` overrides all but future timestamps.
pub(super) fn rejection_reason(
    redis: &RedisContext,
    force: bool,
    group: &Group,
    now: Timestamp,
) -> Option<String> {
    find_future_timestamp(group, now).or_else(|| {
        let violation = find_violation(group, redis.config.streams.max_shard_count)?;
        (!force).then(|| format!("{violation}; use --force to restore it anyway"))
    })
}

fn find_future_timestamp(group: &Group, now: Timestamp) -> Option<String> {
    let of_members = group.members.iter().flat_map(|(id, member)| {
        let live = &member.lease;
        [
            (format!("member {id}: memberLeaseExpiresAt"), Some(live.member_lease_expires_at)),
            (format!("member {id}: lastHeartbeatAt"), Some(live.last_heartbeat_at)),
            (format!("member {id}: rebalanceDeadlineAt"), member.rebalance_deadline_at),
        ]
    });
    [("updatedAt".to_owned(), Some(group.updated_at)), ("createdAt".to_owned(), Some(group.created_at))]
        .into_iter()
        .chain(of_members)
        .filter_map(|(field, at)| Some((field, at?)))
        .find(|(_, at)| at.since(now) > MAX_FUTURE_MS)
        .map(|(field, at)| {
            format!(
                "invalid metadata in the backup: {field} is {at}, but Redis time is {now}, so \
                 leases would not expire; correct the clock or use another backup"
            )
        })
}

fn find_violation(group: &Group, max_shard_count: u32) -> Option<String> {
    if group.shard_count > max_shard_count {
        return Some(format!(
            "the backup has {}, but streams.max-shard-count is {max_shard_count}",
            pluralize(group.shard_count, "shard")
        ));
    }
    let violations = group.validate();
    let first = violations.first()?;
    let others = match violations.len() {
        1 => String::new(),
        count => format!(", and {} more", count - 1),
    };
    Some(format!("the backup breaks an invariant ({first}{others}) and may have been edited"))
}

#[cfg(test)]
mod tests {
    use rsc_group_core::{Settings, lifecycle};
    use rsc_protocol::GroupKey;

    use super::*;

    fn group(shards: u32) -> Group {
        let key = GroupKey::new("orders", "billing").unwrap();
        let now = Timestamp::from_millis(1_000);
        lifecycle::create(&key, shards, now, "token", None, &Settings::default()).group
    }

    #[test]
    fn detects_invalid_metadata() {
        let now = Timestamp::from_millis(2_000);
        let limit = 10;
        assert_eq!((find_future_timestamp(&group(4), now), find_violation(&group(4), limit)), (None, None));
        assert!(find_violation(&group(11), limit).unwrap().contains("streams.max-shard-count is 10"));
        let mut absent = group(4);
        absent.targets.insert("unknown".to_owned(), [0].into());
        assert!(find_violation(&absent, limit).unwrap().contains("breaks an invariant"));
        let mut ahead = group(4);
        ahead.updated_at = Timestamp::from_millis(2_001 + MAX_FUTURE_MS);
        assert!(find_future_timestamp(&ahead, now).unwrap().contains("updatedAt is"));
        ahead.updated_at = Timestamp::from_millis(2_000 + MAX_FUTURE_MS);
        assert_eq!(find_future_timestamp(&ahead, now), None);
    }
}
