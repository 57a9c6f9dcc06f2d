//! `rsc scale`: another shard count, and waiting until it is reached.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Method;
use rsc_core::ShardSet;
use rsc_protocol::resharding::{
    MigrationResponse, MigrationState, NOOP, Retire, ScalePlan, ScaleRequest, ScaleResponse,
};
use rsc_protocol::{Timestamp, counted};

use super::arguments::{ChangeArguments, Common};
use super::change::confirm;
use super::client::Client;
use super::failure::{Exit, Failure};
use super::migrations::{ToDo, has_yet_to_be_given_back, warnings, why_not_over, would_be_held_up};
use super::plans;
use super::screen::{Screen, escaped, field, plain, present, ranges, span};
use super::table::wrapped;
use crate::log_lines::say;

/// How often it is looked.
const INTERVAL: Duration = Duration::from_millis(500);
/// Lines below the bar at most.
const MOST_LINES: usize = 8;
/// How long no coordinator may answer before waiting ends.
const PATIENCE: Duration = Duration::from_secs(60);

/// Change a stream's shard count.
///
/// Without --wait it returns when producers are told the new count; removed shards are drained afterwards. With --wait it
/// returns when the migration is over in every group, and says meanwhile what it waits for on standard error.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScaleArguments {
    /// The stream prefix
    #[arg(value_name = "STREAM")]
    stream: String,
    /// The new shard count
    #[arg(value_name = "COUNT", allow_negative_numbers = true)]
    count: i64,
    /// Why, for the record
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// What becomes of removed shards' keys once they are proven empty
    #[arg(long, value_enum, value_name = "WHAT")]
    retire: Option<Retiring>,
    /// Finish at this instant at the earliest, such as 2026-12-01T12:00:00Z; until then it can be rolled back
    #[arg(long, value_name = "INSTANT", value_parser = instant)]
    deprecated_after: Option<Timestamp>,
    /// Wait until the migration is over
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// How long to wait at most [default: for ever]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(super) common: Common,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Retiring {
    /// They stay
    Keep,
    /// They are deleted
    Delete,
}

fn instant(text: &str) -> Result<Timestamp, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

pub(super) async fn scale(
    client: &Client,
    screen: &Screen,
    arguments: &ScaleArguments,
) -> Result<(), Failure> {
    let path = ["streams", arguments.stream.as_str(), "scale"];
    let request = |dry_run| -> Result<serde_json::Value, Failure> {
        let request = ScaleRequest {
            target_shard_count: arguments.count,
            requested_by: arguments.change.requested_by(client)?,
            reason: arguments.reason.clone(),
            deprecated_after: arguments.deprecated_after,
            retire: arguments.retire.map(|retire| match retire {
                Retiring::Keep => Retire::Keep,
                Retiring::Delete => Retire::Delete,
            }),
            dry_run,
        };
        serde_json::to_value(request).map_err(|error| Failure::failed(error.to_string()))
    };
    if arguments.change.dry_run {
        let answer = match client.change(Method::POST, &path, &request(true)?).await {
            Ok(answer) => answer,
            Err(failure) => return plans::show(screen, Err(failure)),
        };
        let plan: ScalePlan = answer.read()?;
        if screen.is_json() {
            screen.json(&answer.text)?;
        } else {
            print_plan(screen, &plan)?;
        }
        return match plan.refusals.as_slice() {
            [] => Ok(()),
            refusals => {
                let why = escaped(&refusals.join("; "));
                Err(Failure::new(Exit::Conflict, format!("{}: {why}", plans::REFUSED)))
            }
        };
    }
    if arguments.change.is_asked() {
        let plan: ScalePlan = client.change(Method::POST, &path, &request(true)?).await?.read()?;
        // What would be refused now may be done a moment later, and may then take away what it does not now.
        if !plan.shards_to_drain.is_empty() || !plan.refusals.is_empty() {
            confirm(&summary(&plan))?;
        }
    }
    let answer = client.change(Method::POST, &path, &request(false)?).await?;
    let accepted: ScaleResponse = answer.read()?;
    if screen.is_json() {
        screen.json(&answer.text)?;
    } else if accepted.resharding_id == NOOP {
        let (stream, count) = (&arguments.stream, counted(accepted.target_shard_count, "shard"));
        screen.say(&escaped(&format!("stream {stream} has {count} already: nothing was changed")))?;
    } else {
        screen.say(&escaped(&format!(
            "migration {} to {} is under way in the groups {}",
            accepted.resharding_id,
            counted(accepted.target_shard_count, "shard"),
            accepted.affected_consumer_groups.join(", ")
        )))?;
    }
    if accepted.target_shard_count == 0 && accepted.resharding_id != NOOP {
        say("warning: publishing fails from now on: the stream has no shard to write to");
    }
    if arguments.wait && accepted.resharding_id != NOOP {
        let waiting = Waiting { client, arguments, accepted: &accepted };
        waiting.until_over().await?;
        if !screen.is_json() {
            let (id, count) = (&accepted.resharding_id, counted(accepted.target_shard_count, "shard"));
            screen.say(&escaped(&format!("migration {id} is over: {} has {count}", arguments.stream)))?;
        }
    }
    Ok(())
}

/// What becomes of producers where no shard is left.
fn without_shards(from: u32, to: u32) -> Option<&'static str> {
    (from > 0 && to == 0)
        .then_some("publishing fails from then on: the stream would have no shard to write to")
}

fn summary(plan: &ScalePlan) -> String {
    let drained: ShardSet = plan.shards_to_drain.iter().map(|shard| shard.shard_index).collect();
    let retire = match plan.retire {
        Retire::Keep => "and no key is deleted",
        Retire::Delete => "and what is empty then is deleted",
    };
    let drained = match drained.is_empty() {
        true => "none is removed".to_owned(),
        false => format!("{} drained and removed, {retire}", drained.named_are()),
    };
    let refused = match plan.refusals.as_slice() {
        [] => String::new(),
        refusals => format!("{}: {}. Without that ", plans::REFUSED, refusals.join("; ")),
    };
    let no_shards = without_shards(plan.from_shard_count, plan.target_shard_count).map(str::to_owned);
    let held_up = no_shards.into_iter().chain(would_be_held_up(&plan.held_up_by));
    let held_up: String = held_up.map(|sentence| format!("; {sentence}")).collect();
    format!(
        "{refused}stream {} goes from {} to {}: {drained}; {:.0} % of all keys change their shard{held_up}",
        plan.stream_prefix,
        plan.from_shard_count,
        counted(plan.target_shard_count, "shard"),
        plan.keys_changing_shard * 100.0
    )
}

fn print_plan(screen: &Screen, plan: &ScalePlan) -> Result<(), Failure> {
    let shards =
        |shards: &[rsc_protocol::ShardRef]| ranges(&shards.iter().map(|it| it.shard_index).collect());
    screen.say(match plan.refusals.is_empty() {
        true => "dry run, nothing was changed",
        false => "dry run, nothing was changed, and nothing would be now; without what is in the way it would be this:",
    })?;
    let title = escaped(&plan.stream_prefix);
    let mut sheet = screen.table(&["STREAM", &title]).texts(&[(&title, 0)]);
    sheet.row([plain("shards"), plain(format!("{} -> {}", plan.from_shard_count, plan.target_shard_count))]);
    sheet.row([plain("groups"), field(plan.affected_consumer_groups.join(", "))]);
    sheet.row([plain("added"), plain(shards(&plan.added_shards))]);
    sheet.row([plain("to be drained"), plain(shards(&plan.shards_to_drain))]);
    let retire = if plan.retire == Retire::Delete { "deleted" } else { "kept" };
    sheet.row([plain("removed keys"), plain(retire)]);
    sheet.row([
        plain("keys that change their shard"),
        plain(format!("{:.1} %", plan.keys_changing_shard * 100.0)),
    ]);
    let wait = i64::try_from(plan.producer_cache_wait_ms).unwrap_or(i64::MAX);
    sheet.row([plain("producers may be late by"), plain(span(wait))]);
    sheet.print()?;
    let mut moves = screen.table(&["GROUP", "SHARD", "FROM", "TO"]).names_of(&["FROM", "TO"]);
    for group in &plan.groups {
        for one in &group.moves {
            moves.row([
                field(&group.consumer_group),
                plain(one.shard_index),
                present(one.from.as_ref()),
                present(one.to.as_ref()),
            ]);
        }
    }
    if !moves.is_empty() {
        moves.print()?;
    }
    if let Some(sentence) = without_shards(plan.from_shard_count, plan.target_shard_count) {
        screen.say(sentence)?;
    }
    would_be_held_up(&plan.held_up_by).iter().try_for_each(|sentence| screen.say(&escaped(sentence)))
}

/// A migration that is being waited for.
struct Waiting<'a> {
    client: &'a Client,
    arguments: &'a ScaleArguments,
    accepted: &'a ScaleResponse,
}

impl Waiting<'_> {
    async fn until_over(&self) -> Result<(), Failure> {
        let begun = Instant::now();
        let mut answered = Instant::now();
        let mut progress = Progress::new();
        let mut rows = self.accepted.migrations.clone();
        let mut warned = Vec::new();
        loop {
            match self.look().await {
                Ok(found) => {
                    answered = Instant::now();
                    rows = found;
                    if let Some(row) = rows.iter().find(|row| row.state.is_back()) {
                        progress.end();
                        let why = row
                            .rollback
                            .as_ref()
                            .map(|note| format!("{}: {}", note.requested_by, note.reason));
                        let why = escaped(&why.unwrap_or_default());
                        let message = format!("migration {} is being rolled back ({why})", row.resharding_id);
                        return Err(Failure::new(Exit::Conflict, message));
                    }
                    if rows.iter().all(|row| row.state == MigrationState::Deprecated) {
                        progress.end();
                        return Ok(());
                    }
                    warned = warnings(self.client, &rows).await;
                    progress.show(&rows, &warned);
                }
                Err(failure) if failure.exit == Exit::Unreachable && answered.elapsed() < PATIENCE => {
                    progress.note(&failure.message);
                }
                Err(failure) => {
                    progress.end();
                    return Err(failure);
                }
            }
            let left = self.arguments.timeout.map(|timeout| timeout.saturating_sub(begun.elapsed()));
            if left.is_some_and(|left| left.is_zero()) {
                progress.end();
                return Err(self.stuck(&rows, &warned));
            }
            tokio::time::sleep(left.map_or(INTERVAL, |left| left.min(INTERVAL))).await;
        }
    }

    async fn look(&self) -> Result<Vec<MigrationResponse>, Failure> {
        let mut rows = Vec::new();
        for group in &self.accepted.affected_consumer_groups {
            let id = self.accepted.resharding_id.as_str();
            let path = ["streams", &self.arguments.stream, "groups", group, "migrations", id];
            rows.push(self.client.fetch(&path).await?);
        }
        Ok(rows)
    }

    fn stuck(&self, rows: &[MigrationResponse], warnings: &[String]) -> Failure {
        let mut lines = vec![format!(
            "migration {} is not over after {}; {}",
            self.accepted.resharding_id,
            humantime::format_duration(self.arguments.timeout.unwrap_or_default()),
            ToDo::of(rows).outlook(!warnings.is_empty())
        )];
        lines.extend_from_slice(warnings);
        lines.extend(why_not_over(rows, &[]));
        Failure::failed(lines.join("\n"))
    }
}

/// How many of how many removed shards are done with: proven empty, and given back by who held them.
fn drained(rows: &[MigrationResponse]) -> (u64, u64) {
    let held = |row: &MigrationResponse| {
        row.drain.iter().filter(|shard| has_yet_to_be_given_back(row, shard)).count()
    };
    let done = rows.iter().map(|row| row.retired_shards.len().saturating_sub(held(row))).min();
    let all = rows.iter().map(|row| row.retired_shards.len() + row.draining_shards.len()).max();
    (done.unwrap_or(0) as u64, all.unwrap_or(0) as u64)
}

/// What is shown meanwhile on standard error: a bar on a terminal, else a line whenever something changes.
struct Progress {
    bar: Option<ProgressBar>,
    /// Of the terminal.
    width: usize,
    said: Vec<String>,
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
        Progress { bar, width: usize::from(width.unwrap_or(80)), said: Vec::new() }
    }

    fn show(&mut self, rows: &[MigrationResponse], warnings: &[String]) {
        // Every group's record tells of the same shards.
        let (done, all) = drained(rows);
        let lines = [warnings, &why_not_over(rows, &[])].concat();
        let Some(bar) = &self.bar else {
            if self.said != lines {
                let head = if all > 0 {
                    vec![format!("{done} of {} drained", counted(all, "shard"))]
                } else {
                    Vec::new()
                };
                head.iter().chain(&lines).for_each(|line| say(line));
                self.said = lines;
            }
            return;
        };
        // What it waits for stands below, whole: it is longer than a terminal is wide.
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
        let more = lines.len().saturating_sub(MOST_LINES);
        let mut shown: Vec<String> = lines.into_iter().take(MOST_LINES).collect();
        if more > 0 {
            shown.push(format!("and {more} more: rsc migrations shows them"));
        }
        bar.set_message(self.wrapped(&shown));
    }

    fn note(&mut self, text: &str) {
        let text = escaped(text);
        match &self.bar {
            Some(bar) => bar.set_message(self.wrapped(&[text])),
            None if self.said != [text.clone()] => {
                say(&text);
                self.said = vec![text];
            }
            None => {}
        }
    }

    /// For standard error, as wide as that is.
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
    fn a_shard_that_somebody_still_holds_is_not_done_with() {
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
