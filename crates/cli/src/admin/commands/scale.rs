//! `rsc scale`.

use clap::{Args, ValueEnum};
use reqwest::Method;
use rsc_process::log_writer::print_line;
use rsc_protocol::requested_time::RequestedDeadline;
use rsc_protocol::resize::{NOOP, Retire, ScalePlan, ScaleResponse};
use rsc_protocol::{ShardRef, ShardSet, pluralize};
use serde_json::{Value, json};

use super::mutation::{Mutation, Outcome, WOULD_BE_REJECTED, print_warnings, would_be_rejected};
use super::problems;
use super::resize_wait::{ResizeWaiter, WaitArguments};
use crate::admin::api::client::{Client, ResponseBody};
use crate::admin::args::{ChangeArguments, CommonArguments};
use crate::admin::error::{CommandError, CommandResult, Exit};
use crate::admin::output::format::{duration, escaped, field, or_none, plain, ranges};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;
use crate::admin::times::fix_deadline;

/// Resize a stream.
///
/// Returns once the new count is published to producers; removed shards drain in the background.
/// With --wait, reports progress on standard error until the resize completes in every group,
/// and every group that has consumers has finished the messages from before the resize. If only
/// held keys are left, it names them and succeeds. If progress stops, it says what the resize waits for.
#[derive(Args, Clone, Debug)]
pub struct ScaleArguments {
    /// The stream
    #[arg(value_name = "STREAM")]
    stream: String,
    /// The new shard count
    #[arg(value_name = "COUNT", allow_negative_numbers = true)]
    count: i64,
    /// Whether to keep or delete removed shards in Redis once they are drained
    #[arg(long, value_enum, value_name = "MODE")]
    retire: Option<RetireMode>,
    /// Allow a rollback until this time; such as 2026-12-01T12:00:00Z, or 5m from now. The resize does
    /// not complete earlier
    #[arg(long, value_name = "TIME")]
    deprecated_after: Option<RequestedDeadline>,
    #[command(flatten)]
    force: ForceArgument,
    #[command(flatten)]
    wait: WaitArguments,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// `--force` of `rsc scale` and `rsc rollback`.
#[derive(Args, Clone, Debug)]
pub(super) struct ForceArgument {
    /// Go ahead even if blocked keys would then stop a group until someone repairs them
    #[arg(long)]
    force: bool,
}

impl ForceArgument {
    pub(super) fn rejects_if_blocked(&self) -> bool {
        !self.force
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RetireMode {
    /// Keep the keys
    Keep,
    /// Delete the keys; if you have set a retention window, once their messages have left it
    Delete,
}

impl ScaleArguments {
    async fn body(&self, client: &Client) -> Value {
        let deprecated_after = match self.deprecated_after {
            Some(deadline) => Some(fix_deadline(client, &self.stream, deadline).await),
            None => None,
        };
        let retire = self.retire.map(|retire| match retire {
            RetireMode::Keep => Retire::Keep,
            RetireMode::Delete => Retire::Delete,
        });
        json!({
            "targetShardCount": self.count,
            "deprecatedAfter": deprecated_after,
            "retire": retire,
            "rejectIfBlocked": self.force.rejects_if_blocked(),
        })
    }
}

/// Describes the plan for the confirmation prompt, which a scale-out without warnings does not need.
fn review(plan: &ScalePlan) -> Outcome {
    // Also prompt on a conflict: it may clear, and the request could then remove shards.
    let is_harmless = plan.shards_to_drain.is_empty() && plan.refusals.is_empty() && plan.warnings.is_empty();
    if !is_harmless {
        problems::describe_groups(&plan.group_problems).iter().for_each(|line| print_line(line));
    }
    Outcome { is_harmless, ..Outcome::line(summary(plan)) }
}

pub(crate) async fn scale(client: &Client, screen: &Screen, arguments: &ScaleArguments) -> CommandResult {
    let change = &arguments.change;
    let path = ["streams", arguments.stream.as_str(), "scale"];
    let mutation = Mutation { method: Method::POST, path: &path, body: arguments.body(client).await };
    if change.dry_run {
        return print_dry_run(screen, mutation.request(client, change, true).await?);
    }
    let review = |plan: ScalePlan| Ok(review(&plan));
    let response = mutation.apply(client, change, change.needs_confirmation(), review).await?;
    let accepted: ScaleResponse = response.value;
    let is_noop = accepted.resharding_id == NOOP;
    print_warnings(&accepted.warnings);
    if accepted.target_shard_count == 0 && !is_noop {
        print_line("warning: publishing will fail because the stream has no shards");
    }
    if arguments.wait.is_requested() {
        return ResizeWaiter::for_scale(client, &arguments.wait, accepted).wait(screen, &response.text).await;
    }
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let count = pluralize(accepted.target_shard_count, "shard");
    if is_noop {
        let stream = &arguments.stream;
        return screen.print(&escaped(&format!("stream {stream} already has {count}: nothing was changed")));
    }
    let id = &accepted.resharding_id;
    let label = accepted.migrations.first().and_then(|row| row.kind.label(row.to_shard_count));
    let goal = label.map_or(format!("to {count}"), |label| format!("({label})"));
    let groups = accepted.affected_consumer_groups.join(", ");
    screen.print(&escaped(&format!("migration {id} {goal} is in progress for groups: {groups}")))
}

fn print_dry_run(screen: &Screen, response: ResponseBody<ScalePlan>) -> CommandResult {
    let plan = response.value;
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

fn warn_of_no_shards(plan: &ScalePlan) -> Option<String> {
    let removes_all = plan.from_shard_count > 0 && plan.target_shard_count == 0;
    removes_all.then(|| "publishing would fail because the stream would have no shards".to_owned())
}

/// Describes the plan for the confirmation prompt, which adds its warnings.
fn summary(plan: &ScalePlan) -> String {
    let mut parts = vec![describe_change(plan)];
    parts.extend(plan.deprecated_after.map(|time| format!("it can be rolled back until {time}")));
    parts.extend(warn_of_no_shards(plan));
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
    let concerns = Vec::from_iter(warn_of_no_shards(plan).into_iter().chain(plan.warnings.iter().cloned()));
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
    if let Some(time) = plan.deprecated_after {
        table.row([plain("rollback until"), plain(time)]);
    }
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
