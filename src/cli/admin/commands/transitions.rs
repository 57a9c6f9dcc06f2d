//! The history's entries as sentences. Whoever wrote them may be newer: what is not known is shown as it is.

use rsc_protocol::pluralize;
use serde_json::Value;

use crate::cli::admin::output::screen::escaped;

/// What an entry of the history says happened, a sentence each. The text is escaped.
pub(crate) fn describe_entry(entry: &Value) -> Vec<String> {
    if entry["deleted"] == true {
        return vec!["the group was deleted".to_owned()];
    }
    match entry["transitions"].as_array() {
        Some(transitions) => {
            transitions.iter().map(|transition| escaped(&describe_transition(transition))).collect()
        }
        None => vec![escaped(&entry.to_string())],
    }
}

fn describe_transition(transition: &Value) -> String {
    let text = |name: &str| transition[name].as_str().unwrap_or_default();
    let number = |name: &str| transition[name].as_u64().map_or_else(|| "?".to_owned(), |it| it.to_string());
    let counted_in = |name: &str, what: &str| match transition[name].as_u64() {
        Some(number) => pluralize(number, what),
        None => format!("? {what}s"),
    };
    let member = text("memberId");
    let held = match text("held") {
        "" => String::new(),
        shards => format!("; it held {}", shards_named(shards)),
    };
    match text("type") {
        "GROUP_CREATED" => format!("the group was created with {}", counted_in("shardCount", "shard")),
        "MEMBER_JOINED" => format!("{member} joined"),
        "MEMBER_REJOINED" => format!("{member} came back"),
        "MEMBER_RESTARTED" => format!("{member} started over"),
        "MEMBER_SUPERSEDED" => format!("{member} was superseded by another process of that id{held}"),
        "MEMBER_LEAVING" => format!("{member} began to leave"),
        "MEMBER_GONE" => format!("{member} {}{held}", describe_termination(text("cause"))),
        "TARGET_CHANGED" if transition["members"] == 0 => "nobody is left to own a shard".to_owned(),
        "TARGET_CHANGED" => format!(
            "the target was computed anew: {} changed owner, over {}",
            counted_in("moved", "shard"),
            counted_in("members", "member")
        ),
        "GRANTED" => format!("{member} was granted {}", shards_named(text("shards"))),
        "RELEASED" => format!("{member} gave back {}", shards_named(text("shards"))),
        "HELD" => format!(
            "{} are on hold for {member}, who speaks from writes that Redis lost",
            shards_named(text("shards"))
        ),
        "CORRECTION_BEGUN" => {
            format!("Redis lost writes (somebody saw version {})", number("observedMetadataVersion"))
        }
        "CORRECTION_ENDED" => "everybody is back on what Redis has".to_owned(),
        "MIGRATION_STEP" => format!(
            "migration {}: {}, {} ({})",
            text("reshardingId"),
            text("step"),
            text("state"),
            counted_in("shardCount", "shard")
        ),
        "GROUP_STABLE" => "the rebalance is over: every member reads exactly its target".to_owned(),
        "WARNING" => format!("warning: {}", text("message")),
        "RESTORED" => "an operator put an older record back".to_owned(),
        _ => transition.to_string(),
    }
}

/// Why a member is gone, as the end of a sentence about it.
pub(crate) fn describe_termination(cause: &str) -> &str {
    match cause {
        "LEFT" => "left",
        "LEASE_EXPIRED" => "expired: it sent no heartbeat within its lease",
        "REBALANCE_TIMEOUT" => "was fenced: it did not give shards back in time",
        "NOT_SYNCHRONISED" => "was fenced: it did not come back to what Redis has in time",
        "OWNERSHIP_VIOLATION" => "was fenced: it reported shards that it could not have been given",
        "EVICTED" => "was evicted by an operator",
        other => other,
    }
}

fn shards_named(ranges: &str) -> String {
    let is_one = !ranges.contains(['-', ',']);
    format!("{} {ranges}", if is_one { "shard" } else { "shards" })
}

/// Whether a transition is about this shard; of the target and of members that hold nothing it is not known.
pub(crate) fn is_about_shard(transition: &Value, shard: u32) -> bool {
    let names = |name: &str| transition[name].as_str().is_some_and(|ranges| contains(ranges, shard));
    names("shards") || names("held")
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_happened_is_a_sentence() {
        let entry = json!({"transitions": [
            {"type": "GRANTED", "memberId": "m\u{1b}", "shards": "0-3,7"},
            {"type": "MEMBER_GONE", "memberId": "m", "cause": "LEASE_EXPIRED", "held": "4"},
            {"type": "NEW_WORD", "x": 1},
        ]});
        assert_eq!(
            describe_entry(&entry),
            [
                "m\\u{1b} was granted shards 0-3,7",
                "m expired: it sent no heartbeat within its lease; it held shard 4",
                "{\"type\":\"NEW_WORD\",\"x\":1}",
            ]
        );
        assert_eq!(describe_entry(&json!({"deleted": true})), ["the group was deleted"]);
        assert_eq!(describe_entry(&json!("scrawl")), ["\"scrawl\""]);
    }

    #[test]
    fn ranges_name_shards() {
        for (ranges, shard, expected) in
            [("0-3,7", 2, true), ("0-3,7", 7, true), ("0-3,7", 5, false), ("", 0, false), ("x", 0, false)]
        {
            assert_eq!(contains(ranges, shard), expected, "{ranges} {shard}");
        }
    }
}
