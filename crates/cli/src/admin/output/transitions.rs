//! Formats history entries. Unrecognised entries from newer coordinators are printed as JSON.

use rsc_protocol::diagnostics::Termination;
use rsc_protocol::history::Transition;
use rsc_protocol::pluralize;
use serde::Deserialize;
use serde_json::Value;

use super::format::{escaped, state_name};

/// Returns an escaped description of each transition in `entry`.
pub(crate) fn describe_entry(entry: &Value) -> Vec<String> {
    match entry["transitions"].as_array() {
        Some(transitions) => {
            let omitted = entry["omittedTransitions"].as_u64().map(|count| format!("and {count} more"));
            let lines = transitions.iter().map(|json| match Transition::deserialize(json) {
                Ok(transition) => describe_transition(&transition),
                Err(_) => json.to_string(),
            });
            lines.map(|line| escaped(&line)).chain(omitted).collect()
        }
        None => vec![escaped(&entry.to_string())],
    }
}

/// Describes a transition. The caller must escape the text.
pub(crate) fn describe_transition(transition: &Transition) -> String {
    match transition {
        Transition::GroupCreated { shard_count } => {
            format!("the group was created with {}", pluralize(*shard_count, "shard"))
        }
        Transition::MemberJoined { member_id } => format!("{member_id} joined"),
        Transition::MemberRejoined { member_id } => format!("{member_id} rejoined"),
        Transition::MemberRestarted { member_id } => format!("{member_id} restarted"),
        Transition::MemberSuperseded { member_id, held } => {
            format!("{member_id} was superseded by another process with the same id{}", describe_owned(held))
        }
        Transition::MemberLeaving { member_id } => format!("{member_id} started leaving"),
        Transition::MemberGone { member_id, cause, held } => {
            format!("{member_id} {}{}", describe_termination(Some(*cause)), describe_owned(held))
        }
        Transition::TargetChanged { members: 0, .. } => "no members are left to own shards".to_owned(),
        Transition::TargetChanged { moved, members } => format!(
            "new target assignment: {} moved across {}",
            pluralize(*moved as u64, "shard"),
            pluralize(*members as u64, "member")
        ),
        Transition::Granted { member_id, shards } => {
            format!("{member_id} was granted {}", shards_named(shards))
        }
        Transition::Released { member_id, shards } => {
            format!("{member_id} released {}", shards_named(shards))
        }
        Transition::Held { member_id, shards } => {
            format!("{} put under a shard hold for {member_id} after metadata loss", shards_named(shards))
        }
        Transition::CorrectionBegun { observed_metadata_version: version, .. } => {
            format!("metadata correction started (a client reported version {version})")
        }
        Transition::CorrectionEnded {} => "metadata correction completed".to_owned(),
        Transition::MigrationStep { resharding_id, step, state, shard_count } => format!(
            "migration {resharding_id} is {} after step {} ({})",
            state_name(*state),
            step.as_str(),
            pluralize(*shard_count, "shard")
        ),
        Transition::WatermarkRaised { watermark, overridden: true } => {
            format!("an operator gave up key order for the resize with epoch {watermark}")
        }
        Transition::WatermarkRaised { watermark, overridden: false } => {
            format!("messages before epoch {watermark} are finished")
        }
        Transition::ControlsChanged { message } => message.clone(),
        Transition::GroupStable {} => "rebalance completed".to_owned(),
        Transition::Warning { message, .. } => format!("warning: {message}"),
        Transition::Restored {} => "metadata was restored from a backup".to_owned(),
    }
}

/// Describes the shards of a former member as a clause to append, which is empty if it had none.
fn describe_owned(ranges: &str) -> String {
    if ranges.is_empty() { String::new() } else { format!("; it owned {}", shards_named(ranges)) }
}

/// Describes a termination cause as a phrase that follows the member's name.
pub(crate) fn describe_termination(cause: Option<Termination>) -> &'static str {
    match cause {
        Some(Termination::Left) => "left",
        Some(Termination::LeaseExpired) => "expired: it sent no heartbeat within its lease",
        Some(Termination::ProcessEnded) => "expired: its process ended without leaving",
        Some(Termination::RebalanceTimeout) => "was fenced: it did not release shards in time",
        Some(Termination::NotSynchronised) => "was fenced: it did not resynchronise in time",
        Some(Termination::OwnershipViolation) => "was fenced: it reported shards that it was not granted",
        Some(Termination::Evicted) => "was evicted by an operator",
        None => "was terminated",
    }
}

fn shards_named(ranges: &str) -> String {
    let is_one = !ranges.contains(['-', ',']);
    format!("{} {ranges}", if is_one { "shard" } else { "shards" })
}

/// Returns whether the transition explicitly lists `shard`.
pub(crate) fn is_about_shard(transition: &Transition, shard: u32) -> bool {
    match transition {
        Transition::Granted { shards, .. }
        | Transition::Released { shards, .. }
        | Transition::Held { shards, .. }
        | Transition::MemberSuperseded { held: shards, .. }
        | Transition::MemberGone { held: shards, .. } => contains(shards, shard),
        _ => false,
    }
}

/// Returns whether the transition names the member `id`.
pub(crate) fn is_about_member(transition: &Transition, id: &str) -> bool {
    match transition {
        Transition::Granted { member_id, .. }
        | Transition::Released { member_id, .. }
        | Transition::Held { member_id, .. }
        | Transition::Warning { member_id, .. } => member_id == id,
        _ => changed_member(transition) == Some(id),
    }
}

/// Returns the member, if the transition changes the group's membership.
pub(crate) fn changed_member(transition: &Transition) -> Option<&str> {
    match transition {
        Transition::MemberJoined { member_id }
        | Transition::MemberRejoined { member_id }
        | Transition::MemberRestarted { member_id }
        | Transition::MemberSuperseded { member_id, .. }
        | Transition::MemberLeaving { member_id }
        | Transition::MemberGone { member_id, .. } => Some(member_id),
        _ => None,
    }
}

fn contains(ranges: &str, shard: u32) -> bool {
    ranges.split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u32>(), last.parse::<u32>()) {
            (Ok(first), Ok(last)) => (first..=last).contains(&shard),
            _ => false,
        }
    })
}

/// Returns the transitions of a history entry that this version knows.
pub(crate) fn transitions(entry: &Value) -> impl Iterator<Item = Transition> {
    let list = entry["transitions"].as_array().into_iter().flatten();
    list.filter_map(|json| Transition::deserialize(json).ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn describes_transitions() {
        let entry = json!({"transitions": [
            {"type": "GRANTED", "memberId": "m\u{1b}", "shards": "0-3,7"},
            {"type": "MEMBER_GONE", "memberId": "m", "cause": "LEASE_EXPIRED", "held": "4"},
            {"type": "NEW_WORD", "x": 1},
        ]});
        assert_eq!(
            describe_entry(&entry),
            [
                "m\\u{1b} was granted shards 0-3,7",
                "m expired: it sent no heartbeat within its lease; it owned shard 4",
                "{\"type\":\"NEW_WORD\",\"x\":1}",
            ]
        );
        assert_eq!(describe_entry(&json!("scrawl")), ["\"scrawl\""]);
    }

    #[test]
    fn finds_shard_in_ranges() {
        for (ranges, shard, expected) in
            [("0-3,7", 2, true), ("0-3,7", 7, true), ("0-3,7", 5, false), ("", 0, false), ("x", 0, false)]
        {
            assert_eq!(contains(ranges, shard), expected, "{ranges} {shard}");
        }
    }
}
