//! `rsc erase`.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use reqwest::Method;
use rsc_process::signals::Signals;
use rsc_protocol::erasure::{EraseResponse, ErasureFields, ErasureHolder};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pluralize;
use serde_json::json;

use super::mutation::{Mutation, print_warnings};
use super::selection::{key_text, parse_base64_key, parse_key};
use crate::admin::api::client::{Client, ResponseBody};
use crate::admin::args::{ChangeArguments, CommonArguments};
use crate::admin::error::{CommandError, CommandResult, Exit};
use crate::admin::output::format::escaped;
use crate::admin::output::progress::Progress;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::confirm;

const CONTINUE_HINT: &str = "run the same command again to continue it";

/// Erase the messages of one key, or of all keys with a prefix.
///
/// It removes them from the stream's current and removed shards, from the dead letters of current and
/// deleted groups, and from the consumers' reports. Messages that are published after the plan stay. It
/// cannot be undone, and needs --reason and the ADMIN role.
///
/// It succeeds only if no consumer can still start one of the messages. Otherwise it says which one has
/// them, and fails. It is safe to repeat, also after an interruption.
///
/// If nothing matches, as in a repeat, it exits with 0, and --output json has "isUnchanged": true. If the
/// stream has messages, and none of them has the --key-field, it exits with 3.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("keys").args(["key", "key_base64", "prefix"]).required(true))]
pub struct EraseArguments {
    /// The stream
    #[arg(value_name = "STREAM")]
    stream: String,
    /// Erase the messages with exactly this key
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    key: Option<FieldText>,
    /// Like --key, for a key that is not UTF-8
    #[arg(long, value_name = "BASE64", value_parser = parse_base64_key)]
    key_base64: Option<FieldText>,
    /// Erase the messages whose keys start with this literal text, such as customer-7:
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Take the key from this field, in a message that has it, instead of rsc-key
    #[arg(long, value_name = "FIELD", value_parser = NonEmptyStringValueParser::new())]
    key_field: Option<String>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn erase(client: &Client, screen: &Screen, arguments: &EraseArguments) -> CommandResult {
    let change = &arguments.change;
    change.require_reason("an erasure keeps no copies of the messages")?;
    let mut confirmed = None;
    if change.dry_run || change.needs_confirmation() {
        let plan = run_steps(client, arguments, true, None).await?;
        if change.dry_run || plan.value.is_unchanged {
            print(screen, arguments, &plan)?;
            return check_key_field(arguments, &plan.value);
        }
        let mut summary = describe(arguments, &plan.value);
        summary.extend(plan.value.warnings.iter().map(|warning| format!("warning: {warning}")));
        summary
            .extend(check_key_field(arguments, &plan.value).err().map(|error| format!("warning: {error}")));
        confirm(&summary)?;
        confirmed = plan.value.confirm_with;
    }
    // Until here, a signal ends the process, because nothing has been changed.
    let mut signals = Signals::listen_as_service()
        .map_err(|error| CommandError::failed(format!("failed to install signal handlers: {error}")))?;
    let response = tokio::select! {
        response = run_steps(client, arguments, false, confirmed) => response?,
        () = signals.next() => {
            let error = CommandError::failed("the erasure was interrupted, and is incomplete");
            return Err(error.with_hint(CONTINUE_HINT));
        }
    };
    print(screen, arguments, &response)?;
    if response.value.is_complete {
        return check_key_field(arguments, &response.value);
    }
    let remaining = pluralize(response.value.result.remaining, "message");
    let message = format!("the erasure is incomplete: consumers may still have {remaining}");
    Err(CommandError::failed(message).with_hint("run the command again once they have let go"))
}

/// Sends the request until its last step, and returns that step's response.
async fn run_steps(
    client: &Client,
    arguments: &EraseArguments,
    dry_run: bool,
    mut fields: Option<ErasureFields>,
) -> CommandResult<ResponseBody<EraseResponse>> {
    let EraseArguments { stream, key, key_base64, prefix, key_field, change, .. } = arguments;
    let mut progress = Progress::new();
    loop {
        let has_begun = fields.as_ref().is_some_and(|fields| fields.progress.is_some());
        let body = json!({
            "key": key.as_ref().or(key_base64.as_ref()),
            "prefix": prefix,
            "keyField": key_field,
            "until": fields.as_ref().map(|fields| &fields.until),
            "progress": fields.as_ref().map(|fields| &fields.progress),
        });
        let mutation = Mutation { method: Method::POST, path: &["streams", stream, "erase"], body };
        let mut response = match mutation.request::<EraseResponse>(client, change, dry_run).await {
            Err(error) if has_begun && !dry_run => {
                return Err(error.with_hint("the erasure is incomplete").with_hint(CONTINUE_HINT));
            }
            response => response?,
        };
        fields = response.value.continue_with.take();
        if fields.is_none() {
            return Ok(response);
        }
        let result = &response.value.result;
        let examined = result.examined.min(result.total);
        let total = pluralize(result.total, "message");
        progress.show(format!("searched {examined} of {total}, and found {}", result.found()));
    }
}

fn print(
    screen: &Screen,
    arguments: &EraseArguments,
    response: &ResponseBody<EraseResponse>,
) -> CommandResult {
    if screen.is_json() {
        screen.json(&response.text)?;
    } else {
        let note = if arguments.change.dry_run { "dry run, nothing was changed: " } else { "" };
        let lines = describe(arguments, &response.value);
        let lines: Vec<String> = lines.iter().map(|line| escaped(line)).collect();
        screen.print(&format!("{note}{}", lines.join("\n")))?;
    }
    print_warnings(&response.value.warnings);
    Ok(())
}

/// Fails if no message has the field of `--key-field`. A mistyped name would otherwise look like a success.
fn check_key_field(arguments: &EraseArguments, response: &EraseResponse) -> CommandResult {
    let result = &response.result;
    match &arguments.key_field {
        Some(field) if result.examined > 0 && result.with_key_field == 0 => {
            let message = format!("no message of stream {} has the field {field:?}", arguments.stream);
            Err(CommandError::new(Exit::NotFound, message).with_hint("check the name after --key-field"))
        }
        _ => Ok(()),
    }
}

fn describe(arguments: &EraseArguments, response: &EraseResponse) -> Vec<String> {
    let stream = &arguments.stream;
    let result = &response.result;
    if response.is_unchanged {
        let examined = pluralize(result.examined, "message");
        let mut lines = vec![format!("nothing matches among {examined} of stream {stream}")];
        if arguments.prefix.is_none() {
            lines.push("- --key is a whole key; for all keys that start with it, use --prefix".to_owned());
        }
        if arguments.key_field.is_none() {
            lines.push("- if a producer puts the key in a field of its own, use --key-field".to_owned());
        }
        return lines;
    }
    let verb = if response.dry_run { "would erase" } else { "erased" };
    let messages = pluralize(result.messages, "message");
    let dead_letters = pluralize(result.dead_letters, "dead letter");
    let mut summary = format!("{verb} {messages} and {dead_letters} from stream {stream}");
    if result.remaining > 0 {
        summary.push_str(&format!(", and could not erase {}", pluralize(result.remaining, "message")));
    }
    let mut lines = vec![summary];
    if arguments.prefix.is_some() && !result.keys.is_empty() {
        let keys: Vec<String> = result.keys.iter().map(key_text).collect();
        lines.push(format!("- the matching keys include {}", keys.join(", ")));
    }
    if result.reports > 0 {
        lines.push(format!("- {verb} their keys and errors from {}", pluralize(result.reports, "report")));
    }
    for ErasureHolder { stream_key, shard_index, consumer_group, id, cause } in &result.holders {
        let entry = match shard_index {
            Some(shard) => format!("message {id}@{shard}"),
            None => format!("dead letter {id} of {stream_key}"),
        };
        lines.push(format!("- group {consumer_group} still has {entry}: {cause}"));
    }
    lines
}
