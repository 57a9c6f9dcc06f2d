//! `rsc scale`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Method;
use rsc_protocol::ordering::OrderStatus;
use rsc_protocol::problems::GroupProblems;
use rsc_protocol::resize::{MigrationResponse, NOOP, Retire, ScalePlan, ScaleRequest, ScaleResponse};
use rsc_protocol::{ErrorCode, ShardRef, ShardSet, Timestamp, pluralize};
use serde_json::{Map, Value, json};

use super::held_keys::{NamedKey, ResizeStatus, Settling};
use super::migrations::{awaits_release, describe_progress};
use super::mutation::{WOULD_BE_REJECTED, print_warnings, would_be_rejected};
use super::ordering::describe_key_order_wait;
use super::problems;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments};
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::{duration, escaped, field, or_none, plain, ranges, wrapped};
use crate::admin::output::screen::Screen;
use crate::admin::output::shell::shell_command;
use crate::admin::output::table::TableBuilder;
use crate::admin::prompt::confirm;
use crate::admin::times::parse_future_time;
use crate::process::log_writer::print_line;
use crate::process::time::local_time;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Without a terminal, a status in which only figures have changed is printed this often.
const FIGURES_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of status lines below the progress bar.
const MAX_LINES: usize = 8;
/// `--wait` fails after all coordinators have been unreachable for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Resize a stream.
///
/// Returns once the new count is published to producers; removed shards drain in the background.
/// With --wait, reports progress on standard error until the resize completes in every group,
/// and every group that has consumers has finished the messages from before the resize. If only
/// held keys are left, it names them and succeeds.
#[derive(Args, Clone, Debug)]
pub struct ScaleArguments {
    /// The stream prefix
    #[arg(value_name = "STREAM")]
    stream: String,
    /// The new shard count
    #[arg(value_name = "COUNT", allow_negative_numbers = true)]
    count: i64,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Whether to keep or delete the keys of removed shards once they are drained
    #[arg(long, value_enum, value_name = "MODE")]
    retire: Option<RetireMode>,
    /// Earliest completion time, such as 2026-12-01T12:00:00Z, or 5m from now; rollback is possible
    /// until then
    #[arg(long, value_name = "INSTANT", value_parser = parse_future_time)]
    deprecated_after: Option<Timestamp>,
    /// Wait until the resize completes, or only held keys are left
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Maximum time to wait [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RetireMode {
    /// Keep the keys
    Keep,
    /// Delete the keys; if you have set a retention window, once their messages have left it
    Delete,
}

impl ScaleArguments {
    fn path(&self) -> [&str; 3] {
        ["streams", &self.stream, "scale"]
    }

    fn request(&self, client: &Client, dry_run: bool) -> CommandResult<Value> {
        let request = ScaleRequest {
            target_shard_count: self.count,
            requested_by: self.change.requested_by(client.user())?,
            reason: self.reason.clone(),
            deprecated_after: self.deprecated_after,
            retire: self.retire.map(|retire| match retire {
                RetireMode::Keep => Retire::Keep,
                RetireMode::Delete => Retire::Delete,
            }),
            dry_run,
        };
        serde_json::to_value(request).map_err(|error| CommandError::failed(error.to_string()))
    }
}

pub(crate) async fn scale(client: &Client, screen: &Screen, arguments: &ScaleArguments) -> CommandResult {
    if arguments.change.dry_run {
        return dry_run(client, screen, arguments).await;
    }
    let path = arguments.path();
    if arguments.change.needs_confirmation() {
        let plan: ScalePlan =
            client.mutate(Method::POST, &path, &arguments.request(client, true)?).await?.value;
        // Also prompt on a conflict: it may clear, and the request could then remove shards.
        if !plan.shards_to_drain.is_empty() || !plan.refusals.is_empty() || !plan.warnings.is_empty() {
            problems::describe_groups(&plan.group_problems).iter().for_each(|line| print_line(line));
            confirm(&[summary(&plan)])?;
        }
    }
    let response = client.mutate(Method::POST, &path, &arguments.request(client, false)?).await?;
    let accepted: ScaleResponse = response.value;
    let stream = &arguments.stream;
    let id = &accepted.resharding_id;
    let count = pluralize(accepted.target_shard_count, "shard");
    if screen.is_json() {
        // With `--wait`, the document also has the outcome.
        if !arguments.wait {
            screen.json(&response.text)?;
        }
    } else if id == NOOP {
        screen.print(&escaped(&format!("stream {stream} already has {count}: nothing was changed")))?;
    } else {
        let label = accepted.migrations.first().and_then(|row| row.kind.label(row.to_shard_count));
        let goal = label.map_or(format!("to {count}"), |label| format!("({label})"));
        let groups = accepted.affected_consumer_groups.join(", ");
        screen.print(&escaped(&format!("migration {id} {goal} is in progress for groups: {groups}")))?;
    }
    print_warnings(&accepted.warnings);
    if accepted.target_shard_count == 0 && id != NOOP {
        print_line("warning: publishing will fail because the stream has no shards");
    }
    if arguments.wait {
        ResizeWaiter { client, arguments, accepted: &accepted }.wait(screen, &response.text).await?;
    }
    Ok(())
}

async fn dry_run(client: &Client, screen: &Screen, arguments: &ScaleArguments) -> CommandResult {
    let response = client.mutate(Method::POST, &arguments.path(), &arguments.request(client, true)?).await?;
    let plan: ScalePlan = response.value;
    if screen.is_json() {
        screen.json(&response.text)?;
    } else {
        print_plan(screen, &plan)?;
    }
    if plan.refusals.is_empty() {
        return Ok(());
    }
    Err(would_be_rejected(CommandError::new(Exit::Conflict, escaped(&plan.refusals.join("; ")))))
}

fn shard_set(shards: &[ShardRef]) -> ShardSet {
    shards.iter().map(|shard| shard.shard_index).collect()
}

/// Returns everything in the plan that needs the operator's attention.
fn concerns(plan: &ScalePlan) -> Vec<String> {
    let mut concerns = Vec::new();
    if plan.from_shard_count > 0 && plan.target_shard_count == 0 {
        concerns.push("publishing would fail because the stream would have no shards".to_owned());
    }
    concerns.extend(plan.warnings.iter().cloned());
    concerns
}

/// Describes the plan for the confirmation prompt.
fn summary(plan: &ScalePlan) -> String {
    let mut parts = vec![describe_change(plan)];
    parts.extend(concerns(plan));
    let summary = parts.join("; ");
    if plan.refusals.is_empty() {
        return summary;
    }
    format!("{WOULD_BE_REJECTED}: {}. Otherwise, {summary}", plan.refusals.join("; "))
}

fn describe_change(plan: &ScalePlan) -> String {
    let stream = &plan.stream_prefix;
    let retire = match plan.retire {
        Retire::Keep => "keeping the Redis keys",
        Retire::Delete => "deleting the Redis keys",
    };
    let drained = shard_set(&plan.shards_to_drain);
    let removal = if drained.is_empty() {
        "no shards are removed".to_owned()
    } else {
        format!("{} drained and removed, {retire}", drained.describe_with_verb())
    };
    format!(
        "stream {stream} goes from {} to {}: {removal}; {:.0} % of partition keys move to another shard",
        plan.from_shard_count,
        pluralize(plan.target_shard_count, "shard"),
        plan.keys_changing_shard * 100.0
    )
}

fn print_plan(screen: &Screen, plan: &ScalePlan) -> CommandResult {
    screen.print(if plan.refusals.is_empty() {
        "dry run, nothing was changed"
    } else {
        "dry run, nothing was changed; the request would be rejected now, otherwise the plan is:"
    })?;
    print_overview(screen, plan)?;
    print_moves(screen, plan)?;
    let concerns = concerns(plan);
    for concern in &concerns {
        screen.print(&escaped(concern))?;
    }
    problems::print(screen, &problems::describe_groups(&plan.group_problems))?;
    // Without this condition, the line would read as an all-clear below a warning.
    if concerns.is_empty() {
        screen
            .print("all live members keep key order; producers cannot be listed, so check their clients")?;
    }
    Ok(())
}

fn print_overview(screen: &Screen, plan: &ScalePlan) -> CommandResult {
    let title = escaped(&plan.stream_prefix);
    let mut table = TableBuilder::new(screen, &["STREAM", &title]).wrappable(&[&title]);
    let from = plan.from_shard_count;
    let to = plan.target_shard_count;
    let count = if from == to { format!("{to}, unchanged") } else { format!("{from} -> {to}") };
    table.row([plain("shards"), plain(count)]);
    table.row([plain("groups"), field(plan.affected_consumer_groups.join(", "))]);
    table.row([plain("added"), plain(ranges(&shard_set(&plan.added_shards)))]);
    table.row([plain("to be drained"), plain(ranges(&shard_set(&plan.shards_to_drain)))]);
    let retire = if plan.retire == Retire::Delete { "deleted" } else { "kept" };
    table.row([plain("removed keys"), plain(retire)]);
    table.row([plain("partition keys moved"), plain(format!("{:.1} %", plan.keys_changing_shard * 100.0))]);
    let wait = i64::try_from(plan.producer_cache_wait_ms).unwrap_or(i64::MAX);
    table.row([plain("producer cache wait"), plain(duration(wait))]);
    table.print()
}

fn print_moves(screen: &Screen, plan: &ScalePlan) -> CommandResult {
    let mut table = TableBuilder::new(screen, &["GROUP", "SHARD", "FROM", "TO"]);
    for group in &plan.groups {
        for shard in &group.moves {
            table.row([
                field(&group.consumer_group),
                plain(shard.shard_index),
                or_none(shard.from.as_ref()),
                or_none(shard.to.as_ref()),
            ]);
        }
    }
    if table.is_empty() { Ok(()) } else { table.print() }
}

/// Implements `--wait`.
struct ResizeWaiter<'a> {
    client: &'a Client,
    arguments: &'a ScaleArguments,
    accepted: &'a ScaleResponse,
}

impl ResizeWaiter<'_> {
    /// Waits, and prints the outcome. `document` is the response to the scale request.
    async fn wait(&self, screen: &Screen, document: &str) -> CommandResult {
        let mut status =
            ResizeStatus { migrations: self.accepted.migrations.clone(), ..ResizeStatus::default() };
        let mut progress = Progress::new();
        let result = self.follow(&mut status, &mut progress).await;
        progress.end();
        let mut keys = Vec::new();
        if result.is_ok() {
            let idle = status.groups.iter().filter(|(_, group)| !group.has_consumers);
            describe_waiting_groups(idle).iter().for_each(|wait| print_line(&format!("warning: {wait}")));
            keys = status.name_keys(self.client, &self.arguments.stream).await;
        }
        if screen.is_json() {
            // Start from the text, which keeps fields that this version does not know.
            let mut fields: Map<String, Value> = serde_json::from_str(document).unwrap_or_default();
            fields.insert("completed".to_owned(), json!(result.is_ok() && status.is_complete()));
            fields.insert("heldKeyCount".to_owned(), json!(status.held_key_count()));
            fields.insert("heldKeys".to_owned(), json!(keys));
            screen.json(&Value::Object(fields).to_string())?;
            return result;
        }
        result?;
        self.describe_outcome(&status, &keys).iter().try_for_each(|line| screen.print(&escaped(line)))
    }

    fn describe_outcome(&self, status: &ResizeStatus, keys: &[NamedKey]) -> Vec<String> {
        let stream = self.arguments.stream.as_str();
        let id = &self.accepted.resharding_id;
        let count = pluralize(self.accepted.target_shard_count, "shard");
        if status.is_complete() {
            return Vec::from_iter(
                (id != NOOP).then(|| format!("migration {id} completed: {stream} has {count}")),
            );
        }
        let mut lines = vec![format!(
            "{stream} has {count} and the other keys flow; the resize ends when these are finished:"
        )];
        for group in status.unfinished_groups() {
            let named: Vec<_> = keys.iter().filter(|key| key.consumer_group == group).collect();
            lines.extend(named.iter().map(|key| format!("- group {group}: {}", key.describe())));
            let held = status.groups.get(group).map_or(0, |group| group.held_key_count);
            let unnamed = held.saturating_sub(named.len()) as u64;
            if unnamed > 0 {
                lines.push(format!("- group {group}: {} not listed", pluralize(unnamed, "held key")));
            } else if named.is_empty() {
                lines.push(format!("- group {group}: pending messages in removed shards"));
            }
            lines.push(format!("  {}", shell_command("pending", &[stream, group], "")));
        }
        lines
    }

    /// Polls until the resize is complete, or waits only for held keys. Updates `status`.
    async fn follow(&self, status: &mut ResizeStatus, progress: &mut Progress) -> CommandResult {
        let started = Instant::now();
        let mut last_response = Instant::now();
        let mut groups: BTreeSet<String> = self.accepted.affected_consumer_groups.iter().cloned().collect();
        let mut settling = Settling::default();
        let mut found = Vec::new();
        loop {
            match self.poll(&groups).await {
                Ok(current) => {
                    last_response = Instant::now();
                    *status = current;
                    check_not_rolled_back(&status.migrations)?;
                    check_not_replaced(&status.migrations)?;
                    if status.is_complete() || settling.observe(status, local_time()) {
                        return Ok(());
                    }
                    // A group that was created meanwhile has joined the migration.
                    let draining = status.drain_waits().filter(|(_, wait)| wait.coordinated);
                    groups.extend(draining.map(|(_, wait)| wait.consumer_group.clone()));
                    found = problems::fetch_for_resize(self.client, &self.arguments.stream).await;
                    progress.show(&status.migrations, &describe_waiting_groups(&status.groups), &found);
                }
                Err(error)
                    if error.exit == Exit::Unreachable && last_response.elapsed() < UNREACHABLE_TIMEOUT =>
                {
                    progress.show_error(&error.message);
                }
                Err(error) => return Err(error),
            }
            let remaining = self.arguments.timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
            if remaining.is_zero() {
                return Err(self.timeout_error(status, &found));
            }
            tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
        }
    }

    /// Reads the resize in `groups`. Skips those that have been deleted, and fails if none is left.
    async fn poll(&self, groups: &BTreeSet<String>) -> CommandResult<ResizeStatus> {
        let mut status = ResizeStatus::default();
        for group in groups {
            match self.poll_group(group).await {
                Ok((row, order)) => {
                    status.migrations.extend(row);
                    status.groups.insert(group.clone(), order);
                }
                Err(error) if error.code == Some(ErrorCode::GroupNotFound) => {}
                Err(error) => return Err(error),
            }
        }
        if status.groups.is_empty() {
            let message = format!("all groups of stream {:?} were deleted", self.arguments.stream);
            return Err(api_error(ErrorCode::StreamNotFound, &message));
        }
        Ok(status)
    }

    async fn poll_group(&self, group: &str) -> CommandResult<(Option<MigrationResponse>, OrderStatus)> {
        let stream = self.arguments.stream.as_str();
        let row = match self.accepted.resharding_id.as_str() {
            NOOP => None,
            id => Some(self.client.fetch(&["streams", stream, "groups", group, "migrations", id]).await?),
        };
        Ok((row, self.client.fetch(&monitoring_path(stream, group, &["ordering"])).await?))
    }

    fn timeout_error(&self, status: &ResizeStatus, found: &[GroupProblems]) -> CommandError {
        let subject = match self.accepted.resharding_id.as_str() {
            NOOP => "the last resize".to_owned(),
            id => format!("migration {id}"),
        };
        let mut lines = vec![format!(
            "{subject} did not complete within {}, and was not cancelled",
            humantime::format_duration(self.arguments.timeout.unwrap_or_default())
        )];
        lines.extend(describe_progress(&status.migrations, local_time()));
        lines.extend(describe_waiting_groups(&status.groups));
        lines.extend(problems::describe_groups(found));
        CommandError::failed(lines.join("\n"))
    }
}

fn without_figures(lines: &[String]) -> String {
    lines.concat().replace(|character: char| character.is_ascii_digit(), "")
}

fn check_not_rolled_back(rows: &[MigrationResponse]) -> CommandResult {
    let Some(row) = rows.iter().find(|row| row.state.is_rollback()) else { return Ok(()) };
    let reason = row.rollback.as_ref().map(|note| format!("{}: {}", note.requested_by, note.reason));
    let reason = escaped(&reason.unwrap_or_default());
    let message = format!("migration {} is being rolled back ({reason})", row.resharding_id);
    Err(CommandError::new(Exit::Conflict, message))
}

/// Fails if a later resize has taken over the removed shards, which may still have unread messages.
fn check_not_replaced(rows: &[MigrationResponse]) -> CommandResult {
    for row in rows {
        if let Some(successor) = &row.replaced_by {
            let message = format!(
                "migration {} was replaced by {successor} before its removed shards were drained",
                row.resharding_id
            );
            return Err(CommandError::new(Exit::Conflict, escaped(&message)));
        }
    }
    Ok(())
}

/// Describes the shards that each group is waiting for, as escaped lines.
fn describe_waiting_groups<'g>(
    groups: impl IntoIterator<Item = (&'g String, &'g OrderStatus)>,
) -> Vec<String> {
    let of_group = |(group, status): (&String, &OrderStatus)| {
        let note = if status.has_consumers { "" } else { " has no consumers" };
        let lines = describe_key_order_wait(status, |_| true);
        lines.iter().map(|line| escaped(&format!("group {group}{note}: {line}"))).collect::<Vec<_>>()
    };
    groups.into_iter().flat_map(of_group).collect()
}

/// Returns `(done, total)` for removed shards. A shard is done once drained and released.
fn drained(rows: &[MigrationResponse]) -> (u64, u64) {
    let unreleased =
        |row: &MigrationResponse| row.drain.iter().filter(|shard| awaits_release(row, shard)).count();
    let done = rows.iter().map(|row| row.retired_shards.len().saturating_sub(unreleased(row))).min();
    let all = rows.iter().map(|row| row.retired_shards.len() + row.draining_shards.len()).max();
    (done.unwrap_or(0) as u64, all.unwrap_or(0) as u64)
}

/// Reports progress on standard error: as a bar on a terminal, otherwise as a line per change.
struct Progress {
    bar: Option<ProgressBar>,
    /// Terminal width in columns.
    width: usize,
    last_printed: Vec<String>,
    printed_at: Instant,
}

impl Progress {
    fn new() -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            bar.set_style(ProgressStyle::default_spinner());
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        });
        let width = comfy_table::Table::new().use_stderr().width().filter(|width| *width > 0);
        Progress {
            bar,
            width: usize::from(width.unwrap_or(80)),
            last_printed: Vec::new(),
            printed_at: Instant::now(),
        }
    }

    fn show(&mut self, rows: &[MigrationResponse], waits: &[String], found: &[GroupProblems]) {
        let (done, all) = drained(rows);
        let lines_at = |now| [&describe_progress(rows, now), waits].concat();
        let lines = [lines_at(local_time()), problems::describe_groups(found)].concat();
        let Some(bar) = &self.bar else {
            // Compare at a fixed time and without messages, so that a countdown alone is not a change.
            let mut status = lines_at(Timestamp::MAX);
            for group in found {
                for problem in &group.problems {
                    status.push(format!("{} {:?} {}", group.consumer_group, problem.kind, problem.shards));
                }
            }
            let is_due = self.printed_at.elapsed() >= FIGURES_INTERVAL
                || without_figures(&self.last_printed) != without_figures(&status);
            if is_due && self.last_printed != status {
                let head = if all > 0 {
                    vec![format!("{done} of {} drained", pluralize(all, "shard"))]
                } else {
                    Vec::new()
                };
                head.iter().chain(&lines).for_each(|line| print_line(line));
                self.last_printed = status;
                self.printed_at = Instant::now();
            }
            return;
        };
        // The status goes on separate lines because it is often wider than the terminal.
        let template = if all > 0 {
            "{spinner} [{bar:20}] {pos}/{len} shards drained, {elapsed}\n{msg}"
        } else {
            "{spinner} {elapsed}\n{msg}"
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        if all > 0 {
            bar.set_length(all);
        }
        bar.set_position(done);
        let more = lines.len().saturating_sub(MAX_LINES);
        let mut shown: Vec<String> = lines.into_iter().take(MAX_LINES).collect();
        if more > 0 {
            shown.push(format!("and {more} more: see rsc migrations and rsc explain"));
        }
        bar.set_message(self.wrapped(&shown));
    }

    fn show_error(&mut self, text: &str) {
        let text = escaped(text);
        match &self.bar {
            Some(bar) => bar.set_message(self.wrapped(&[text])),
            None if self.last_printed != [text.clone()] => {
                print_line(&text);
                self.last_printed = vec![text];
            }
            None => {}
        }
    }

    fn wrapped(&self, lines: &[String]) -> String {
        let lines: Vec<String> = lines.iter().map(|line| wrapped(line, self.width, "  ")).collect();
        lines.join("\n")
    }

    fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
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
