//! `rsc lag` and `rsc repair shards`.

use std::cmp::Reverse;

use clap::{Args, ValueEnum};
use reqwest::Method;
use rsc_protocol::lag::{Backlog, GroupLag, LagList, Rate, RepairResponse, ShardLag};
use rsc_protocol::pluralize;
use rsc_protocol::problems::{GroupProblems, Problem};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::problems::{self, Names};
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{
    Field, NONE, Tone, duration, escaped, field, or_none, or_unknown, plain, toned, unknown, wire_name,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// Show which groups or shards are behind or stuck.
///
/// Lists groups, worst first, or the shards of one group. LAG counts every message that is not
/// acknowledged: UNREAD plus PENDING. The values come from the coordinator's latest sample.
/// A count such as >=1000 means at least 1000.
#[derive(Args, Clone, Debug)]
pub struct LagArguments {
    /// Only groups of this stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream: Option<String>,
    /// List this group's shards
    #[arg(value_name = "GROUP")]
    group: Option<String>,
    /// Sort the shards by this column, highest first [default: by shard]
    #[arg(long, value_enum, value_name = "COLUMN", requires = "group")]
    sort: Option<Column>,
    /// Maximum number of groups, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100, conflicts_with = "group")]
    limit: u32,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Column {
    Lag,
    Unread,
    Pending,
    Length,
    Age,
}

/// Recreate a stream's missing shard keys and Redis consumer groups.
///
/// A recreated consumer group starts at the beginning of the shard, so no message is skipped, but
/// messages may be processed again. Unlike rsc repair index, this calls a coordinator.
#[derive(Args, Clone, Debug)]
pub struct RepairShardsArguments {
    /// The stream
    #[arg(value_name = "STREAM")]
    stream: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn lag(client: &Client, screen: &Screen, arguments: &LagArguments) -> CommandResult {
    if let (Some(stream), Some(group)) = (&arguments.stream, &arguments.group) {
        let response = client.get(&monitoring_path(stream, group, &["lag"]), &[]).await?;
        if screen.is_json() {
            return screen.json(&response.text);
        }
        return print_shards(screen, response.value, arguments.sort);
    }
    let mut query = vec![("limit", arguments.limit.to_string())];
    query.extend(arguments.stream.clone().map(|stream| ("stream", stream)));
    let response = client.get(&["monitoring", "lag"], &query).await?;
    let list: LagList = response.value;
    if let Some(stream) = &arguments.stream
        && list.groups.is_empty()
    {
        // Fails if the stream does not exist.
        client.group_names(stream).await?;
    }
    if screen.is_json() {
        return screen.json(&response.text);
    }
    if list.groups.is_empty() {
        return screen.print("no group has been sampled yet");
    }
    let names = [
        "STREAM", "GROUP", "STATUS", "LAG", "UNREAD", "PENDING", "LENGTH", "OLDEST", "IN/S", "ACK/S", "DEAD",
        "SAMPLED",
    ];
    let mut table = TableBuilder::new(screen, &names);
    for group in &list.groups {
        let names = [field(&group.stream_prefix), field(&group.consumer_group), status(group)];
        let rest = [
            rate(group.publish_rate),
            rate(group.ack_rate),
            or_unknown(group.dead_letters),
            sample_age(group),
        ];
        table.row(names.into_iter().chain(backlog_fields(group.total)).chain(rest));
    }
    table.print()?;
    if list.group_count > list.groups.len() {
        screen.print(&format!("showing {} of {} groups", list.groups.len(), list.group_count))?;
    }
    problems::print(screen, &problems::describe_nodes(&list.memory_problems))?;
    let groups = list.groups.into_iter().map(|group| GroupProblems {
        stream_prefix: group.stream_prefix,
        consumer_group: group.consumer_group,
        problems: group.problems,
    });
    problems::print(screen, &problems::list_titles(&problems::without_nodes(groups.collect())))
}

fn status(group: &GroupLag) -> Field {
    problems::status(&group.problems, group.total.is_some())
}

fn print_shards(screen: &Screen, mut group: GroupLag, sort: Option<Column>) -> CommandResult {
    screen.print(&escaped(&format!("{}: {}", status(&group).text, describe_sample(&group))))?;
    if let Some(column) = sort {
        let value = |backlog: Backlog| match column {
            Column::Lag => backlog.lag,
            Column::Unread => backlog.unread,
            Column::Pending => backlog.pending,
            Column::Length => backlog.length,
            Column::Age => backlog.oldest_unacked_age_ms,
        };
        group.shards.sort_by_key(|shard| Reverse(shard.backlog.map(value)));
    }
    let mut table = TableBuilder::new(
        screen,
        &["SHARD", "OWNER", "LAG", "UNREAD", "PENDING", "LENGTH", "OLDEST", "NOTE"],
    );
    for shard in &group.shards {
        let names = [plain(shard.shard_index), or_none(shard.owner.as_ref())];
        table.row(
            names.into_iter().chain(backlog_fields(shard.backlog)).chain([note(shard, &group.problems)]),
        );
    }
    if !table.is_empty() {
        table.print()?;
    }
    let names = Names { stream: &group.stream_prefix, group: &group.consumer_group };
    problems::print(screen, &problems::describe(names, &group.problems))
}

/// Returns the most important remark about a shard.
fn note(shard: &ShardLag, found: &[Problem]) -> Field {
    match shard.problem {
        Some(kind) => {
            let problem = found.iter().find(|problem| problem.kind == kind);
            toned(wire_name(kind), problem.map_or(Tone::Waiting, |problem| problems::tone(problem.severity)))
        }
        None if shard.paused => toned("paused", Tone::Waiting),
        None if shard.waiting => toned("waiting", Tone::Waiting),
        None if shard.hot => toned("hot", Tone::Waiting),
        None => plain(NONE),
    }
}

/// Returns the lag, unread and pending counts, length and age of the oldest unacknowledged message.
///
/// All are unknown if there is no `backlog`, because it has not been sampled.
pub(crate) fn backlog_fields(backlog: Option<Backlog>) -> [Field; 5] {
    let Some(backlog) = backlog else { return std::array::from_fn(|_| unknown()) };
    let at_least = if backlog.lag_is_at_least { ">=" } else { "" };
    let oldest = if backlog.lag == 0 {
        plain(NONE)
    } else if backlog.oldest_unacked_age_ms == 0 {
        unknown()
    } else {
        plain(millis(backlog.oldest_unacked_age_ms))
    };
    let bounded = |count: u64| plain(format!("{at_least}{count}"));
    [bounded(backlog.lag), bounded(backlog.unread), plain(backlog.pending), plain(backlog.length), oldest]
}

/// Formats messages per second.
pub(crate) fn rate(rate: Option<Rate>) -> Field {
    or_unknown(rate.map(|Rate(rate)| format!("{rate:.*}", usize::from(rate > 0.0 && rate < 10.0))))
}

pub(crate) fn sample_age(group: &GroupLag) -> Field {
    let stale = if group.stale { ", stale" } else { "" };
    or_unknown(group.sample_age_ms.map(|age| format!("{} ago{stale}", millis(age))))
}

fn millis(value: u64) -> String {
    duration(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Describes a group's total backlog and the age of the sample.
pub(crate) fn describe_sample(group: &GroupLag) -> String {
    let Some(total) = group.total else { return "lag has not been sampled".to_owned() };
    let pending = pluralize(total.pending, "pending message");
    let [lag, unread, .., age] =
        backlog_fields(group.total).map(|field| field.text.replace(">=", "at least "));
    let oldest = if age == NONE { String::new() } else { format!(", the oldest {age} old") };
    format!("lag {lag}: {unread} unread and {pending}{oldest} (sampled {})", sample_age(group).text)
}

pub(crate) async fn repair(
    client: &Client,
    screen: &Screen,
    arguments: &RepairShardsArguments,
) -> CommandResult {
    let RepairShardsArguments { stream, change, .. } = arguments;
    let path = ["streams", stream, "repair"];
    let mutation = Mutation { method: Method::POST, path: &path, body: json!({}) };
    let describe = |repair: RepairResponse| Outcome {
        is_empty: repair.groups.is_empty(),
        ..Outcome::lines(describe_repair(&repair))
    };
    mutation.run(client, screen, change, describe).await
}

fn describe_repair(repair: &RepairResponse) -> Vec<String> {
    if repair.groups.is_empty() {
        return vec![format!("stream {} has no missing key or Redis consumer group", repair.stream_prefix)];
    }
    let verb = if repair.dry_run { "would recreate" } else { "recreated" };
    let mut lines = Vec::new();
    if !repair.created_shards.is_empty() {
        lines.push(format!("{verb} {}, empty", repair.created_shards.describe()));
    }
    for group in &repair.groups {
        lines.push(format!(
            "{verb} consumer group {:?} at the start of {}, with {} to read",
            group.consumer_group,
            group.shards.describe(),
            pluralize(group.messages, "message")
        ));
    }
    lines
}
