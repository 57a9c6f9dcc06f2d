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
fn describe_transition(transition: &Transition) -> String {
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
            format!("{member_id} {}{}", describe_termination(*cause), describe_owned(held))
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
fn describe_termination(cause: Termination) -> String {
    let phrase = match cause {
        Termination::Left => "left",
        Termination::LeaseExpired => "expired: it sent no heartbeat within its lease",
        Termination::ProcessEnded => "expired: its process ended without leaving",
        Termination::RebalanceTimeout => "was fenced: it did not release shards in time",
        Termination::NotSynchronised => "was fenced: it did not resynchronise in time",
        Termination::OwnershipViolation => "was fenced: it reported shards that it was not granted",
        Termination::Evicted => "was evicted by an operator",
        Termination::Other(name) => return format!("is gone: {}", name.as_str()),
    };
    phrase.to_owned()
}

fn shards_named(ranges: &str) -> String {
    let is_one = !ranges.contains(['-', ',']);
    format!("{} {ranges}", if is_one { "shard" } else { "shards" })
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
}
