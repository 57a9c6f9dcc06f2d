//! `rsc audit`.

use clap::Args;
use rsc_protocol::audit::{AuditEntry, AuditOutcome, AuditResponse, AuditSink, DROPPED_REFUSALS};
use rsc_protocol::pluralize;
use serde_json::json;

use crate::admin::api::client::Client;
use crate::admin::args::{CommonArguments, PageArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{Field, Tone, field, or_none, plain, toned, unknown, wire_name};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

#[derive(Args, Clone, Debug)]
pub struct AuditArguments {
    #[command(flatten)]
    pub(crate) page: PageArguments,
    /// Also show dry runs; JSON output always has them
    #[arg(long)]
    dry_runs: bool,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Shows a page of each list, so that busy applications do not hide the operators' entries.
pub(crate) async fn audit(client: &Client, screen: &Screen, arguments: &AuditArguments) -> CommandResult {
    let operators = read_page(client, screen, arguments, "operators").await?;
    let applications = read_page(client, screen, arguments, "applications").await?;
    if screen.is_json() {
        let mut document = json!(operators);
        document["applications"] = json!(applications);
        return screen.json(&document.to_string());
    }
    if operators.sink == AuditSink::Log.as_str() {
        screen.print(
            "showing recent entries of this instance only (audit.sink is log); see the logs for the rest",
        )?;
    }
    if applications.entries.is_empty()
        && applications.next.is_none()
        && applications.dropped_refusals.is_none()
    {
        return print_page(screen, arguments, &operators);
    }
    screen.print("Operators:")?;
    print_page(screen, arguments, &operators)?;
    screen.print("\nApplications and unauthenticated callers:")?;
    print_page(screen, arguments, &applications)
}

async fn read_page(
    client: &Client,
    screen: &Screen,
    arguments: &AuditArguments,
    list: &str,
) -> CommandResult<AuditResponse> {
    let mut query = arguments.page.query();
    query.push(("list", list.to_owned()));
    if !arguments.dry_runs && !screen.is_json() {
        query.push(("dryRuns", "false".to_owned()));
    }
    Ok(client.get(&["monitoring", "audit"], &query).await?.value)
}

fn print_page(screen: &Screen, arguments: &AuditArguments, page: &AuditResponse) -> CommandResult {
    if let Some(count) = page.dropped_refusals {
        screen.print(&format!(
            "{} beyond the rate limit, not listed yet",
            pluralize(count, "recent refusal")
        ))?;
    }
    if page.entries.is_empty() {
        let scope = if page.is_filtered { " for your streams" } else { "" };
        let extent = if page.next.is_some() { " on this page" } else { "" };
        let hidden = if arguments.dry_runs { "" } else { "; to include dry runs, add --dry-runs" };
        screen.print(&format!("no entries{scope}{extent}{hidden}"))?;
    } else {
        print_entries(screen, page)?;
    }
    page.next.map_or(Ok(()), |next| screen.print(&format!("next page: --before {next}")))
}

fn print_entries(screen: &Screen, page: &AuditResponse) -> CommandResult {
    let names = ["TIME", "USER", "ACTION", "OUTCOME", "ERROR", "REQUESTER", "REASON", "ID", "TARGET"];
    let mut table = TableBuilder::new(screen, &names).wrappable(&["REASON", "TARGET"]);
    for row in &page.entries {
        let Some(entry) = &row.entry else {
            let text = row.unreadable.as_deref().unwrap_or_default();
            let mut fields = vec![unknown(); names.len() - 2];
            fields.extend([plain(row.id), field(text)]);
            table.row(fields);
            continue;
        };
        table.row([
            plain(entry.at),
            or_none(entry.user.as_ref()),
            field(&entry.action),
            outcome_field(entry.outcome),
            or_none(entry.error_code.map(wire_name)),
            or_none(entry.requested_by.as_ref()),
            or_none(entry.reason.as_ref()),
            plain(row.id),
            field(subject(&entry.path) + &affected_messages(entry).unwrap_or_default()),
        ]);
    }
    table.print()
}

fn outcome_field(outcome: AuditOutcome) -> Field {
    let tone = match outcome {
        AuditOutcome::Done => Tone::Good,
        AuditOutcome::Planned | AuditOutcome::Unchanged => Tone::Dim,
        AuditOutcome::Refused | AuditOutcome::Failed | AuditOutcome::Unknown | AuditOutcome::Unanswered => {
            Tone::Bad
        }
        AuditOutcome::Incomplete | AuditOutcome::Other(_) => Tone::Waiting,
    };
    toned(wire_name(outcome), tone)
}

/// Extracts the resource names from an API path: `streams/a/groups/b` becomes `a b`.
fn subject(path: &str) -> String {
    let path = path.strip_prefix("/coord/v1/").unwrap_or(path);
    let names: Vec<&str> = match path.strip_prefix("streams/") {
        Some(names) => names.split('/').step_by(2).collect(),
        None => vec![path],
    };
    percent_encoding::percent_decode_str(&names.join(" ")).decode_utf8_lossy().into_owned()
}

/// Describes the messages of a retry, skip, redrive, purge or erasure, as a suffix for its subject.
fn affected_messages(entry: &AuditEntry) -> Option<String> {
    if entry.action == DROPPED_REFUSALS {
        let count = pluralize(entry.after.as_ref()?["count"].as_u64()?, "refusal");
        return Some(format!("{count} beyond the rate limit, not listed"));
    }
    if entry.action == "erase" {
        let counts = entry.after.as_ref()?;
        let messages = pluralize(counts["messages"].as_u64()?, "message");
        let dead_letters = pluralize(counts["deadLetters"].as_u64()?, "dead letter");
        return Some(match counts["remaining"].as_u64()? {
            0 => format!(": {messages} and {dead_letters}"),
            remaining => format!(": {messages} and {dead_letters}, and {remaining} not erased"),
        });
    }
    let requested = entry.before.clone().unwrap_or_default();
    if let Some((id, shard)) = requested["id"].as_str().zip(requested["shardIndex"].as_u64()) {
        return Some(format!(": message {id} in shard {shard}"));
    }
    if requested["backlog"] == true {
        let action = if requested["discard"] == true { "discard" } else { "dead-letter" };
        let backlog = entry.after.clone().unwrap_or_default();
        let size = match backlog["skipped"].as_u64() {
            Some(skipped) => format!(" ({})", pluralize(skipped, "message")),
            None if backlog["isLowerBound"] == true => " (its size is unknown, and can be large)".to_owned(),
            None => String::new(),
        };
        let cancel = if requested["cancel"] == true { ", and cancel its call" } else { "" };
        return Some(format!(": {action} the backlog of a key{size}{cancel}"));
    }
    let count = pluralize(entry.after.as_ref()?["count"].as_u64()?, "message");
    Some(match serde_json::from_value::<Vec<String>>(requested["selectedBy"].clone()) {
        Ok(names) => format!(": {count} by {}", names.join(" and ")),
        Err(_) => format!(": {count}"),
    })
}
