//! Why shards are where they are, in sentences; of many of which the same is to be said, one.

use std::collections::BTreeMap;

use rsc_core::ShardSet;
use rsc_protocol::pluralize;

use super::facts::GroupDetails;
use crate::cli::admin::api::views::Shard;
use crate::diagnostics::deadlines::Then;

/// Why a shard is where it is, a sentence.
pub(crate) fn reason(details: &GroupDetails, index: u32, row: &Shard<'_>) -> String {
    alike([(index, row)].into_iter()).iter().map(|alike| alike.reason(details)).collect()
}

/// Shards that are where they are for the same reason, and one of them.
pub(crate) struct Alike<'r> {
    pub(crate) shards: ShardSet,
    pub(crate) row: &'r Shard<'r>,
    /// Over all of them; `None`: unknown.
    in_flight: Option<u64>,
}

/// Puts shards together of which the same is to be said, in the order of their first ones.
pub(crate) fn alike<'r>(rows: impl Iterator<Item = (u32, &'r Shard<'r>)>) -> Vec<Alike<'r>> {
    let mut found: BTreeMap<_, Alike<'r>> = BTreeMap::new();
    for (index, row) in rows {
        let revoke = row.revoke.map(|revoke| {
            let member = revoke.member_id.as_str();
            (member, revoke.state.as_deref(), row.target == Some(member))
        });
        // Where something is given back to does not change why it is not there yet.
        let target = row.target.filter(|_| revoke.is_none());
        let place = (revoke, row.target.is_some(), target, row.holder, row.waits_for, row.held_by);
        let more = row.revoke.map_or(Some(0), |revoke| revoke.in_flight);
        let alike = found.entry((place, row.until)).or_insert_with(|| Alike {
            shards: ShardSet::new(),
            row,
            in_flight: Some(0),
        });
        alike.shards.insert(index);
        alike.in_flight = alike.in_flight.zip(more).map(|(sum, more)| sum.saturating_add(more));
    }
    let mut found: Vec<Alike<'r>> = found.into_values().collect();
    found.sort_by_key(|alike| alike.shards.iter().next());
    found
}

impl Alike<'_> {
    pub(crate) fn reason(&self, details: &GroupDetails) -> String {
        let row = self.row;
        let (it, it_is, they) =
            if self.shards.len() == 1 { ("it", "it is", "it") } else { ("them", "they are", "they") };
        if let Some(revoke) = row.revoke {
            let in_flight = match self.in_flight {
                Some(records) => format!("{} in flight", pluralize(records, "record")),
                None => "how much is in flight is unknown".to_owned(),
            };
            // It may be answering all the time: when it did so last tells a client that does not know how to from one that is gone.
            let state = revoke.state.clone().unwrap_or_else(|| {
                let last = details.last_heard(&revoke.member_id);
                let last = last.map(|last| format!("; its last heartbeat came {last}")).unwrap_or_default();
                format!("it has not reported that it is doing so{last}")
            });
            let then = if self.are_removed(details) { Then::Removed } else { Then::Read };
            return format!(
                "member {:?} has to give {it} back ({state}, {in_flight}){}",
                revoke.member_id,
                details.end_of_wait(&revoke.member_id).sentence(then)
            );
        }
        let target = row.target.unwrap_or_default();
        match row.waits_for {
            Some("MEMBER") if details.members.members.iter().any(|member| member.is_live()) => {
                format!("every live member is leaving, and nobody stays to own {it}: start a consumer")
            }
            Some("MEMBER") => {
                format!("there is no live member that {they} could be assigned to: start a consumer")
            }
            Some("HOLD") => format!(
                "{:?} may still be reading {it}, and {it_is} held{}{}",
                row.held_by.unwrap_or_default(),
                row.until.map(|until| format!(" until {until}")).unwrap_or_default(),
                if row.target.is_none() {
                    format!("; nobody is there to read {it} after that: start a consumer")
                } else {
                    String::new()
                }
            ),
            Some("HOLDER") => {
                let holder = row.holder.unwrap_or_default();
                let end = details.end_of_wait(holder).sentence(Then::Read);
                format!("member {holder:?} has to give {it} back{end}")
            }
            Some("HEARTBEAT") => format!(
                "{it_is} granted to member {target:?} with its next heartbeat{}",
                match details.end_of_wait(target).silence() {
                    silence if !silence.is_empty() => silence,
                    _ => details
                        .last_heard(target)
                        .map(|last| format!("; the last one came {last}"))
                        .unwrap_or_default(),
                }
            ),
            Some(other) => format!("{it_is} waiting for {other}"),
            None if row.holder.is_some() && !row.is_reported => {
                let was = if self.shards.len() == 1 { "it was" } else { "they were" };
                format!(
                    "{was} granted to member {target:?}, which has not reported yet that it reads{}",
                    details.unread(target)
                )
            }
            None => {
                match (row.target, details.members.members.iter().filter(|member| member.is_live()).count()) {
                    (Some(_), 1) => "it is the only live member".to_owned(),
                    (Some(_), live) => format!(
                        "the target of epoch {} gives it {} over {live} live members",
                        details.assignments.assignment_epoch,
                        pluralize(
                            u64::try_from(details.assignments.target(target).len()).unwrap_or(u64::MAX),
                            "shard"
                        )
                    ),
                    (None, _) => format!("there is no target for {it}"),
                }
            }
        }
    }

    /// Whether the shards are proven empty, and nobody reads them when they have been given back.
    fn are_removed(&self, details: &GroupDetails) -> bool {
        let retired = details.migration.iter().flat_map(|migration| &migration.retired_shards);
        self.row.target.is_none() && retired.map(|shard| shard.shard_index).any(|it| self.shards.contains(it))
    }
}
