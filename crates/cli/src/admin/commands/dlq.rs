//! `rsc dlq`.

use clap::{ArgGroup, Args, Subcommand};
use reqwest::Method;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::streams::{DeadLetter, DeadLetterList, DeadLetterResponse, DeadLetterSummary};
use rsc_protocol::{pluralize, shell_command};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::selection::{
    REST_IN_DEAD_LETTER, SelectionArguments, error_lines, error_rows, error_text, key_text,
};
use super::tail::format_fields;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::{CommandError, CommandResult, EXIT_CODES, Exit};
use crate::admin::ids::parse_dead_letter_id;
use crate::admin::output::format::{at_least, escaped, field, or_none, plain};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

#[derive(Debug, Subcommand)]
pub enum DlqCommand {
    /// Count a group's dead letters by error, and list them
    #[command(after_long_help = EXIT_CODES)]
    List(ListArguments),
    /// Return dead letters to the stream, for this group only
    #[command(after_long_help = EXIT_CODES, override_usage = action_usage("redrive"))]
    Redrive(ActionArguments),
    /// Delete dead letters; needs --reason
    #[command(after_long_help = EXIT_CODES, override_usage = action_usage("purge"))]
    Purge(ActionArguments),
}

/// clap's own usage line would put the IDs before the stream.
fn action_usage(action: &str) -> String {
    format!("rsc dlq {action} [OPTIONS] <STREAM> <GROUP> <ID...|--all|--key|--error|--exact-error>")
}

/// Identifies a dead-letter stream.
#[derive(Args, Clone, Debug)]
struct QueueArguments {
    #[command(flatten)]
    group: GroupArguments,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Args, Clone, Debug)]
pub struct ListArguments {
    #[command(flatten)]
    queue: QueueArguments,
    /// Print all fields of this dead letter
    #[arg(value_name = "ID", conflicts_with = "after", value_parser = parse_dead_letter_id)]
    id: Option<EntryId>,
    #[command(flatten)]
    selection: SelectionArguments,
    /// Print all fields of each dead letter
    #[arg(long)]
    details: bool,
    /// Maximum number of dead letters, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// Show only dead letters newer than this one
    #[arg(long, value_name = "ID", value_parser = parse_dead_letter_id)]
    after: Option<EntryId>,
}

#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("messages").args(["ids", "all", "key", "key_base64", "error", "exact_error"]).required(true).multiple(true))]
pub struct ActionArguments {
    #[command(flatten)]
    queue: QueueArguments,
    /// Dead letter IDs, as shown by rsc dlq list
    #[arg(value_name = "ID", conflicts_with_all = ["all", "selection"], value_parser = parse_dead_letter_id)]
    ids: Vec<EntryId>,
    /// Select all of the group's dead letters
    #[arg(long, conflicts_with = "selection")]
    all: bool,
    #[command(flatten)]
    selection: SelectionArguments,
    #[command(flatten)]
    change: ChangeArguments,
}

impl DlqCommand {
    pub(crate) fn common(&self) -> &CommonArguments {
        match self {
            DlqCommand::List(arguments) => &arguments.queue.common,
            DlqCommand::Redrive(arguments) | DlqCommand::Purge(arguments) => &arguments.queue.common,
        }
    }
}

pub(crate) async fn dlq(client: &Client, screen: &Screen, command: &DlqCommand) -> CommandResult {
    let (arguments, action, done) = match command {
        DlqCommand::List(arguments) => return list(client, screen, arguments).await,
        DlqCommand::Redrive(arguments) => (arguments, "redrive", "redriven"),
        DlqCommand::Purge(arguments) => {
            arguments.change.require_reason("a purge deletes the dead letters")?;
            (arguments, "purge", "purged")
        }
    };
    let ActionArguments { queue, ids, all, selection, change } = arguments;
    let path = ["streams", &queue.group.stream, "groups", &queue.group.group, "dead-letters", action];
    let body = selection.add_to(json!({"ids": ids, "all": all}));
    let describe = |response: DeadLetterResponse| {
        let count = pluralize(response.count, "dead letter");
        let would_be = if response.dry_run { "would be " } else { "" };
        let mut lines = vec![format!("{count} {would_be}{done} from {}", response.dead_letter_key)];
        lines.extend(error_lines(&response.errors, response.count, REST_IN_DEAD_LETTER));
        Outcome { is_empty: response.count == 0, ..Outcome::lines(lines) }
    };
    Mutation { method: Method::POST, path: &path, body }.run(client, screen, change, describe).await
}

async fn list(client: &Client, screen: &Screen, arguments: &ListArguments) -> CommandResult {
    let page = fetch_page(client, arguments).await?;
    if let Some(id) = arguments.id.filter(|_| page.messages.is_empty()) {
        return Err(CommandError::new(
            Exit::NotFound,
            format!("no dead letter {id} in {}", page.dead_letter_key),
        ));
    }
    if screen.is_json() {
        return screen.json(&json!(page).to_string());
    }
    let Some(first) = page.messages.first() else {
        let matching = if arguments.selection.selection().is_empty() { "" } else { "matching " };
        return screen.print(&escaped(&format!("no {matching}dead letters in {}", page.dead_letter_key)));
    };
    if let Some(summary) = page.summary.as_ref().filter(|_| arguments.id.is_none()) {
        print_summary(screen, &page.dead_letter_key, summary)?;
    }
    if arguments.details || arguments.id.is_some() {
        for DeadLetter { entry, .. } in &page.messages {
            Screen::write(&format!("{}  {}", entry.id, format_fields(entry)))?;
        }
    } else {
        print_rows(screen, &page.messages)?;
        let GroupArguments { stream, group } = &arguments.queue.group;
        let command = shell_command("dlq list", &[stream, group, &first.entry.id.to_string()], "");
        screen.print(&format!("to see all of the first one: {command}"))?;
        if page.summary.as_ref().is_some_and(|summary| summary.errors.len() > 1) {
            screen.print("to select what one line has counted, add --exact-error TEXT")?;
        }
    }
    page.next.map_or(Ok(()), |next| screen.print(&format!("next page: --after {next}")))
}

/// Returns the first page that is not empty, or the last one.
async fn fetch_page(client: &Client, arguments: &ListArguments) -> CommandResult<DeadLetterList> {
    let GroupArguments { stream, group } = &arguments.queue.group;
    let path = monitoring_path(stream, group, &["dead-letters"]);
    let selection = arguments.selection.selection();
    let mut after = arguments.after;
    loop {
        let mut query = vec![("limit", arguments.limit.to_string())];
        query.extend(selection.key.as_ref().map(FieldText::key_parameter));
        query.extend(selection.error.clone().map(|error| ("error", error)));
        query.extend(selection.exact_error.clone().map(|error| ("exactError", error)));
        query.extend(arguments.id.map(|id| ("id", id.to_string())));
        query.extend(after.map(|id| ("after", id.to_string())));
        let page: DeadLetterList = client.get(&path, &query).await?.value;
        after = page.next;
        if after.is_none() || !page.messages.is_empty() {
            return Ok(page);
        }
    }
}

fn print_summary(screen: &Screen, dead_letter_key: &str, summary: &DeadLetterSummary) -> CommandResult {
    let count = pluralize(summary.count, "dead letter");
    screen.print(&escaped(&format!("{}{count} in {dead_letter_key}", at_least(summary.is_at_least))))?;
    let mut table = TableBuilder::new(screen, &["COUNT", "ERROR"]).wrappable(&["ERROR"]);
    for (count, error) in error_rows(&summary.errors, summary.count, REST_IN_DEAD_LETTER) {
        table.row([plain(count), field(error)]);
    }
    table.print()?;
    Screen::write("")
}

fn print_rows(screen: &Screen, dead_letters: &[DeadLetter]) -> CommandResult {
    let names = ["ID", "KEY", "SHARD", "ATTEMPTS", "ERROR"];
    let to_row = |dead_letter: &DeadLetter| {
        [
            plain(dead_letter.entry.id),
            or_none(dead_letter.key.as_ref().map(key_text)),
            or_none(dead_letter.shard_index.map(|shard| shard.to_string())),
            or_none(dead_letter.attempts.map(|attempts| attempts.to_string())),
            or_none(dead_letter.error.as_deref().map(|error| error_text(error, REST_IN_DEAD_LETTER))),
        ]
    };
    let mut table = TableBuilder::new(screen, &names).wrappable(&["ERROR"]);
    dead_letters.iter().for_each(|dead_letter| table.row(to_row(dead_letter)));
    table.print()
}
