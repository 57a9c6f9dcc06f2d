//! `rsc scale`.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Method;
use rsc_core::ShardSet;
use rsc_protocol::resharding::{
    MigrationResponse, MigrationState, NOOP, Retire, ScalePlan, ScaleRequest, ScaleResponse,
};
use rsc_protocol::{Timestamp, pluralize};

use super::change::warn;
use super::dry_run;
use super::migrations::{
    Blockers, awaits_release, describe_blockers, local_time, predicted_blockers, warnings,
};
use crate::cli::admin::api::client::Client;
use crate::cli::admin::args::{ChangeArguments, CommonArguments};
use crate::cli::admin::error::{CommandError, CommandResult, Exit};
use crate::cli::admin::output::format::{duration, escaped, field, or_none, plain, ranges, wrapped};
use crate::cli::admin::output::screen::Screen;
use crate::cli::admin::output::table::TableBuilder;
use crate::cli::admin::prompt::confirm;
use crate::telemetry::log_writer::print_line;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of status lines below the progress bar.
const MAX_LINES: usize = 8;
/// `--wait` fails after all coordinators have been unreachable for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Change a stream's shard count.
///
/// Returns once the new count is published to producers; removed shards drain in the background.
/// With --wait, reports progress on standard error until the migration completes in every group.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScaleArguments {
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
    /// Earliest completion time, such as 2026-12-01T12:00:00Z; rollback is possible until then
    #[arg(long, value_name = "INSTANT", value_parser = parse_timestamp)]
    deprecated_after: Option<Timestamp>,
    /// Wait for the migration to complete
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
    /// Delete the keys
    Delete,
}

fn parse_timestamp(text: &str) -> Result<Timestamp, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

pub(crate) async fn scale(client: &Client, screen: &Screen, arguments: &ScaleArguments) -> CommandResult {
    let path = ["streams", arguments.stream.as_str(), "scale"];
    let request = |dry_run| -> CommandResult<serde_json::Value> {
        let request = ScaleRequest {
            ordered: None,
            target_shard_count: arguments.count,
            requested_by: arguments.change.requested_by(client.user())?,
            reason: arguments.reason.clone(),
            deprecated_after: arguments.deprecated_after,
            retire: arguments.retire.map(|retire| match retire {
                RetireMode::Keep => Retire::Keep,
                RetireMode::Delete => Retire::Delete,
            }),
            dry_run,
        };
        serde_json::to_value(request).map_err(|error| CommandError::failed(error.to_string()))
    };
    if arguments.change.dry_run {
        let response = match client.mutate(Method::POST, &path, &request(true)?).await {
            Ok(response) => response,
            Err(error) => return dry_run::show(screen, Err(error)),
        };
        let plan: ScalePlan = response.parse()?;
        if screen.is_json() {
            screen.json(&response.text)?;
        } else {
            print_plan(screen, &plan)?;
        }
        return match plan.refusals.as_slice() {
            [] => Ok(()),
            conflicts => {
                let reason = escaped(&conflicts.join("; "));
                Err(CommandError::new(Exit::Conflict, format!("{}: {reason}", dry_run::WOULD_BE_REJECTED)))
            }
        };
    }
    if arguments.change.needs_confirmation() {
        let plan: ScalePlan = client.mutate(Method::POST, &path, &request(true)?).await?.parse()?;
        // Also prompt on a conflict: it may clear, and the request could then remove shards.
        if !plan.shards_to_drain.is_empty() || !plan.refusals.is_empty() || !plan.warnings.is_empty() {
            confirm(&summary(&plan))?;
        }
    }
    let response = client.mutate(Method::POST, &path, &request(false)?).await?;
    let accepted: ScaleResponse = response.parse()?;
    if screen.is_json() {
        screen.json(&response.text)?;
    } else if accepted.resharding_id == NOOP {
        let (stream, count) = (&arguments.stream, pluralize(accepted.target_shard_count, "shard"));
        screen.print(&escaped(&format!("stream {stream} already has {count}: nothing was changed")))?;
    } else {
        screen.print(&escaped(&format!(
            "migration {} to {} is in progress for groups: {}",
            accepted.resharding_id,
            pluralize(accepted.target_shard_count, "shard"),
            accepted.affected_consumer_groups.join(", ")
        )))?;
    }
    warn(&response.text);
    if accepted.target_shard_count == 0 && accepted.resharding_id != NOOP {
        print_line("warning: publishing will fail because the stream has no shards");
    }
    if arguments.wait && accepted.resharding_id != NOOP {
        let waiter = MigrationWaiter { client, arguments, accepted: &accepted };
        waiter.wait().await?;
        if !screen.is_json() {
            let (id, count) = (&accepted.resharding_id, pluralize(accepted.target_shard_count, "shard"));
            screen.print(&escaped(&format!("migration {id} completed: {} has {count}", arguments.stream)))?;
        }
    }
    Ok(())
}

fn zero_shards_warning(from: u32, to: u32) -> Option<&'static str> {
    (from > 0 && to == 0).then_some("publishing would fail because the stream would have no shards")
}

fn summary(plan: &ScalePlan) -> String {
    let drained: ShardSet = plan.shards_to_drain.iter().map(|shard| shard.shard_index).collect();
    let retire = match plan.retire {
        Retire::Keep => "keeping the Redis keys",
        Retire::Delete => "deleting the Redis keys",
    };
    let drained = match drained.is_empty() {
        true => "no shards are removed".to_owned(),
        false => format!("{} drained and removed, {retire}", drained.describe_with_verb()),
    };
    let rejected = match plan.refusals.as_slice() {
        [] => String::new(),
        conflicts => format!("{}: {}. Otherwise, ", dry_run::WOULD_BE_REJECTED, conflicts.join("; ")),
    };
    let no_shards = zero_shards_warning(plan.from_shard_count, plan.target_shard_count).map(str::to_owned);
    let blockers =
        no_shards.into_iter().chain(predicted_blockers(&plan.held_up_by)).chain(plan.warnings.clone());
    let blockers: String = blockers.map(|message| format!("; {message}")).collect();
    format!(
        "{rejected}stream {} goes from {} to {}: {drained}; {:.0} % of partition keys move to \
         another shard{blockers}",
        plan.stream_prefix,
        plan.from_shard_count,
        pluralize(plan.target_shard_count, "shard"),
        plan.keys_changing_shard * 100.0
    )
}

fn print_plan(screen: &Screen, plan: &ScalePlan) -> CommandResult {
    let shards =
        |shards: &[rsc_protocol::ShardRef]| ranges(&shards.iter().map(|it| it.shard_index).collect());
    screen.print(match plan.refusals.is_empty() {
        true => "dry run, nothing was changed",
        false => "dry run, nothing was changed; the request would be rejected now, otherwise the plan is:",
    })?;
    let title = escaped(&plan.stream_prefix);
    let mut table = TableBuilder::new(screen, &["STREAM", &title]).wrappable(&[(&title, 0)]);
    table.row([plain("shards"), plain(format!("{} -> {}", plan.from_shard_count, plan.target_shard_count))]);
    table.row([plain("groups"), field(plan.affected_consumer_groups.join(", "))]);
    table.row([plain("added"), plain(shards(&plan.added_shards))]);
    table.row([plain("to be drained"), plain(shards(&plan.shards_to_drain))]);
    let retire = if plan.retire == Retire::Delete { "deleted" } else { "kept" };
    table.row([plain("removed keys"), plain(retire)]);
    table.row([plain("partition keys moved"), plain(format!("{:.1} %", plan.keys_changing_shard * 100.0))]);
    let wait = i64::try_from(plan.producer_cache_wait_ms).unwrap_or(i64::MAX);
    table.row([plain("producer cache wait"), plain(duration(wait))]);
    table.print()?;
    let mut moves = TableBuilder::new(screen, &["GROUP", "SHARD", "FROM", "TO"]).abbreviated(&["FROM", "TO"]);
    for group in &plan.groups {
        for one in &group.moves {
            moves.row([
                field(&group.consumer_group),
                plain(one.shard_index),
                or_none(one.from.as_ref()),
                or_none(one.to.as_ref()),
            ]);
        }
    }
    if !moves.is_empty() {
        moves.print()?;
    }
    if let Some(message) = zero_shards_warning(plan.from_shard_count, plan.target_shard_count) {
        screen.print(message)?;
    }
    predicted_blockers(&plan.held_up_by)
        .iter()
        .chain(&plan.warnings)
        .try_for_each(|message| screen.print(&escaped(message)))
}

/// Implements `--wait`.
struct MigrationWaiter<'a> {
    client: &'a Client,
    arguments: &'a ScaleArguments,
    accepted: &'a ScaleResponse,
}

impl MigrationWaiter<'_> {
    async fn wait(&self) -> CommandResult {
        let started = Instant::now();
        let mut last_response = Instant::now();
        let mut progress = Progress::new();
        let mut rows = self.accepted.migrations.clone();
        let mut warned = Vec::new();
        loop {
            match self.poll().await {
                Ok(found) => {
                    last_response = Instant::now();
                    rows = found;
                    if let Some(row) = rows.iter().find(|row| row.state.is_rollback()) {
                        progress.end();
                        let reason = row
                            .rollback
                            .as_ref()
                            .map(|note| format!("{}: {}", note.requested_by, note.reason));
                        let reason = escaped(&reason.unwrap_or_default());
                        let message =
                            format!("migration {} is being rolled back ({reason})", row.resharding_id);
                        return Err(CommandError::new(Exit::Conflict, message));
                    }
                    if rows.iter().all(|row| row.state == MigrationState::Deprecated) {
                        progress.end();
                        return Ok(());
                    }
                    warned = warnings(self.client, &rows).await;
                    progress.show(&rows, &warned);
                }
                Err(error)
                    if error.exit == Exit::Unreachable && last_response.elapsed() < UNREACHABLE_TIMEOUT =>
                {
                    progress.show_error(&error.message);
                }
                Err(error) => {
                    progress.end();
                    return Err(error);
                }
            }
            let remaining = self.arguments.timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
            if remaining.is_some_and(|remaining| remaining.is_zero()) {
                progress.end();
                return Err(self.timeout_error(&rows, &warned));
            }
            tokio::time::sleep(remaining.map_or(POLL_INTERVAL, |remaining| remaining.min(POLL_INTERVAL)))
                .await;
        }
    }

    async fn poll(&self) -> CommandResult<Vec<MigrationResponse>> {
        let mut rows = Vec::new();
        for group in &self.accepted.affected_consumer_groups {
            let id = self.accepted.resharding_id.as_str();
            let path = ["streams", &self.arguments.stream, "groups", group, "migrations", id];
            rows.push(self.client.fetch(&path).await?);
        }
        Ok(rows)
    }

    fn timeout_error(&self, rows: &[MigrationResponse], warnings: &[String]) -> CommandError {
        let mut lines = vec![format!(
            "migration {} did not complete within {}; {}",
            self.accepted.resharding_id,
            humantime::format_duration(self.arguments.timeout.unwrap_or_default()),
            Blockers::of(rows).outlook(!warnings.is_empty())
        )];
        lines.extend_from_slice(warnings);
        lines.extend(describe_blockers(rows, &[], local_time()));
        CommandError::failed(lines.join("\n"))
    }
}

/// Returns `(done, total)` for removed shards. A shard is done once drained and released.
fn drained(rows: &[MigrationResponse]) -> (u64, u64) {
    let held = |row: &MigrationResponse| row.drain.iter().filter(|shard| awaits_release(row, shard)).count();
    let done = rows.iter().map(|row| row.retired_shards.len().saturating_sub(held(row))).min();
    let all = rows.iter().map(|row| row.retired_shards.len() + row.draining_shards.len()).max();
    (done.unwrap_or(0) as u64, all.unwrap_or(0) as u64)
}

/// Reports progress on standard error: as a bar on a terminal, otherwise as a line per change.
struct Progress {
    bar: Option<ProgressBar>,
    /// Terminal width in columns.
    width: usize,
    last_printed: Vec<String>,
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
        Progress { bar, width: usize::from(width.unwrap_or(80)), last_printed: Vec::new() }
    }

    fn show(&mut self, rows: &[MigrationResponse], warnings: &[String]) {
        let (done, all) = drained(rows);
        let lines_at = |now| [warnings, &describe_blockers(rows, &[], now)].concat();
        let lines = lines_at(local_time());
        let Some(bar) = &self.bar else {
            // Compare at a fixed time, so that a countdown alone is not a change.
            let status = lines_at(rsc_protocol::Timestamp::MAX);
            if self.last_printed != status {
                let head = if all > 0 {
                    vec![format!("{done} of {} drained", pluralize(all, "shard"))]
                } else {
                    Vec::new()
                };
                head.iter().chain(&lines).for_each(|line| print_line(line));
                self.last_printed = status;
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
            shown.push(format!("and {more} more: see rsc migrations"));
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
