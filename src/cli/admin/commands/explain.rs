//! `rsc explain`: why a group is not stable, who has a shard, why a member has what it has. What the coordinator says of the
//! whole group is said in its words; the rest is put together from its assignments, members, migrations and history.

use std::collections::BTreeMap;

use clap::Args;
use rsc_core::ShardSet;
use rsc_protocol::monitoring::HistoryEntry;
use rsc_protocol::resharding::MigrationResponse;
use rsc_protocol::{Timestamp, pluralize};
use serde_json::{Value, json};

use super::change::unknown_member;
use super::facts::GroupDetails;
use super::migrations::describe_blockers;
use super::status::describe_backlog;
use super::why::{alike, reason};
use crate::cli::admin::api::client::Client;
use crate::cli::admin::api::views::{Member, Shard};
use crate::cli::admin::args::{CommonArguments, GroupArguments};
use crate::cli::admin::error::{CommandError, CommandResult, Exit};
use crate::cli::admin::output::format::{duration, escaped};
use crate::cli::admin::output::screen::Screen;
use crate::cli::admin::output::shell::shell_command;
use crate::cli::admin::output::transitions::{describe_entry, is_about_shard, transitions};
use crate::diagnostics::deadlines::Then;

/// How many entries of it are shown.
const SHOWN: usize = 5;

/// Before the commands that put out who is late.
const LATE: &str = "to have it sooner, end the process of who is late with SIGKILL (SIGTERM lets it finish first). Evicting it helps only \
    if it stops reading when it is fenced:";

/// Before the commands that put out who does not read.
const IDLE: &str =
    "to put out who does not read what it was granted (its process has to end, too, or it comes back):";

/// Why a group is not stable; with --shard who has a shard and why; with --member why a member has what it has.
#[derive(Args, Clone, Debug)]
pub(crate) struct ExplainArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// One shard
    #[arg(long, value_name = "INDEX")]
    shard: Option<u32>,
    /// One member
    #[arg(long, value_name = "ID")]
    member: Option<String>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn explain(client: &Client, screen: &Screen, arguments: &ExplainArguments) -> CommandResult {
    let (shard, member) = (arguments.shard, arguments.member.as_deref());
    let details = GroupDetails::fetch(client, &arguments.group, shard.is_some() || member.is_some()).await?;
    let shards = details.assignments.shards();
    let row = match shard {
        Some(index) => Some(shards.get(&index).ok_or_else(|| unknown_shard(&details, index))?),
        None => None,
    };
    let known =
        match member {
            Some(id) => {
                let known = details.member(id);
                Some(known.ok_or_else(|| {
                    unknown_member(&details.stream, &details.group, id, &details.assignments)
                })?)
            }
            None => None,
        };
    let lines = match (shard.zip(row), known) {
        (None, None) => {
            let mut lines = of_group(&details);
            if !details.members.members.iter().any(Member::is_live) {
                // Behind the title.
                let left = describe_backlog(client, &details.stream, &details.group).await;
                left.into_iter().for_each(|line| lines.insert(1, line));
            }
            lines
        }
        (Some((index, row)), None) => of_shard(&details, index, row),
        (None, Some(member)) => of_member(&details, member),
        (Some((index, row)), Some(member)) => {
            let mut lines = of_both(&details, index, row, member);
            lines.extend(of_shard(&details, index, row));
            lines
        }
    };
    let mut lines = lines;
    if let Some(reason) = details.blocked().filter(|_| shard.is_some() || member.is_some()) {
        lines.insert(1, format!("- nothing of this changes now: {reason}"));
    }
    let epoch = details.assignments.assignment_epoch;
    let is_told = |entry: &&HistoryEntry| is_about(entry, shard, member) || made_target(entry, epoch);
    let happened: Vec<&HistoryEntry> = details.history.iter().filter(is_told).take(SHOWN).collect();
    if screen.is_json() {
        let document = json!({
            "streamPrefix": details.stream,
            "consumerGroup": details.group,
            "state": details.assignments.state,
            "stable": details.is_stable(),
            "shardIndex": shard,
            "memberId": member,
            "explanation": lines,
            "reasons": details.reasons,
            "history": happened,
        });
        return screen.json(&document.to_string());
    }
    for line in &lines {
        screen.print(&escaped(line))?;
    }
    if !happened.is_empty() {
        screen.print("what happened last:")?;
    }
    for entry in happened {
        screen.print(&reported(entry, shard, member))?;
    }
    Ok(())
}

/// The group as a whole, a line for each thing that is waited for.
fn of_group(details: &GroupDetails) -> Vec<String> {
    let name = format!("{}/{}", details.stream, details.group);
    let assignments = &details.assignments;
    let live = details.members.members.iter().filter(|member| member.is_live()).count() as u64;
    if let Some(reason) = details.blocked() {
        let (state, live) = (&assignments.state, pluralize(live, "live member"));
        return vec![
            format!("{name} cannot work: {reason}"),
            format!("- what was recorded last stands: it is {state}, with {live}"),
        ];
    }
    let mut lines = Vec::new();
    let reasons: Vec<String> = match &assignments.reasons {
        Some(reasons) => reasons.iter().map(|reason| format!("- {}", reason.message)).collect(),
        // An older coordinator has no words for it.
        None => {
            let waiting = assignments.shards();
            let waiting = waiting.iter().filter(|(_, row)| row.state() != "OWNED");
            let waiting = alike(waiting.map(|(index, row)| (*index, row)));
            waiting
                .iter()
                .map(|alike| format!("- {}: {}", alike.shards.describe(), alike.reason(details)))
                .collect()
        }
    };
    if details.is_stable() {
        let shards = pluralize(u64::try_from(assignments.shards().len()).unwrap_or(u64::MAX), "shard");
        let read = if live == 1 { "reads" } else { "read" };
        let but = if assignments.warnings().next().is_some() { ", but needs a person" } else { "" };
        lines.push(format!("{name} is stable{but}: {} {read} {shards}", pluralize(live, "member")));
    } else {
        lines.push(format!(
            "{name} is not stable: it is {}, with {}",
            assignments.state,
            pluralize(live, "live member")
        ));
        if reasons.is_empty() {
            lines.push("- nothing is waited for any more: ask again".to_owned());
        }
    }
    lines.extend(reasons);
    // Putting out who comes back each time is no use.
    let members = || {
        let members = details.members.members.iter();
        members.filter(|member| {
            !assignments.warnings().any(|row| row.reason != "ZOMBIE" && row.is_about(&member.member_id))
        })
    };
    let late: Vec<&Member> = members().filter(|member| is_late(details, member)).collect();
    let idle = members().filter(|member| member.idle_since(details.members.now()).is_some());
    for (before, members) in [(LATE, late), (IDLE, idle.collect())] {
        if !members.is_empty() {
            lines.push(before.to_owned());
        }
        for member in members {
            let names = [&*details.stream, &details.group, &member.member_id];
            lines.push(format!("  {}", shell_command("evict", &names, "--reason TEXT")));
        }
    }
    if let Some(migration) = &details.migration {
        lines.push(format!(
            "migration {} from {} to {} is {}",
            migration.resharding_id,
            migration.from_shard_count,
            pluralize(migration.to_shard_count, "shard"),
            migration.state.as_str()
        ));
        lines.extend(describe_blockers(std::slice::from_ref(migration), &details.elsewhere));
    }
    let violations = assignments.invariant_violations.iter();
    lines.extend(violations.map(|it| format!("violated: {}: {} (run rsc doctor)", it.invariant, it.detail)));
    lines
}

/// Whether a member that sends heartbeats still has to give back what it holds, and less than a third of its time for that is left, as with the alert
/// `RscDrainNotProgressing`. Before, there is nothing to do about it.
fn is_late(details: &GroupDetails, member: &Member) -> bool {
    let has_to = details.assignments.revoke_progress.iter().any(|it| it.member_id == member.member_id);
    // Who is silent is gone when its lease is over; nothing makes that sooner.
    has_to
        && details.end_of_wait(&member.member_id).silent_since.is_none()
        && member.rebalance_deadline_at.zip(member.rebalance_timeout_ms).is_some_and(|(deadline, timeout)| {
            deadline.since(details.assignments.now().max(details.members.now())) < timeout / 3
        })
}

fn of_shard(details: &GroupDetails, index: u32, row: &Shard<'_>) -> Vec<String> {
    let whose = match (row.target, row.holder) {
        (Some(target), Some(holder)) if target == holder => format!("member {target:?} owns it"),
        (Some(target), Some(holder)) => {
            format!("member {holder:?} holds it, and member {target:?} should own it")
        }
        (Some(target), None) => format!("no member has it, and member {target:?} should own it"),
        (None, Some(holder)) => format!("member {holder:?} holds it, and nobody should own it"),
        (None, None) => "no member has it, and nobody should own it".to_owned(),
    };
    let mut lines =
        vec![format!("shard {index} of {}/{} is {}: {whose}", details.stream, details.group, row.state())];
    lines.push(format!("- {}", reason(details, index, row)));
    let holds = || details.assignments.holds.iter().filter(|hold| hold.shard_index == index);
    for warning in details.assignments.warnings() {
        let mut parties = holds().map(|hold| hold.member_id.as_str()).chain(row.target);
        if warning.shard_indexes.contains(&index) || parties.any(|id| warning.is_about(id)) {
            lines.push(format!("- {}", warning.message));
        }
    }
    for hold in holds().filter(|hold| !hold.renewed) {
        lines.push(format!(
            "- it is on hold for {:?} ({}) until {}: that one may still be reading",
            hold.member_id, hold.cause, hold.until
        ));
    }
    if index >= details.assignments.shard_count {
        lines.push(
            "- producers are not told of it: it is being removed, and read until it is empty".to_owned(),
        );
    }
    if let (Some(migration), Some(_)) = (&details.migration, details.drain(index)) {
        let of_shard = |migration: &MigrationResponse| {
            let mut of_shard = migration.clone();
            of_shard.drain.retain(|row| row.shard_index == index);
            of_shard
        };
        let elsewhere: Vec<MigrationResponse> = details.elsewhere.iter().map(of_shard).collect();
        lines.extend(describe_blockers(&[of_shard(migration)], &elsewhere));
    }
    lines
}

fn of_member(details: &GroupDetails, member: &Member) -> Vec<String> {
    let id = &member.member_id;
    let mut lines =
        vec![format!("member {id:?} of {}/{} is {}", details.stream, details.group, member.state)];
    for warning in details.assignments.warnings() {
        if warning.is_about(id) || warning.shard_indexes.iter().any(|it| member.target_shards.contains(*it)) {
            lines.push(format!("- {}", warning.message));
        }
    }
    if !member.is_live() {
        let cause = member.termination.as_deref().map_or("is gone", describe_termination);
        let at = member.terminated_at.map(|at| format!(", at {at}")).unwrap_or_default();
        lines.push(format!("- it {cause}{at}: it owns nothing, and may join again"));
        let mut held: BTreeMap<Timestamp, ShardSet> = BTreeMap::new();
        for hold in details.assignments.holds.iter().filter(|hold| hold.member_id == *id && !hold.renewed) {
            held.entry(hold.until).or_default().insert(hold.shard_index);
        }
        for (until, shards) in held {
            let shards = shards.describe_with_verb();
            lines.push(format!("- {shards} on hold for it until {until}: it may still be reading"));
        }
        return lines;
    }
    let live = details.members.members.iter().filter(|member| member.is_live()).count();
    let target = &member.target_shards;
    lines.push(format!(
        "- it should own {} ({}), of {} over {}",
        ranges_or_nothing(target),
        pluralize(u64::try_from(target.len()).unwrap_or(u64::MAX), "shard"),
        pluralize(u64::try_from(details.assignments.shards().len()).unwrap_or(u64::MAX), "shard"),
        pluralize(u64::try_from(live).unwrap_or(u64::MAX), "live member")
    ));
    lines.push(format!("- it may read {}", ranges_or_nothing(&member.assigned_shards)));
    if target.is_empty() && member.state == "LEAVING" {
        lines.push("- it is leaving: nothing is assigned to it any more".to_owned());
    } else if target.is_empty() && live > details.assignments.shards().len() {
        lines.push("- there are more members than shards: some own none".to_owned());
    }
    if !member.unread_shards.is_empty() {
        let (unread, since) = (member.unread_shards.describe(), details.unread(id));
        lines.push(format!("- it was granted {unread} and has not reported yet that it reads{since}"));
    }
    let shards = details.assignments.shards();
    let pending = shards.iter().filter(|(index, _)| member.pending_shards.contains(**index));
    for alike in alike(pending.map(|(index, row)| (*index, row))) {
        lines.push(format!(
            "- {} not its own yet: {}",
            alike.shards.describe_with_verb(),
            alike.reason(details)
        ));
    }
    let given_back =
        shards.iter().filter(|(_, row)| row.revoke.is_some_and(|revoke| revoke.member_id == *id));
    for alike in alike(given_back.map(|(index, row)| (*index, row))) {
        let goes = match (alike.row.target, alike.shards.len()) {
            (Some(target), _) if target == id => {
                if alike.shards.len() == 1 {
                    "is its own again"
                } else {
                    "are its own again"
                }
            }
            (Some(_), 1) => "goes to somebody else",
            (Some(_), _) => "go to somebody else",
            (None, 1) => "is no longer its own",
            (None, _) => "are no longer its own",
        };
        lines.push(format!("- {} {goes}: {}", alike.shards.describe(), alike.reason(details)));
    }
    let mut unknown: BTreeMap<&str, (ShardSet, u64)> = BTreeMap::new();
    for revoking in member.revoking_shards.iter().filter(|it| !shards.contains_key(&it.shard_index)) {
        let (shards, in_flight) = unknown.entry(&revoking.state).or_default();
        shards.insert(revoking.shard_index);
        *in_flight = in_flight.saturating_add(revoking.in_flight);
    }
    for (state, (shards, in_flight)) in unknown {
        let (shards, in_flight) = (shards.describe_with_verb(), pluralize(in_flight, "record"));
        lines.push(format!("- {shards} given back ({state}, {in_flight} in flight)"));
    }
    let deadline = member
        .rebalance_deadline_at
        .map(|at| format!("; it is fenced at {at} if it still drains"))
        .unwrap_or_default();
    lines.push(match details.end_of_wait(id).silence_of("it", Then::Read) {
        Some(silence) => format!("- {silence}"),
        None if details.blocked().is_some() => {
            format!("- the last heartbeat on record came {}", member.last_heartbeat_at)
        }
        None => format!(
            "- its last heartbeat came {}; its lease had {} left at {}{deadline}",
            member.last_heartbeat_at,
            duration(member.lease_remaining_ms),
            details.members.now()
        ),
    });
    lines
}

fn ranges_or_nothing(shards: &ShardSet) -> String {
    if shards.is_empty() { "nothing".to_owned() } else { shards.to_string() }
}

fn of_both(details: &GroupDetails, index: u32, row: &Shard<'_>, member: &Member) -> Vec<String> {
    let id = member.member_id.as_str();
    let (is_target, is_holder) = (row.target == Some(id), row.holder == Some(id));
    let message = match (is_target, is_holder) {
        (true, true) if row.state() == "OWNED" => format!("member {id:?} owns shard {index}"),
        (true, _) => {
            format!(
                "member {id:?} should own shard {index} and does not yet: {}",
                reason(details, index, row)
            )
        }
        (false, true) => {
            format!("member {id:?} still holds shard {index} and should not: {}", reason(details, index, row))
        }
        (false, false) if !member.is_live() => {
            let cause = member.termination.as_deref().map_or("is gone", describe_termination);
            format!("member {id:?} does not own shard {index}: it {cause}")
        }
        (false, false) => format!(
            "member {id:?} does not own shard {index} and should not: the target of epoch {} gives it to {}",
            details.assignments.assignment_epoch,
            row.target.map_or_else(|| "nobody".to_owned(), |target| format!("member {target:?}"))
        ),
    };
    vec![message]
}

fn unknown_shard(details: &GroupDetails, index: u32) -> CommandError {
    let (stream, group) = (&details.stream, &details.group);
    let count = pluralize(details.assignments.shard_count, "shard");
    let message =
        format!("NOT_FOUND: nobody reads shard {index} of {stream}/{group}: it has {count}, from 0 on");
    CommandError::new(Exit::NotFound, message)
}

/// Whether an entry tells of this shard or member; with both, of both in one transition.
fn is_about(entry: &HistoryEntry, shard: Option<u32>, member: Option<&str>) -> bool {
    transitions(&entry.entry).iter().any(|transition| fits(transition, shard, member))
}

fn fits(transition: &Value, shard: Option<u32>, member: Option<&str>) -> bool {
    shard.is_none_or(|shard| is_about_shard(transition, shard))
        && member.is_none_or(|member| transition["memberId"] == member)
}

/// Whether the present target was computed with this entry.
fn made_target(entry: &HistoryEntry, epoch: u64) -> bool {
    let is_target = |transition: &Value| transition["type"] == "TARGET_CHANGED";
    entry.entry["assignmentEpoch"] == epoch && transitions(&entry.entry).iter().any(is_target)
}

/// One line about an entry: what fits, and where the target was computed anew with it, that and who came or went.
fn reported(entry: &HistoryEntry, shard: Option<u32>, member: Option<&str>) -> String {
    let of_target = |transition: &Value| {
        transition["type"].as_str().is_some_and(|it| it == "TARGET_CHANGED" || it.starts_with("MEMBER_"))
    };
    let has_target = transitions(&entry.entry).iter().any(|it| it["type"] == "TARGET_CHANGED");
    let is_shown =
        |transition: &&Value| fits(transition, shard, member) || (has_target && of_target(transition));
    let shown: Vec<&Value> = transitions(&entry.entry).iter().filter(is_shown).collect();
    let at = entry.entry["at"].as_str().unwrap_or("unknown");
    format!("  {} {}", escaped(at), describe_entry(&json!({"transitions": shown})).join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group whose members "a" and "b" have been draining for so many seconds of a minute; "b" has said nothing of it.
    fn draining(seconds: u32) -> GroupDetails {
        silent(seconds, 0)
    }

    /// The same; the last heartbeats came so many seconds ago.
    fn silent(seconds: u32, ago: u32) -> GroupDetails {
        let heard = format!("2026-12-01T12:00:{:02}.000Z", seconds - ago);
        let lease = format!("2026-12-01T12:00:{:02}.000Z", seconds - ago + 15);
        let now = format!("2026-12-01T12:00:{seconds:02}.000Z");
        let deadline = "2026-12-01T12:01:00.000Z";
        let member = |id: &str| {
            json!({"memberId": id, "state": "ACTIVE", "memberEpoch": 2, "lastHeartbeatAt": heard, "leaseRemainingMs": 9_000,
                "memberLeaseExpiresAt": lease, "rebalanceDeadlineAt": deadline, "rebalanceTimeoutMs": 60_000})
        };
        let reasons = json!([]);
        let assignments = json!({"state": "RECONCILING", "groupEpoch": 2, "assignmentEpoch": 2, "shardCount": 3, "updatedAt": now,
            "reasons": reasons, "revokeProgress": [
                {"memberId": "a", "shardIndex": 0, "state": "DRAINING", "inFlight": 1, "deadline": deadline},
                {"memberId": "b", "shardIndex": 1, "state": null, "inFlight": null, "deadline": deadline}]});
        let members = json!({"updatedAt": now, "members": [member("a"), member("b"), member("c")]});
        GroupDetails {
            stream: "orders".to_owned(),
            group: "g".to_owned(),
            assignments: serde_json::from_value(assignments).unwrap(),
            reasons,
            members: serde_json::from_value(members).unwrap(),
            migration: None,
            elsewhere: Vec::new(),
            history: Vec::new(),
        }
    }

    #[test]
    fn only_who_is_late_is_to_be_put_out_and_everybody_who_is() {
        let evictions = |seconds| {
            let lines = of_group(&draining(seconds));
            lines.into_iter().filter(|line| line.contains("rsc evict")).collect::<Vec<_>>()
        };
        assert_eq!(evictions(1), [""; 0]);
        assert_eq!(evictions(40), [""; 0]);
        let both = ["a", "b"].map(|id| format!("  rsc evict orders g {id} --reason TEXT"));
        assert_eq!(evictions(41), both);
    }

    #[test]
    fn who_has_stopped_sending_heartbeats_is_gone_with_its_lease_and_not_to_be_put_out() {
        let details = silent(43, 8);
        assert!(!of_group(&details).iter().any(|line| line.contains("rsc evict")));
        let expected = "member \"a\" has to give it back (DRAINING, 1 record in flight); no heartbeat has come from it since \
            2026-12-01T12:00:35.000Z: if none does, it is gone at 2026-12-01T12:00:50.000Z, and its shards go to others";
        assert_eq!(reason(&details, 0, &details.assignments.shards()[&0]), expected);
        // Half a lease is no silence yet.
        assert!(
            reason(&silent(43, 7), 0, &details.assignments.shards()[&0])
                .contains("it is fenced if it has not by")
        );
    }

    #[test]
    fn a_member_that_answers_and_does_not_give_back_is_not_called_silent() {
        let details = draining(5);
        let shards = details.assignments.shards();
        let expected = "member \"b\" has to give it back (it has not reported that it is doing so; its last heartbeat came \
            2026-12-01T12:00:05.000Z, how much is in flight is unknown); it is fenced if it has not by 2026-12-01T12:01:00.000Z, \
            and others may read when its lease has run out, too, at 2026-12-01T12:01:15.000Z at the latest";
        assert_eq!(reason(&details, 1, &shards[&1]), expected);
    }
}
