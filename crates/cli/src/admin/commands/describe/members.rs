//! The members in `rsc describe`.

use rsc_protocol::admin::MemberState;
use rsc_protocol::diagnostics::{MemberRow, Members, Termination};
use rsc_protocol::time::ago;
use rsc_protocol::{ShardSet, pluralize};

use super::{MAX_ROWS, print_omitted};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{
    Field, NONE, Tone, duration, field, or_none, plain, ranges, toned, wire_name,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// In the short table, shards are counted if their ranges are longer than this.
const MAX_RANGES_WIDTH: usize = 24;

/// The order in which members are listed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    HasProblem,
    Rebalancing,
    Reading,
    Idle,
    Terminated,
}

pub(super) fn print(screen: &Screen, members: &Members, shows_all: bool) -> CommandResult {
    if members.members.is_empty() {
        return screen.print("no member has joined yet");
    }
    let mut rows: Vec<&MemberRow> = members.members.iter().collect();
    rows.sort_by_cached_key(|member| rank(members, member));
    if shows_all {
        return print_in_full(screen, members, rows);
    }
    // With more columns, the ID of a Kubernetes pod would not fit into 80.
    let mut table = TableBuilder::new(screen, &["MEMBER", "STATE", "SHARDS"]).wrappable(&["SHARDS"]);
    for member in rows.iter().take(MAX_ROWS) {
        let shards = if member.state.is_live() {
            describe_shards(member)
        } else {
            format!("none; last seen {}", ago(member.last_heartbeat_at, members.read_at))
        };
        table.row([field(&member.member_id), member_state_field(member), plain(shards)]);
    }
    table.print()?;
    print_omitted(screen, rows.len().saturating_sub(MAX_ROWS), "member")
}

/// Prints `rows` with all columns.
pub(super) fn print_in_full<'m>(
    screen: &Screen,
    members: &Members,
    rows: impl IntoIterator<Item = &'m MemberRow>,
) -> CommandResult {
    let names = [
        "MEMBER",
        "STATE",
        "EPOCH",
        "ASSIGNED",
        "PENDING",
        "REVOKING",
        "LEASE LEFT",
        "CRASH NOTICED",
        "LAST HEARTBEAT",
        "NAME",
    ];
    let mut table = TableBuilder::new(screen, &names).shard_ranges(&["ASSIGNED", "PENDING", "REVOKING"]);
    for member in rows {
        let is_live = member.state.is_live();
        let crash_noticed = if member.has_will { "at once" } else { "at lease end" };
        table.row([
            field(&member.member_id),
            member_state_field(member),
            plain(member.member_epoch),
            plain(ranges(&assigned_shards(member))),
            plain(ranges(&member.pending_shards)),
            plain(ranges(&revoking_shards(member))),
            plain(if is_live { duration(member.lease_remaining_ms) } else { NONE.to_owned() }),
            plain(if is_live { crash_noticed } else { NONE }),
            plain(ago(member.last_heartbeat_at, members.read_at)),
            or_none(member.member_name.as_ref()),
        ]);
    }
    table.print()
}

fn rank(members: &Members, member: &MemberRow) -> Rank {
    if members.problems.iter().any(|problem| problem.is_about(&member.member_id)) {
        Rank::HasProblem
    } else if !member.state.is_live() {
        Rank::Terminated
    } else if !member.pending_shards.is_empty() || !revoking_shards(member).is_empty() {
        Rank::Rebalancing
    } else if member.target_shards.is_empty() {
        Rank::Idle
    } else {
        Rank::Reading
    }
}

/// Returns the shards that the member reads, including revoked ones that it still reports as owned.
fn assigned_shards(member: &MemberRow) -> ShardSet {
    let mut assigned = member.assigned_shards.minus(&member.unconfirmed_shards);
    assigned.extend(member.current_shards.iter());
    assigned
}

/// Returns the shards that the member must release.
fn revoking_shards(member: &MemberRow) -> ShardSet {
    if !member.state.is_live() {
        return ShardSet::new();
    }
    let mut revoking: ShardSet = member.revoking_shards.iter().map(|row| row.shard_index).collect();
    revoking.extend(member.ownership().iter().filter(|shard| !member.target_shards.contains(*shard)));
    revoking
}

/// Returns a text such as `0-1; releasing 2-3`.
fn describe_shards(member: &MemberRow) -> String {
    let revoking = revoking_shards(member);
    let kept = assigned_shards(member).minus(&revoking);
    let mut parts = Vec::new();
    for (label, shards) in [("", &kept), ("releasing ", &revoking), ("awaiting ", &member.pending_shards)] {
        if !shards.is_empty() {
            parts.push(format!("{label}{}", abbreviated(shards)));
        }
    }
    if parts.is_empty() { NONE.to_owned() } else { parts.join("; ") }
}

/// Formats shards as `0-3,7`, or counts them if that would be long.
pub(super) fn abbreviated(shards: &ShardSet) -> String {
    let text = ranges(shards);
    if text.len() > MAX_RANGES_WIDTH { pluralize(shards.len() as u64, "shard") } else { text }
}

fn member_state_field(member: &MemberRow) -> Field {
    // The API reports a clean shutdown as EXPIRED, which reads as a crash.
    match member.termination.filter(|_| !member.state.is_live()) {
        Some(Termination::Left) => return toned("LEFT", Tone::Dim),
        Some(Termination::ProcessEnded) => return toned("PROCESS_ENDED", Tone::Dim),
        _ => {}
    }
    let tone = match member.state {
        MemberState::Active => Tone::Good,
        MemberState::Starting | MemberState::Leaving => Tone::Waiting,
        MemberState::Expired => Tone::Dim,
        MemberState::Fenced => Tone::Bad,
    };
    toned(wire_name(member.state), tone)
}
