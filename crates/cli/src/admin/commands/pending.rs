//! `rsc pending`.

use clap::Args;
use rsc_protocol::key_operations::{KeyInShard, KeyStatus};
use rsc_protocol::monitoring::{FieldText, MessagesResponse};
use rsc_protocol::pending::{KeyState, PendingKey, PendingResponse};
use rsc_protocol::search::MessageRef;
use rsc_protocol::{pluralize, shell_command};

use super::selection::{self, REST_IN_LOG, error_text};
use super::tail::format_fields;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{CommonArguments, GroupArguments};
use crate::admin::error::{CommandError, CommandResult, Exit};
use crate::admin::ids::GivenId;
use crate::admin::output::format::{
    Field, Tone, at_least, duration, escaped, field, or_none, or_unknown, plain, quoted, toned, wire_name,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// A key with more characters is cut in the table, and printed in full below it.
const MAX_KEY_WIDTH: usize = 48;

/// List a group's blocked and busiest keys.
///
/// Each row has a key's first unfinished message, and QUEUE counts it with those that wait for it. With
/// --id, prints that message instead. With --key, prints the status of that key, whether or not
/// the list has it. Requires the MESSAGES role.
#[derive(Args, Clone, Debug)]
pub struct PendingArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Shard of the message to print, if --id does not have it
    #[arg(long, value_name = "N", requires = "id")]
    shard: Option<u32>,
    /// ID of the message to print, such as 1700000000000-0@3, or its entry ID with --shard
    #[arg(long, value_name = "ID", value_parser = GivenId::parse)]
    id: Option<GivenId>,
    /// Print the status of this key
    #[arg(long, value_name = "KEY", conflicts_with_all = ["shard", "id"], value_parser = selection::parse_key)]
    key: Option<FieldText>,
    /// Like --key, for a key that is not UTF-8
    #[arg(long, value_name = "BASE64", conflicts_with_all = ["shard", "id", "key"], value_parser = selection::parse_base64_key)]
    key_base64: Option<FieldText>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn pending(client: &Client, screen: &Screen, arguments: &PendingArguments) -> CommandResult {
    if let Some(id) = arguments.id {
        return print_message(client, screen, &arguments.group, id.locate(arguments.shard)?).await;
    }
    if let Some(key) = arguments.key.as_ref().or(arguments.key_base64.as_ref()) {
        return print_status(client, screen, &arguments.group, key).await;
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
    let mut table = TableBuilder::new(screen, &names).wrappable(&["LAST ERROR"]);
    keys.iter().for_each(|row| table.row(fields_of(row)));
    table.print()?;
    for row in &keys {
        if let Some(key) = key_text(row).filter(|key| is_too_long(key)) {
            // Wrapping would keep the key from being copied.
            Screen::write(&escaped(&format!("key of {} in shard {}: {key}", row.id, row.shard_index)))?;
        }
        if let Some(("keyBase64", encoded)) = row.key.as_ref().map(FieldText::key_parameter) {
            Screen::write(&format!(
                "key of {} in shard {}: --key-base64 {encoded}",
                row.id, row.shard_index
            ))?;
        }
    }

    let mut summary = pending;
    if blocked_keys > 0 {
        summary += &format!(", {}", pluralize(blocked_keys, "blocked key"));
    }
    if keys.iter().any(|row| row.state == KeyState::Unknown) {
        summary += "; UNKNOWN marks the oldest messages of shards that no consumer reports on";
    }
    if keys.iter().any(|row| former_owner(row).is_some()) {
        summary += "; a long job finishes in its shard's former owner";
    }
    screen.print(&summary)?;
    let flags = |row: &PendingKey| format!("--shard {} --id {}", row.shard_index, row.id);
    screen.print(&format!(
        "to see the first message: {}",
        shell_command("pending", &[stream, group], &flags(first))
    ))?;
    let mut failing = keys.iter().filter(|row| is_failing(row));
    let Some(row) = failing.next() else { return Ok(()) };
    let retry = shell_command("retry", &[stream, group], "--all");
    screen.print(&format!("to retry the failing messages now: {retry}"))?;
    let backlog = shell_command("skip", &[stream, group], "--key KEY --backlog --dry-run");
    screen.print(&format!("to dead-letter all messages of one key: {backlog}"))?;
    let skip = shell_command("skip", &[stream, group], &flags(row));
    screen.print(&format!("to dead-letter the first failing message: {skip}"))?;
    if failing.next().is_none() {
        return Ok(());
    }
    let skip = shell_command("skip", &[stream, group], "--error TEXT --dry-run");
    screen.print(&format!("to dead-letter all with one error: {skip}"))
}

/// Returns whether a message has failed and is still being retried, so that skipping it could help.
fn is_failing(row: &PendingKey) -> bool {
    let has_failed = match row.state {
        KeyState::Failing => true,
        KeyState::Running | KeyState::Overdue | KeyState::Unknown => row.last_error.is_some(),
        KeyState::Delayed | KeyState::Held | KeyState::Busy | KeyState::Behind | KeyState::Ok => false,
    };
    has_failed && !row.is_skipped && row.retained_by.is_none()
}

/// Returns the member that retains the message, unless the shard has returned to it.
fn former_owner(row: &PendingKey) -> Option<&String> {
    row.retained_by.as_ref().filter(|member| row.owner.as_ref() != Some(member))
}

/// Returns a row's key as text, in quotes if it is unusual.
pub(super) fn key_text(row: &PendingKey) -> Option<String> {
    row.key.as_ref().map(selection::key_text)
}

fn is_too_long(key: &str) -> bool {
    key.chars().count() > MAX_KEY_WIDTH
}

/// Cuts a key that would widen the table's column for all rows.
fn shortened(key: String) -> String {
    if is_too_long(&key) { key.chars().take(MAX_KEY_WIDTH - 1).chain(['…']).collect() } else { key }
}

fn fields_of(row: &PendingKey) -> [Field; 9] {
    [
        or_none(key_text(row).map(shortened)),
        plain(row.shard_index),
        plain(row.id),
        state_field(row),
        field(duration(i64::try_from(row.age_ms).unwrap_or(i64::MAX))),
        plain(row.attempts),
        or_unknown(row.queue_length),
        owner_field(row),
        or_none(row.last_error.as_deref().map(|error| error_text(error, REST_IN_LOG))),
    ]
}

fn owner_field(row: &PendingKey) -> Field {
    match (&row.owner, former_owner(row)) {
        (Some(owner), Some(former)) => field(format!("{owner}, running in {former}")),
        (None, Some(former)) => field(format!("running in {former}")),
        (owner, None) => or_none(owner.as_ref()),
    }
}

fn state_field(row: &PendingKey) -> Field {
    if row.is_skipped {
        return toned("SKIPPED", Tone::Waiting);
    }
    let tone = match row.state {
        KeyState::Ok => Tone::Good,
        KeyState::Failing | KeyState::Unknown => Tone::Bad,
        KeyState::Running
        | KeyState::Overdue
        | KeyState::Delayed
        | KeyState::Held
        | KeyState::Busy
        | KeyState::Behind => Tone::Waiting,
    };
    toned(wire_name(row.state), tone)
}

async fn print_status(
    client: &Client,
    screen: &Screen,
    GroupArguments { stream, group }: &GroupArguments,
    key: &FieldText,
) -> CommandResult {
    let path = monitoring_path(stream, group, &["pending"]);
    let response = client.get::<KeyStatus>(&path, &[key.key_parameter()]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let lines: Vec<String> = status_lines(&response.value).iter().map(|line| escaped(line)).collect();
    screen.print(&lines.join("\n"))
}

fn status_lines(status: &KeyStatus) -> Vec<String> {
    let mut lines = vec![format!("key {} is {}", quoted(status.key.as_ref()), wire_name(status.state))];
    lines.extend(status.reason.as_ref().map(|reason| format!("- {reason}")));
    if status.state == KeyState::Ok {
        lines.push(
            "- nothing is stuck, which is also true of a key that has no messages or only dead letters"
                .to_owned(),
        );
    }
    if let Some((waiting, published_at)) = status.waiting.zip(status.oldest_published_at) {
        let count = format!("{}{}", at_least(status.is_lower_bound), pluralize(waiting, "waiting message"));
        lines.push(format!("- {count}, the oldest published at {published_at}"));
    }
    let attempts = status.attempts.filter(|attempts| *attempts > 0);
    lines.extend(attempts.map(|attempts| format!("- {} so far", pluralize(attempts, "attempt"))));
    let last_error = status.last_error.as_deref().map(|error| error_text(error, REST_IN_LOG));
    lines.extend(last_error.map(|error| format!("- last error: {error}")));
    lines.extend(status.next_attempt_at.map(|time| format!("- next attempt at {time}")));
    lines.extend(status.is_skipping_backlog.then(|| "- its backlog is being skipped".to_owned()));
    for KeyInShard { shard_index, id, state, waiting, owner } in &status.shards {
        let owner = owner.as_ref().map_or("no owner".to_owned(), |owner| format!("owner {owner:?}"));
        let state = wire_name(state);
        lines.push(format!("- shard {shard_index} ({owner}): {waiting} from message {id}, which is {state}"));
    }
    lines
}

async fn print_message(
    client: &Client,
    screen: &Screen,
    GroupArguments { stream, group }: &GroupArguments,
    MessageRef { id, shard_index }: MessageRef,
) -> CommandResult {
    let index = shard_index.to_string();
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
