//! Reports the progress of a resize in one line on standard error.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use rsc_process::log_writer::print_line;
use rsc_process::time::local_time;
use rsc_protocol::problems::{GroupProblems, Problem, ProblemKind, Severity};
use rsc_protocol::time::due;
use rsc_protocol::{Timestamp, pluralize};

use super::held_keys::ResizeStatus;
use super::problems::headline;
use crate::admin::output::format::{at_least, escaped};

/// Without a terminal, the time before the first line, and between two lines.
const LINE_INTERVAL: Duration = Duration::from_mins(1);

/// A line that is redrawn on a terminal, and otherwise printed occasionally.
pub(super) struct Progress {
    spinner: Option<ProgressBar>,
    printed_at: Instant,
    /// Whether the last printed line named a problem.
    was_blocked: bool,
}

impl Progress {
    pub(super) fn new() -> Self {
        let spinner = io::stderr().is_terminal().then(ProgressBar::new_spinner);
        Progress { spinner, printed_at: Instant::now(), was_blocked: false }
    }

    /// Shows the work that is left, and the most severe problem that can keep it from being done.
    pub(super) fn show(&mut self, status: &ResizeStatus, found: &[GroupProblems]) {
        let blocker = found
            .iter()
            .filter_map(|group| Some((group, group.problems.iter().find(|problem| can_block(problem))?)))
            .min_by_key(|(_, problem)| problem.severity)
            .map(|(group, problem)| {
                let prefix = format!("{}/{}: ", group.stream_prefix, group.consumer_group);
                format!("{}. {}", headline(&prefix, problem), escaped(&problem.detail))
            });
        self.show_line(describe_remaining(status, local_time()), blocker);
    }

    /// Removes the line from a terminal, until it is shown again.
    pub(super) fn clear(&mut self) {
        if let Some(spinner) = &mut self.spinner {
            spinner.finish_and_clear();
            *spinner = ProgressBar::new_spinner();
        }
    }

    fn show_line(&mut self, mut line: String, blocker: Option<String>) {
        let is_blocked = blocker.is_some();
        if let Some(blocker) = blocker {
            line = format!("{line}; {blocker}");
        }
        if let Some(spinner) = &self.spinner {
            spinner.set_message(line);
            spinner.tick();
        } else if (is_blocked && !self.was_blocked) || self.printed_at.elapsed() >= LINE_INTERVAL {
            print_line(&line);
            self.printed_at = Instant::now();
            self.was_blocked = is_blocked;
        }
    }
}

fn can_block(problem: &Problem) -> bool {
    match problem.severity {
        Severity::Error => problem.kind != ProblemKind::ShardFull,
        Severity::Warning | Severity::Other(_) => {
            !matches!(problem.kind, ProblemKind::DeadLetters | ProblemKind::RedisMemory)
        }
        Severity::Info => problem.kind == ProblemKind::Paused,
    }
}

/// Returns the end of a timed wait, or else the number of messages from before the resize that are left.
fn describe_remaining(status: &ResizeStatus, now: Timestamp) -> String {
    let deadlines = status.migrations.iter().filter_map(|row| row.waits_until);
    if let Some(until) = deadlines.max().filter(|until| *until > now) {
        return format!("next step {}", due(until, now));
    }
    let mut messages = 0;
    let mut is_at_least = false;
    for group in status.groups.values().filter(|group| group.has_consumers) {
        let older = group.waiting_for.iter().map(|shard| shard.remaining);
        messages = older.fold(0, u64::saturating_add).max(messages);
        is_at_least |= group.waiting_for.iter().any(|shard| shard.remaining_is_at_least);
    }
    for row in &status.migrations {
        let waits = || row.drain.iter().flat_map(|shard| &shard.waits_for);
        let undrained = waits().map(|wait| wait.undelivered.saturating_add(wait.pending));
        messages = undrained.fold(0, u64::saturating_add).max(messages);
        is_at_least |= waits().any(|wait| wait.undelivered_is_at_least);
    }
    if messages == 0 {
        return "waiting for the groups".to_owned();
    }
    format!("{}{} left", at_least(is_at_least), pluralize(messages, "older message"))
}
