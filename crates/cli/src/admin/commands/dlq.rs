//! `rsc dlq`.

use clap::{Args, Subcommand};
use reqwest::Method;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pluralize;
use rsc_protocol::streams::{DeadLetterList, DeadLetterResponse};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::tail::format_fields;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::{CommandResult, EXIT_CODES};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;

#[derive(Debug, Subcommand)]
pub enum DlqCommand {
    /// List a group's dead letters, oldest first
    #[command(after_long_help = EXIT_CODES)]
    List(ListArguments),
    /// Return dead letters to the stream, for the group that failed to process them
    #[command(after_long_help = EXIT_CODES)]
    Redrive(SelectionArguments),
    /// Delete dead letters
    #[command(after_long_help = EXIT_CODES)]
    Purge(SelectionArguments),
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
    /// Maximum number of dead letters, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// Show only dead letters newer than this one
    #[arg(long, value_name = "ID")]
    after: Option<EntryId>,
}

#[derive(Args, Clone, Debug)]
pub struct SelectionArguments {
    #[command(flatten)]
    queue: QueueArguments,
    /// Dead letter IDs, as shown by rsc dlq list
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
    ids: Vec<EntryId>,
    /// Select all of the group's dead letters
    #[arg(long)]
    all: bool,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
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
        DlqCommand::Purge(arguments) => (arguments, "purge", "purged"),
    };
    let SelectionArguments { queue, ids, all, reason, change } = arguments;
    let path = ["streams", &queue.group.stream, "groups", &queue.group.group, "dead-letters", action];
    let body = json!({"ids": ids, "all": all, "reason": reason});
    let describe = |DeadLetterResponse { dead_letter_key, dry_run, count }| {
        let count = pluralize(count, "dead letter");
        let would_be = if dry_run { "would be " } else { "" };
        let lines = vec![format!("{count} {would_be}{done} from {dead_letter_key}")];
        Outcome { lines, rejection: None }
    };
    Mutation { method: Method::POST, path: &path, body }.run(client, screen, change, describe).await
}

async fn list(client: &Client, screen: &Screen, arguments: &ListArguments) -> CommandResult {
    let QueueArguments { group, .. } = &arguments.queue;
    let path = monitoring_path(&group.stream, &group.group, &["dead-letters"]);
    let mut after = arguments.after;
    // A page can hold only entries that are not dead letters of this group.
    let page = loop {
        let mut query = vec![("limit", arguments.limit.to_string())];
        query.extend(after.map(|id| ("after", id.to_string())));
        let page: DeadLetterList = client.get(&path, &query).await?.value;
        after = page.next;
        if after.is_none() || !page.messages.is_empty() {
            break page;
        }
    };
    if screen.is_json() {
        return screen.json(&json!(page).to_string());
    }
    if page.messages.is_empty() {
        return screen.print(&escaped(&format!("no dead letters in {}", page.dead_letter_key)));
    }
    for message in &page.messages {
        Screen::write(&format!("{}  {}", message.id, format_fields(message)))?;
    }
    after.map_or(Ok(()), |next| screen.print(&format!("next page: --after {next}")))
}
