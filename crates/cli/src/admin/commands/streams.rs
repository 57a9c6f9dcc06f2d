//! `rsc streams`, `retention` and `delete-stream`.

use clap::Args;
use reqwest::Method;
use rsc_protocol::streams::{
    DEFAULT_RETENTION_MEMORY_PERCENT, DeleteStreamResponse, Retention, RetentionHoldReason, RetentionHolder,
    RetentionResponse, StreamList,
};
use rsc_protocol::{ErrorCode, ShardSet, pluralize, shell_command};
use serde_json::json;

use super::controls::format_millis;
use super::lag::rate;
use super::mutation::{Mutation, Outcome, print_warnings};
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments};
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::{at_least, duration, escaped, field, or_none, or_unknown};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;
use crate::admin::times::parse_millis;

/// List all streams.
#[derive(Args, Clone, Debug)]
pub struct StreamsArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Show or change how long a stream keeps acknowledged messages.
///
/// Retention trims the messages that every Redis consumer group has acknowledged and that are
/// older than the window. It never removes an unread or pending message.
///
/// By default, a new stream keeps them for up to 24 hours, and for less while their Redis node is
/// above 70% of maxmemory. A window that you set is never shortened.
#[derive(Args, Clone, Debug)]
pub struct RetentionArguments {
    /// The stream
    #[arg(value_name = "STREAM")]
    stream: String,
    /// Keep acknowledged messages until they are this old, such as 24h or 0s
    #[arg(long, value_name = "DURATION", group = "setting", value_parser = parse_millis)]
    window: Option<u64>,
    /// Use the default of a new stream
    #[arg(long, group = "setting")]
    default: bool,
    /// Stop trimming
    #[arg(long, group = "setting")]
    off: bool,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Delete a stream and its groups, with or without its messages.
#[derive(Args, Clone, Debug)]
pub struct DeleteStreamArguments {
    /// The stream
    #[arg(value_name = "STREAM")]
    stream: String,
    /// Also delete all messages and dead letters, even unread ones; needs --reason
    #[arg(long)]
    delete_data: bool,
    /// Delete even if members are live; also if a resize is running, metadata is corrupt or unmanaged
    /// groups read the data
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn streams(client: &Client, screen: &Screen, _: &StreamsArguments) -> CommandResult {
    let list = fetch_all_streams(client).await?;
    if screen.is_json() {
        return screen.json(&json!(list).to_string());
    }
    if list.streams.is_empty() {
        return screen.print("no streams; create one with rsc create");
    }
    let mut table =
        TableBuilder::new(screen, &["STREAM", "SHARDS", "LENGTH", "MEMORY", "IN/S", "RETENTION", "GROUPS"])
            .wrappable(&["GROUPS"]);
    let mut warnings = Vec::new();
    for stream in list.streams {
        warnings.extend(stream.retention_held_by.iter().map(|holder| {
            let prefix = &stream.stream_prefix;
            format!("retention of stream {prefix}: {}", describe_holder(prefix, holder))
        }));
        if stream.settings_are_unreadable {
            let command = shell_command("retention", &[&stream.stream_prefix], "");
            let prefix = &stream.stream_prefix;
            warnings.push(format!(
                "the settings of stream {prefix} are unreadable; for the reason, run {command}"
            ));
        }
        let groups = Some(stream.consumer_groups.join(", ")).filter(|groups| !groups.is_empty());
        table.row([
            field(stream.stream_prefix + if stream.deleting { " (deleting)" } else { "" }),
            or_unknown(stream.shard_count),
            or_unknown(stream.length),
            or_unknown(stream.memory_bytes.map(rsc_protocol::format_bytes)),
            rate(stream.publish_rate),
            field(match stream.retention_window_ms {
                Some(window_ms) if stream.retention_is_default => {
                    format!("up to {}", format_millis(window_ms))
                }
                Some(window_ms) => format_millis(window_ms),
                None if stream.settings_are_unreadable => "unknown".to_owned(),
                None => "off".to_owned(),
            }),
            or_none(groups),
        ]);
    }
    table.print()?;
    print_warnings(&warnings);
    Ok(())
}

async fn fetch_all_streams(client: &Client) -> CommandResult<StreamList> {
    let mut streams = Vec::new();
    let mut after = String::new();
    loop {
        let query = [("limit", "1000".to_owned()), ("after", after)];
        let page: StreamList = client.get(&["monitoring", "streams"], &query).await?.value;
        streams.extend(page.streams);
        match page.next {
            Some(next) => after = next,
            None => return Ok(StreamList { streams, next: None, memory: page.memory }),
        }
    }
}

pub(crate) async fn retention(
    client: &Client,
    screen: &Screen,
    arguments: &RetentionArguments,
) -> CommandResult {
    let path = ["streams", arguments.stream.as_str(), "retention"];
    let describe = |response| describe_retention(&arguments.stream, &response);
    if arguments.window.is_some() || arguments.default || arguments.off {
        let body = json!({"windowMs": arguments.window, "default": arguments.default});
        let mutation = Mutation { method: Method::POST, path: &path, body };
        return mutation.run(client, screen, &arguments.change, describe).await;
    }
    let response = client.get(&path, &[]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    describe(response.value).lines.iter().try_for_each(|line| screen.print(&escaped(line)))
}

fn describe_retention(stream: &str, response: &RetentionResponse) -> Outcome {
    let verb = if response.dry_run { "would be" } else { "is" };
    let mut summary = describe_setting(stream, verb, response.retention());
    if response.window_ms.is_some() {
        let bound = at_least(response.trimmable_is_at_least);
        summary += &format!("; {bound}{} can be trimmed now", pluralize(response.trimmable, "message"));
    }
    let mut lines = vec![summary];
    lines.extend(response.held_by.iter().map(|holder| format!("- {}", describe_holder(stream, holder))));
    Outcome::lines(lines)
}

/// Describes a stream's retention. `verb` is "is" or "would be".
pub(super) fn describe_setting(stream: &str, verb: &str, retention: Retention) -> String {
    let setting = match retention.window_ms {
        None => "off".to_owned(),
        Some(window_ms) if retention.is_default => format!(
            "the default: acknowledged messages are kept for up to {} hours, and for less while Redis is \
             above {DEFAULT_RETENTION_MEMORY_PERCENT}% of maxmemory",
            window_ms / 3_600_000
        ),
        Some(window_ms) => format!("on with a window of {}", format_millis(window_ms)),
    };
    format!("retention of stream {stream} {verb} {setting}")
}

fn describe_holder(stream: &str, holder: &RetentionHolder) -> String {
    let group = &holder.consumer_group;
    let shards: ShardSet = holder.shards.iter().map(|shard| shard.shard_index).collect();
    let overdue = duration(i64::try_from(holder.overdue_ms).unwrap_or(i64::MAX));
    let message = format!("message {}, which left the window {overdue} ago", holder.oldest_id);
    let cause = match holder.reason {
        RetentionHoldReason::GroupMissing => {
            format!("its Redis consumer group is missing and would start at {message}")
        }
        RetentionHoldReason::Pending => format!("it has not acknowledged {message}"),
        RetentionHoldReason::Seeking => match holder.seek_to {
            Some(position) => format!("it is seeking to {position}"),
            None => "it is seeking".to_owned(),
        },
        RetentionHoldReason::TooManyKeys => {
            format!("too many keys have pending messages, so retention stops at {message}")
        }
        RetentionHoldReason::Undelivered => format!("it has not read {message}"),
        RetentionHoldReason::Other(reason) => format!("{} at {message}", reason.as_str()),
    };
    let mut text = format!("group {group:?} holds back {}: {cause}", shards.describe());
    if holder.unmanaged {
        let command = shell_command("delete", &[stream, group], "--from-redis --reason TEXT");
        text += &format!("; it is deleted or unmanaged, so if nothing reads it, run {command}");
    }
    text
}

pub(crate) async fn delete(
    client: &Client,
    screen: &Screen,
    arguments: &DeleteStreamArguments,
) -> CommandResult {
    let DeleteStreamArguments { stream, delete_data, force, change, .. } = arguments;
    if *delete_data {
        change.require_reason("--delete-data deletes the stream's messages")?;
    }
    let body = json!({"deleteData": delete_data, "force": force});
    let mutation = Mutation { method: Method::DELETE, path: &["streams", stream], body };
    let result = mutation.run(client, screen, change, |response| describe_deletion(stream, response)).await;
    result.map_err(|error| match error.code {
        // The coordinator's hint ends with "or force the deletion".
        Some(
            ErrorCode::GroupHasActiveMembers
            | ErrorCode::UnmanagedConsumerGroup
            | ErrorCode::ActiveMigrationExists,
        ) if !force => CommandError { message: format!("{error} with --force"), ..error },
        _ => error,
    })
}

fn describe_deletion(stream: &str, response: DeleteStreamResponse) -> Outcome {
    let messages =
        format!("{} in {}", pluralize(response.messages, "message"), pluralize(response.shard_keys, "shard"));
    let data = if response.delete_data {
        format!("including {messages} and {}", pluralize(response.dead_letters, "dead letter"))
    } else if response.shard_keys == 0 {
        "keeping any messages and read positions".to_owned()
    } else {
        format!("keeping {messages} and the read positions")
    };
    let mut lines = vec![format!(
        "stream {stream} {} deleted with {} and {}, {data}",
        if response.dry_run { "would be" } else { "was" },
        pluralize(response.consumer_groups.len() as u64, "group"),
        pluralize(response.live_members, "live member"),
    )];
    if response.dry_run && response.is_being_written {
        lines.push("- it is still being written: messages that arrive until then are deleted too".to_owned());
    }
    for group in &response.unread {
        let bound = at_least(group.undelivered_is_at_least);
        lines.push(format!(
            "- group {:?}: {bound}{} undelivered, {} pending",
            group.consumer_group, group.undelivered, group.pending
        ));
    }
    Outcome { rejection: response.rejection, ..Outcome::lines(lines) }
}
