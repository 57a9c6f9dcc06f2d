//! `rsc pending` and `rsc skip`.

use clap::Args;
use reqwest::Method;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{EntryId, FieldText, MessagesResponse};
use rsc_protocol::pending::{KeyState, PendingKey, PendingResponse, SkipResponse};
use rsc_protocol::pluralize;
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::tail::format_fields;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::{CommandError, CommandResult, Exit};
use crate::admin::output::format::{Field, duration, field, or_none, or_unknown, plain, state, wire_name};
use crate::admin::output::screen::Screen;
use crate::admin::output::shell::shell_command;
use crate::admin::output::table::TableBuilder;

/// List a group's blocked and busiest keys.
///
/// Each row has a key's first unfinished message, and QUEUE counts it with those that wait for it. With
/// --shard and --id, prints that message instead. Requires the MESSAGES role.
#[derive(Args, Clone, Debug)]
pub struct PendingArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Shard of the message to print
    #[arg(long, value_name = "N", requires = "id")]
    shard: Option<u32>,
    /// ID of the message to print
    #[arg(long, value_name = "ID", requires = "shard")]
    id: Option<EntryId>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Dead-letter a pending message, so that its key continues.
///
/// The message goes to STREAM:GROUP:dlq, from where rsc dlq redrive returns it. If its handler is
/// running, the key continues when that attempt ends. Other groups are not affected.
#[derive(Args, Clone, Debug)]
pub struct SkipArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Shard of the message, as shown by rsc pending
    #[arg(long, value_name = "N")]
    shard: u32,
    /// ID of the message, as shown by rsc pending
    #[arg(long, value_name = "ID")]
    id: EntryId,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn pending(client: &Client, screen: &Screen, arguments: &PendingArguments) -> CommandResult {
    if let Some((shard, id)) = arguments.shard.zip(arguments.id) {
        return print_message(client, screen, &arguments.group, shard, id).await;
    }
    let GroupArguments { stream, group } = &arguments.group;
    let response = client.get::<PendingResponse>(&monitoring_path(stream, group, &["pending"]), &[]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let PendingResponse { pending, blocked_keys, keys } = response.value;
    let pending = pluralize(pending, "pending message");
    let Some(first) = keys.first() else {
        return screen.print(&format!("{pending}; no key is blocked or busy"));
    };
    let names = ["KEY", "SHARD", "MESSAGE", "STATE", "AGE", "ATTEMPTS", "QUEUE", "OWNER", "LAST ERROR"];
    let mut table = TableBuilder::new(screen, &names)
        .wrappable(&[("KEY", 16), ("LAST ERROR", 24)])
        .abbreviated(&["OWNER"])
        .optional(&["OWNER"]);
    keys.iter().for_each(|row| table.row(fields_of(row)));
    table.print()?;

    let mut summary = pending;
    if blocked_keys > 0 {
        summary += &format!(", {}", pluralize(blocked_keys, "blocked key"));
    }
    if keys.iter().any(|row| row.state == KeyState::Unknown) {
        summary += "; UNKNOWN marks the oldest messages of shards that no consumer reports on";
    }
    screen.print(&summary)?;
    let flags = format!("--shard {} --id {}", first.shard_index, first.id);
    screen.print(&format!(
        "to see the first message: {}",
        shell_command("pending", &[stream, group], &flags)
    ))?;
    if first.is_skipped || matches!(first.state, KeyState::Busy | KeyState::Held) {
        return Ok(());
    }
    let skip = shell_command("skip", &[stream, group], &format!("{flags} --reason TEXT"));
    screen.print(&format!("to dead-letter it: {skip}"))
}

/// Returns a row's key as text, with escape sequences if it is not UTF-8.
pub(super) fn key_text(row: &PendingKey) -> Option<String> {
    row.key.as_ref().map(|FieldText(bytes)| match str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    })
}

fn fields_of(row: &PendingKey) -> [Field; 9] {
    [
        or_none(key_text(row)),
        plain(row.shard_index),
        plain(row.id),
        if row.is_skipped { state("SKIPPED") } else { state(&wire_name(row.state)) },
        field(duration(i64::try_from(row.age_ms).unwrap_or(i64::MAX))),
        plain(row.attempts),
        or_unknown(row.queue_length),
        or_none(row.owner.as_ref()),
        or_none(row.last_error.as_ref()),
    ]
}

async fn print_message(
    client: &Client,
    screen: &Screen,
    GroupArguments { stream, group }: &GroupArguments,
    shard: u32,
    id: EntryId,
) -> CommandResult {
    let index = shard.to_string();
    let path = monitoring_path(stream, group, &["shards", &index, "messages"]);
    let response = client.get::<MessagesResponse>(&path, &[("id", id.to_string())]).await?;
    let Some(message) = response.value.messages.first() else {
        let message = format!("{} has no message {id}: it may have been trimmed", response.value.stream_key);
        return Err(CommandError::new(Exit::NotFound, message));
    };
    if screen.is_json() {
        return screen.json(&response.text);
    }
    Screen::write(&format!("{id}  {}", format_fields(message)))
}

pub(crate) async fn skip(client: &Client, screen: &Screen, arguments: &SkipArguments) -> CommandResult {
    let SkipArguments { group, shard, id, reason, change, .. } = arguments;
    let path = ["streams", &group.stream, "groups", &group.group, "skip"];
    let body = json!({"shardIndex": shard, "id": id, "reason": reason});
    let describe = |response| describe_skip(group, &response);
    Mutation { method: Method::POST, path: &path, body }.run(client, screen, change, describe).await
}

fn describe_skip(GroupArguments { stream, group }: &GroupArguments, response: &SkipResponse) -> Outcome {
    let message = format!("message {} in {}", response.id, shard_key(stream, response.shard_index));
    let verb = if response.dry_run { "would be" } else { "was" };
    let mut lines = vec![match &response.dead_letter_key {
        Some(key) => format!("{message} {verb} dead-lettered to {key}"),
        None => format!("{message} {verb} skipped without a dead letter, because it was trimmed or deleted"),
    }];
    let is_waiting = if response.dry_run { response.is_running } else { !response.is_acknowledged };
    lines.extend(is_waiting.then(|| match &response.owner {
        Some(owner) => format!(
            "- its key continues when member {owner:?} has no handler running for it; restart a member that hangs"
        ),
        None => "- its key continues with the shard's next owner".to_owned(),
    }));
    if let Some(id) = response.dead_letter_id {
        let redrive = shell_command("dlq redrive", &[stream, group, &id.to_string()], "--reason TEXT");
        lines.push(format!("- to process it again: {redrive}"));
    }
    Outcome { lines, rejection: None }
}
