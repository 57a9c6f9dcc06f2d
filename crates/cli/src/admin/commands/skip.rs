//! `rsc skip`.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args};
use reqwest::Method;
use rsc_protocol::key_operations::SkippedBacklog;
use rsc_protocol::keys::shard_key;
use rsc_protocol::pending::{SkipResponse, SkippedMessage};
use rsc_protocol::{ShardSet, pluralize, shell_command};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use super::selection::{REST_IN_LOG, SelectionArguments, error_lines, key_text};
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::ids::GivenId;
use crate::admin::output::format::at_least;
use crate::admin::output::screen::Screen;

/// Dead-letter pending messages, so that their keys continue.
///
/// Name one message with --id, or select up to 1000 blocked ones with --key and --error.
/// The consumers move them to STREAM:GROUP:dlq, from where rsc dlq redrive returns them. The skip waits
/// while a shard is paused or has no consumer. It also waits for a running handler, and has no effect if
/// that attempt succeeds. Other groups are not affected.
///
/// With --key and --backlog, the consumers dead-letter all of the key's unfinished messages, in order.
/// Messages that are published afterwards are handled as usual. With --cancel, the key's running handler
/// is cancelled, and its messages are skipped whatever it returns.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("messages").args(["id", "key", "key_base64", "error", "exact_error"]).required(true).multiple(true))]
pub struct SkipArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Shard of the message, if --id does not have it
    #[arg(long, value_name = "N", requires = "id", conflicts_with = "selection")]
    shard: Option<u32>,
    /// Message ID, such as 1700000000000-0@3; or an entry ID with --shard
    #[arg(long, value_name = "ID", conflicts_with = "selection", value_parser = GivenId::parse)]
    id: Option<GivenId>,
    #[command(flatten)]
    selection: SelectionArguments,
    /// Skip all of the key's unfinished messages, not only the first
    #[arg(long, conflicts_with_all = ["shard", "id", "error", "exact_error"])]
    backlog: bool,
    /// Keep no dead letters of the backlog; needs --reason
    #[arg(long, requires = "backlog", conflicts_with_all = ["shard", "id", "error", "exact_error"])]
    discard: bool,
    /// Also cancel the key's running handler; needs --backlog
    #[arg(long, requires = "backlog", conflicts_with_all = ["shard", "id", "error", "exact_error"])]
    cancel: bool,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn skip(client: &Client, screen: &Screen, arguments: &SkipArguments) -> CommandResult {
    let SkipArguments { group, shard, id, selection, backlog, discard, cancel, change, .. } = arguments;
    let path = ["streams", &group.stream, "groups", &group.group, "skip"];
    if *discard {
        change.require_reason("a discard keeps no copies of the messages")?;
    }
    let named = id.map(|id| id.locate(*shard)).transpose()?;
    let body = selection.add_to(json!({
        "shardIndex": named.map(|message| message.shard_index),
        "id": named.map(|message| message.id),
        "backlog": backlog,
        "discard": discard,
        "cancel": cancel,
    }));
    let describe = |response: SkipResponse| match (&response.backlog, response.messages.as_slice()) {
        (Some(backlog), _) => describe_backlog(&response, backlog, arguments),
        (None, []) => Outcome {
            is_empty: true,
            ..Outcome::line("no blocked message matches; see rsc pending, or use --id".to_owned())
        },
        (None, [message]) if named.is_some() => {
            Outcome { names_its_target: true, ..describe_one(group, &response, message) }
        }
        (None, _) => describe_selected(group, &response),
    };
    Mutation { method: Method::POST, path: &path, body }.run(client, screen, change, describe).await
}

fn describe_backlog(response: &SkipResponse, backlog: &SkippedBacklog, arguments: &SkipArguments) -> Outcome {
    let verb = match (response.dry_run, backlog.is_finished) {
        (true, _) => "would be",
        (false, true) => "was",
        (false, false) => "is being",
    };
    let result = if arguments.discard {
        "discarded without copies".to_owned()
    } else {
        format!("dead-lettered to {}", response.dead_letter_key)
    };
    if backlog.skipped == Some(0) {
        return Outcome::line("the key had no unfinished messages, so none was skipped".to_owned());
    }
    let mut lines = vec![format!("the key's backlog {verb} {result}")];
    let waiting = backlog
        .waiting
        .map(|waiting| format!("{}{}", at_least(backlog.is_lower_bound), pluralize(waiting, "message")));
    match (backlog.skipped, waiting) {
        (Some(skipped), _) => lines.push(format!("- {}", pluralize(skipped, "message"))),
        (None, Some(waiting)) if response.dry_run => lines.push(format!("- {waiting}")),
        (None, Some(waiting)) => {
            let unknown = if backlog.is_finished { "only in the consumers' logs" } else { "not known yet" };
            lines.push(format!("- {waiting} waited before; the number of skipped ones is {unknown}"));
        }
        // The response has a warning.
        (None, None) => {}
    }
    if arguments.cancel && !backlog.is_finished {
        lines.push(format!("- the key's running handler, if any, {verb} cancelled, unless its call has other keys too, or is a request of the HTTP sidecar"));
    }
    if !backlog.shards_without_owner.is_empty() {
        let shards: ShardSet = backlog.shards_without_owner.iter().copied().collect();
        lines.push(format!("- the request waits for an owner in {}", shards.describe()));
    }
    if !response.dry_run && !backlog.is_finished {
        lines.push("- the consumers continue by themselves; see rsc pending with the same key".to_owned());
    }
    Outcome::lines(lines)
}

/// Returns whether the key does not continue at once.
fn is_waiting(response: &SkipResponse, message: &SkippedMessage) -> bool {
    if response.dry_run { message.is_running } else { !message.is_acknowledged }
}

fn describe_one(
    GroupArguments { stream, group }: &GroupArguments,
    response: &SkipResponse,
    message: &SkippedMessage,
) -> Outcome {
    let name = format!("message {} in {}", message.id, shard_key(stream, message.shard_index));
    if message.was_handled() {
        return Outcome::line(format!(
            "{name} was not skipped, because it was handled first; it has no dead letter"
        ));
    }
    let verb = match (response.dry_run, message.is_acknowledged) {
        (true, _) => "would be",
        (false, true) => "was",
        (false, false) => "will be",
    };
    let mut lines = vec![if message.is_deleted {
        format!("{name} {verb} skipped without a dead letter, because it was trimmed or deleted")
    } else {
        format!("{name} {verb} dead-lettered to {}", response.dead_letter_key)
    }];
    lines.extend(is_waiting(response, message).then(|| match &message.owner {
        Some(owner) => format!(
            "- the skip takes effect when member {owner:?} has no handler running for it, unless that attempt \
             succeeds; restart a member that hangs"
        ),
        None => "- the skip takes effect with the shard's next owner; resume a paused shard".to_owned(),
    }));
    if let Some(id) = message.dead_letter_id {
        let redrive = shell_command("dlq redrive", &[stream, group, &id.to_string()], "");
        lines.push(format!("- to process it again: {redrive}"));
    }
    Outcome::lines(lines)
}

fn describe_selected(GroupArguments { stream, group }: &GroupArguments, response: &SkipResponse) -> Outcome {
    let SkipResponse { dry_run, dead_letter_key, messages, errors, remaining, .. } = response;
    let total = messages.len() as u64;
    let handled = messages.iter().filter(|message| message.was_handled()).count() as u64;
    let deleted = messages.iter().filter(|message| message.is_deleted).count() as u64;
    let waiting = messages.iter().filter(|message| is_waiting(response, message)).count();
    let verb = match (dry_run, waiting) {
        (true, _) => "would be ",
        (false, 0) => "",
        (false, _) => "will be ",
    };
    let mut lines = vec![format!(
        "{} {verb}dead-lettered to {dead_letter_key}",
        pluralize(total - handled - deleted, "message")
    )];
    lines.extend(error_lines(errors, total, REST_IN_LOG));
    let keys: BTreeSet<String> =
        messages.iter().filter_map(|message| message.key.as_ref()).map(key_text).collect();
    if !keys.is_empty() {
        lines.push(format!("- {}: {}", pluralize(keys.len() as u64, "key"), Vec::from_iter(keys).join(", ")));
    }
    if deleted > 0 {
        lines.push(format!(
            "- {deleted} more without a dead letter, because the message was trimmed or deleted"
        ));
    }
    if waiting > 0 {
        lines.push(format!(
            "- {waiting} pending until the shard's owner skips them; resume a paused shard, or restart a member that hangs"
        ));
    }
    if *remaining > 0 {
        lines.push(format!("- {remaining} more match; run the command again"));
    }
    if !dry_run {
        let pending = shell_command("pending", &[stream, group], "");
        lines.push(format!("- later messages of these keys can fail too; see {pending}"));
    }
    Outcome::lines(lines)
}
