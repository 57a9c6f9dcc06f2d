//! Reports the progress of a resize on standard error.
//!
//! A resize that advances takes one line. What it waits for, and what an operator can do about that,
//! is shown only once it has stopped advancing.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rsc_process::log_writer::print_line;
use rsc_process::time::local_time;
use rsc_protocol::problems::{GroupProblems, Problem, ProblemKind};
use rsc_protocol::resize::MigrationResponse;
use rsc_protocol::time::due;
use rsc_protocol::{Timestamp, pluralize};

use super::held_keys::ResizeStatus;
use super::migrations::awaits_release;
use crate::admin::output::format::{at_least, escaped, wrapped};

/// A resize is stuck if nothing has changed for this long. A handoff takes a few heartbeats.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// Without a terminal, the time before the first line, and between two lines.
const LINE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of lines below the progress bar.
const MAX_LINES: usize = 8;

/// The work that a resize has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Remaining {
    /// The end of a wait that only time ends, such as for the producers' cached routing.
    waits_until: Option<Timestamp>,
    drained_shards: u64,
    removed_shards: u64,
    /// The messages from before the resize that the slowest group has not finished.
    messages: u64,
    /// Whether `messages` is only a lower bound, which does not fall while the group advances.
    is_at_least: bool,
}

impl Remaining {
    fn of(status: &ResizeStatus, now: Timestamp) -> Self {
        let (drained_shards, removed_shards) = drained(&status.migrations);
        let deadlines = status.migrations.iter().filter_map(|row| row.waits_until);
        let waits_until = deadlines.max().filter(|until| *until > now);
        let mut remaining = Remaining { waits_until, drained_shards, removed_shards, ..Remaining::default() };
        for group in status.groups.values().filter(|group| group.has_consumers) {
            let older = group.waiting_for.iter().map(|shard| shard.remaining);
            remaining.messages = remaining.messages.max(older.fold(0, u64::saturating_add));
            remaining.is_at_least |= group.waiting_for.iter().any(|shard| shard.remaining_is_at_least);
        }
        for row in &status.migrations {
            let waits = || row.drain.iter().flat_map(|shard| &shard.waits_for);
            let undrained = waits().map(|wait| wait.undelivered.saturating_add(wait.pending));
            remaining.messages = remaining.messages.max(undrained.fold(0, u64::saturating_add));
            remaining.is_at_least |= waits().any(|wait| wait.undelivered_is_at_least);
        }
        remaining
    }

    /// Returns a line such as `1/4 shards drained, 20 older messages left`.
    fn describe(&self, now: Timestamp) -> String {
        if let Some(until) = self.waits_until {
            return format!("next step {}", due(until, now));
        }
        let mut parts = Vec::new();
        if self.removed_shards > 0 {
            parts.push(format!("{}/{} shards drained", self.drained_shards, self.removed_shards));
        }
        if self.messages > 0 {
            let messages = pluralize(self.messages, "older message");
            parts.push(format!("{}{messages} left", at_least(self.is_at_least)));
        }
        if parts.is_empty() { "waiting for the groups".to_owned() } else { parts.join(", ") }
    }
}

/// Returns `(done, total)` for removed shards. A shard is done once drained and released.
fn drained(rows: &[MigrationResponse]) -> (u64, u64) {
    let unreleased =
        |row: &MigrationResponse| row.drain.iter().filter(|shard| awaits_release(row, shard)).count();
    let done = rows.iter().map(|row| row.retired_shards.len().saturating_sub(unreleased(row))).min();
    let all = rows.iter().map(|row| row.retired_shards.len() + row.draining_shards.len()).max();
    (done.unwrap_or(0) as u64, all.unwrap_or(0) as u64)
}

/// Returns whether the coordinator has found that messages do not flow.
fn has_blocking_problem(found: &[GroupProblems]) -> bool {
    let is_blocking = |problem: &Problem| {
        let names_a_job = problem.kind == ProblemKind::Behind && problem.member_id.is_some();
        problem.is_error()
            || names_a_job
            || matches!(
                problem.kind,
                ProblemKind::Paused | ProblemKind::NoConsumer | ProblemKind::ResizeBlocked
            )
    };
    found.iter().flat_map(|group| &group.problems).any(is_blocking)
}

/// A bar on a terminal, and otherwise an occasional line.
pub(super) struct Progress {
    bar: Option<ProgressBar>,
    /// Terminal width in columns.
    width: usize,
    started_at: Timestamp,
    remaining: Remaining,
    most_messages: u64,
    /// When the resize last advanced.
    advanced_at: Instant,
    printed_at: Instant,
    /// The last advice or error that was printed without a terminal, without its figures.
    last_notice: String,
}

impl Progress {
    pub(super) fn new() -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(Some(100), ProgressDrawTarget::stderr());
            if let Ok(style) = ProgressStyle::with_template("{spinner} [{bar:12}] {elapsed} {msg}") {
                bar.set_style(style.progress_chars("=> "));
            }
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        });
        let width = comfy_table::Table::new().use_stderr().width().filter(|width| *width > 0);
        Progress {
            bar,
            width: usize::from(width.unwrap_or(80)),
            started_at: local_time(),
            remaining: Remaining::default(),
            most_messages: 0,
            advanced_at: Instant::now(),
            printed_at: Instant::now(),
            last_notice: String::new(),
        }
    }

    /// Shows the latest status. `advice` is shown only if the resize is stuck.
    pub(super) fn show(&mut self, status: &ResizeStatus, found: &[GroupProblems], advice: &[String]) {
        let now = local_time();
        let remaining = Remaining::of(status, now);
        let may_advance_unseen = remaining.is_at_least && !has_blocking_problem(found);
        if remaining != self.remaining || remaining.waits_until.is_some() || may_advance_unseen {
            self.advanced_at = Instant::now();
        }
        self.remaining = remaining;
        self.most_messages = self.most_messages.max(remaining.messages);
        let is_stuck = self.advanced_at.elapsed() >= STUCK_AFTER;
        self.show_lines(&remaining.describe(now), if is_stuck { advice } else { &[] });
        if let Some(bar) = &self.bar {
            bar.set_position(self.percent_done(now).max(bar.position()));
        }
    }

    pub(super) fn show_error(&mut self, text: &str) {
        self.show_lines("retrying", &[escaped(text)]);
    }

    pub(super) fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }

    /// Estimates the progress by whichever is further behind: the timed wait or the older messages.
    fn percent_done(&self, now: Timestamp) -> u64 {
        let percent = |done: u64, all: u64| done.saturating_mul(100).checked_div(all).unwrap_or(100);
        let millis_until = |time: Timestamp| u64::try_from(time.since(self.started_at)).unwrap_or(0);
        let Remaining { waits_until, messages, .. } = self.remaining;
        let of_time = waits_until.map_or(100, |until| percent(millis_until(now), millis_until(until)));
        let of_messages = percent(self.most_messages - messages, self.most_messages);
        // Before the coordinator has reported any work, nothing is known to be done.
        let is_unknown = waits_until.is_none() && self.most_messages == 0;
        if is_unknown { 0 } else { of_time.min(of_messages).min(99) }
    }

    /// Shows a one-line `summary`, and the lines of a `notice` below it.
    fn show_lines(&mut self, summary: &str, notice: &[String]) {
        if let Some(bar) = &self.bar {
            let mut lines = vec![summary.to_owned()];
            lines.extend(notice.iter().take(MAX_LINES).map(|line| wrapped(line, self.width, "  ")));
            if notice.len() > MAX_LINES {
                lines.push(format!("and {} more: see rsc migrations", notice.len() - MAX_LINES));
            }
            return bar.set_message(lines.join("\n"));
        }
        // A countdown or an age alone does not make a notice new.
        let without_figures = notice.concat().replace(|character: char| character.is_ascii_digit(), "");
        let is_new_notice = !notice.is_empty() && without_figures != self.last_notice;
        if is_new_notice || self.printed_at.elapsed() >= LINE_INTERVAL {
            print_line(summary);
            self.printed_at = Instant::now();
        }
        if is_new_notice {
            notice.iter().for_each(|line| print_line(line));
            self.last_notice = without_figures;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreleased_shard_does_not_count_as_drained() {
        let at = "2026-12-01T12:00:00.000Z";
        let row = |held: &[u32]| -> MigrationResponse {
            let drain = held.iter().map(|shard| {
                serde_json::json!({"shardIndex": shard, "streamKey": "s", "empty": true, "exists": true, "owner": "m1", "since": at,
                    "waitsFor": []})
            });
            let row = serde_json::json!({"reshardingId": "r", "streamPrefix": "s", "consumerGroup": "g", "fromShardCount": 8,
                "toShardCount": 4, "state": "DRAINING", "createdAt": at, "updatedAt": at, "requestedBy": "a", "reason": "b",
                "deprecatedAfter": null, "retire": "KEEP", "activatedAt": at, "drain": drain.collect::<Vec<_>>(),
                "drainingShards": [{"shardIndex": 4}],
                "retiredShards": [{"shardIndex": 5}, {"shardIndex": 6}, {"shardIndex": 7}]});
            serde_json::from_value(row).unwrap()
        };
        assert_eq!(drained(&[row(&[])]), (3, 4));
        assert_eq!(drained(&[row(&[]), row(&[5, 6])]), (1, 4));
    }
}
