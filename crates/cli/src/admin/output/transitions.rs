//! Formats history entries. Unrecognised entries from newer coordinators are printed as JSON.

use rsc_protocol::diagnostics::Termination;
use rsc_protocol::pluralize;
use rsc_protocol::resize::MigrationState;
use serde::Deserialize;
use serde_json::Value;

use super::format::{escaped, state_name};

/// Returns an escaped description of each transition in `entry`.
pub(crate) fn describe_entry(entry: &Value) -> Vec<String> {
    if entry["deleted"] == true {
        return vec!["the group was deleted".to_owned()];
    }
    match entry["transitions"].as_array() {
        Some(transitions) => {
            let omitted = entry["omittedTransitions"].as_u64().map(|count| format!("and {count} more"));
            let lines = transitions.iter().map(|transition| escaped(&describe_transition(transition)));
            lines.chain(omitted).collect()
        }
        None => vec![escaped(&entry.to_string())],
    }
}

fn describe_transition(transition: &Value) -> String {
    let text = |name: &str| transition[name].as_str().unwrap_or_default();
    let number =
        |name: &str| transition[name].as_u64().map_or_else(|| "?".to_owned(), |number| number.to_string());
    let count_of = |name: &str, noun: &str| match transition[name].as_u64() {
        Some(number) => pluralize(number, noun),
        None => format!("? {noun}s"),
    };
    let member = text("memberId");
    let held = match text("held") {
        "" => String::new(),
        shards => format!("; it owned {}", shards_named(shards)),
    };
    match text("type") {
        "GROUP_CREATED" => format!("the group was created with {}", count_of("shardCount", "shard")),
        "MEMBER_JOINED" => format!("{member} joined"),
        "MEMBER_REJOINED" => format!("{member} rejoined"),
        "MEMBER_RESTARTED" => format!("{member} restarted"),
        "MEMBER_SUPERSEDED" => format!("{member} was superseded by another process with the same id{held}"),
        "MEMBER_LEAVING" => format!("{member} started leaving"),
        "MEMBER_GONE" => format!(
            "{member} {}{held}",
            describe_termination(Termination::deserialize(&transition["cause"]).ok())
        ),
        "TARGET_CHANGED" if transition["members"] == 0 => "no members are left to own shards".to_owned(),
        "TARGET_CHANGED" => format!(
            "new target assignment: {} moved across {}",
            count_of("moved", "shard"),
            count_of("members", "member")
        ),
        "GRANTED" => format!("{member} was granted {}", shards_named(text("shards"))),
        "RELEASED" => format!("{member} released {}", shards_named(text("shards"))),
        "HELD" => format!(
            "{} put under a shard hold for {member} after metadata loss",
            shards_named(text("shards"))
        ),
        "CORRECTION_BEGUN" => {
            format!(
                "metadata correction started (a client reported version {})",
                number("observedMetadataVersion")
            )
        }
        "CORRECTION_ENDED" => "metadata correction completed".to_owned(),
        "MIGRATION_STEP" => format!(
            "migration {} is {} after step {} ({})",
            text("reshardingId"),
            MigrationState::deserialize(&transition["state"]).map(state_name).unwrap_or(text("state")),
            text("step"),
            count_of("shardCount", "shard")
        ),
        "WATERMARK_RAISED" if transition["overridden"] == true => {
            format!("an operator gave up key order for the resize with epoch {}", number("watermark"))
        }
        "WATERMARK_RAISED" => format!("messages before epoch {} are finished", number("watermark")),
        "CONTROLS_CHANGED" => text("message").to_owned(),
        "GROUP_STABLE" => "rebalance completed".to_owned(),
        "WARNING" => format!("warning: {}", text("message")),
        "RESTORED" => "metadata was restored from a backup".to_owned(),
        _ => transition.to_string(),
    }
}

/// Describes a termination cause as a phrase that follows the member's name.
pub(crate) fn describe_termination(cause: Option<Termination>) -> &'static str {
    match cause {
        Some(Termination::Left) => "left",
        Some(Termination::LeaseExpired) => "expired: it sent no heartbeat within its lease",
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
pub(crate) fn is_about_shard(transition: &Value, shard: u32) -> bool {
    let lists_shard = |name: &str| transition[name].as_str().is_some_and(|ranges| contains(ranges, shard));
    lists_shard("shards") || lists_shard("held")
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

/// Returns the transitions of a history entry.
pub(crate) fn transitions(entry: &Value) -> &[Value] {
    entry["transitions"].as_array().map_or(&[], Vec::as_slice)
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
        assert_eq!(describe_entry(&json!({"deleted": true})), ["the group was deleted"]);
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
