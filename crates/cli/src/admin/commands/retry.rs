//! `rsc retry`.

use clap::{ArgGroup, Args};
use reqwest::Method;
use rsc_protocol::key_operations::RetryResponse;
use rsc_protocol::pluralize;
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::selection::{REST_IN_LOG, SelectionArguments, error_lines};
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::screen::Screen;

/// Retry failing messages now, instead of after their delay.
///
/// Each selected message gets its next attempt within seconds, and the later messages of its key follow in
/// order. If it fails again, its delays continue where they were. Other groups are not affected.
///
/// A message whose handler is running gets its next attempt as soon as that one fails.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("messages").args(["all", "key", "key_base64", "error", "exact_error"]).required(true).multiple(true))]
pub struct RetryArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Select every message that waits for another attempt, or is in one after a failure or a timeout
    #[arg(long, conflicts_with = "selection")]
    all: bool,
    #[command(flatten)]
    selection: SelectionArguments,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn retry(client: &Client, screen: &Screen, arguments: &RetryArguments) -> CommandResult {
    let RetryArguments { group, all, selection, change, .. } = arguments;
    let path = ["streams", &group.stream, "groups", &group.group, "retry"];
    let body = selection.add_to(json!({"all": all}));
    let mutation = Mutation { method: Method::POST, path: &path, body };
    mutation.run(client, screen, change, |response: RetryResponse| describe(&response)).await
}

fn describe(response: &RetryResponse) -> Outcome {
    let RetryResponse { dry_run, messages, running, errors, remaining, .. } = response;
    let total = messages.len() as u64;
    if total == 0 && *remaining == 0 {
        let line = "no message that waits for another attempt matches; see rsc pending".to_owned();
        return Outcome { is_empty: true, ..Outcome::line(line) };
    }
    let verb = if *dry_run { "would be" } else { "will be" };
    let due = total.saturating_sub(*running);
    let mut lines = Vec::new();
    if due > 0 || *running == 0 {
        lines.push(format!("{} {verb} retried now", pluralize(due, "message")));
    }
    if *running > 0 {
        lines.push(format!(
            "{} {verb} retried once the running call has ended, unless it succeeds",
            pluralize(*running, "message")
        ));
    }
    lines.extend(error_lines(errors, total, REST_IN_LOG));
    if *remaining > 0 {
        lines.push(format!("- {remaining} more match; run the command again"));
    }
    Outcome::lines(lines)
}
