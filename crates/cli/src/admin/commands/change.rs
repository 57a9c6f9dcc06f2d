//! `rsc create`, `delete`, `rollback` and `evict`.

use clap::Args;
use reqwest::Method;
use rsc_protocol::admin::{CreateStreamResponse, EvictResponse, GroupResponse};
use rsc_protocol::controls::Position;
use rsc_protocol::resharding::MigrationResponse;
use rsc_protocol::{ErrorCode, ShardSet, pluralize};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::controls::TimingArguments;
use super::dry_run::{self, Creation, Plan, REJOIN_NOTE, Requester};
use super::mutation::Mutation;
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{escaped, migration_state, mode, wire_name};
use crate::admin::output::screen::Screen;
use crate::admin::output::shell::shell_command;
use crate::admin::prompt::confirm;
use crate::process::log_writer::print_line;

/// Create a stream, or add a group to a stream.
#[derive(Args, Clone, Debug)]
pub struct CreateArguments {
    /// The stream prefix
    #[arg(value_name = "STREAM")]
    stream: String,
    /// Group to add to the stream [default: create a new stream]
    #[arg(value_name = "GROUP", conflicts_with = "groups")]
    group: Option<String>,
    /// Group of the new stream; may be repeated [default: one group named after the stream]
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Shard count [default: the stream's count, or the coordinator's default]
    #[arg(long, value_name = "N")]
    shards: Option<i64>,
    /// Whether a resize keeps the order of each key's messages; false publishes with plain XADD
    /// [default: the stream's mode, or true]
    #[arg(long, value_name = "BOOL")]
    ordered: Option<bool>,
    /// First message to deliver: earliest, latest, a time such as 2026-01-31T12:00:00Z, or an ID
    #[arg(long, value_name = "POSITION")]
    start: Option<Position>,
    #[command(flatten)]
    timing: TimingArguments,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Delete a consumer group; messages are kept.
#[derive(Args, Clone, Debug)]
pub struct DeleteArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Delete even if members are live, a resize is running or the metadata is corrupt
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Roll back a resize.
#[derive(Args, Clone, Debug)]
pub struct RollbackArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Migration id, as shown by rsc migrations
    #[arg(value_name = "MIGRATION")]
    migration: String,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Remove a member from its group.
///
/// Its shards stay on hold until its lease expires or it rejoins. To keep it from rejoining, stop
/// its process or revoke its credentials.
#[derive(Args, Clone, Debug)]
pub struct EvictArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Member id, as shown by rsc members
    #[arg(value_name = "MEMBER")]
    member: String,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Sends a change whose endpoint has no dry run, using `plan` for `--dry-run` and the prompt.
///
/// Returns the response if the caller still has to describe it. A request that is predicted to fail
/// is still sent, so that the attempt is audited. `action` completes the hint "state why ...".
async fn send<T: DeserializeOwned>(
    client: &Client,
    screen: &Screen,
    change: &ChangeArguments,
    Mutation { method, path, mut body }: Mutation<'_>,
    action: &str,
    plan: impl Future<Output = CommandResult<Plan>>,
) -> CommandResult<Option<T>> {
    let requested_by = change.requested_by(client.user())?;
    body["requestedBy"] = json!(requested_by);
    let requester =
        Requester { requested_by: &requested_by, reason: body["reason"].as_str(), action: Some(action) };
    let plan = dry_run::preflight(client, &requester, plan);
    if change.dry_run {
        return dry_run::show(screen, plan.await).map(|()| None);
    }
    if change.needs_confirmation() {
        confirm(&match plan.await {
            Ok(Plan::Accepted(summary)) => summary,
            // Prompt anyway: the conflict may have cleared by the time the request is sent.
            Ok(Plan::Rejected(reason)) => dry_run::would_be_rejected(reason).message,
            Err(reason) if reason.code.is_some_and(|code| code != ErrorCode::Unauthorized) => {
                dry_run::would_be_rejected(reason).message
            }
            Err(error) => return Err(error),
        })?;
    }
    let response = client.mutate(method, path, &body).await?;

    print_response_warnings(&response.text);
    if screen.is_json() {
        screen.json(&response.text)?;
        return Ok(None);
    }
    Ok(Some(response.value))
}

/// Prints the `warnings` of a mutation's JSON response to standard error.
pub(crate) fn print_response_warnings(response: &str) {
    let response: Value = serde_json::from_str(response).unwrap_or_default();
    let Some(warnings) = response["warnings"].as_array() else { return };
    for warning in warnings.iter().filter_map(Value::as_str) {
        print_line(&escaped(&format!("warning: {warning}")));
    }
}

pub(crate) async fn create(client: &Client, screen: &Screen, arguments: &CreateArguments) -> CommandResult {
    let stream = arguments.stream.as_str();
    let requested_by = arguments.change.requested_by(client.user())?;
    if arguments.change.dry_run {
        let group = arguments.group.as_deref();
        let groups = arguments.groups.as_slice();
        let creation =
            Creation { stream, group, groups, shards: arguments.shards, ordered: arguments.ordered };
        let requester =
            Requester { requested_by: &requested_by, reason: arguments.reason.as_deref(), action: None };
        let plan = dry_run::preflight(client, &requester, dry_run::plan_creation(client, &creation));
        let TimingArguments { lease, rebalance_timeout } = arguments.timing;
        let mut plan = plan.await;
        if let Ok(Plan::Accepted(text)) = &mut plan
            && (lease.or(rebalance_timeout).is_some() || arguments.start.is_some())
        {
            text.push_str("; its timing and start position are checked only when it is created");
        }
        return dry_run::show(screen, plan);
    }
    let mut body = json!({
        "requestedBy": requested_by,
        "reason": arguments.reason,
        "initialShardCount": arguments.shards,
        "ordered": arguments.ordered,
        "startPosition": arguments.start,
        "memberLeaseTtlMs": arguments.timing.lease,
        "rebalanceTimeoutMs": arguments.timing.rebalance_timeout,
    });
    if !arguments.groups.is_empty() {
        body["consumerGroups"] = json!(arguments.groups);
    }
    let created = match &arguments.group {
        Some(group) => add_group(client, stream, group, &body).await?,
        None => create_stream(client, arguments, &body).await?,
    };
    print_response_warnings(&created.json);
    if screen.is_json() {
        return screen.json(&created.json);
    }
    screen.print(&escaped(&created.summary))
}

/// The result of `rsc create`, in both output formats.
struct Created {
    json: String,
    summary: String,
}

async fn add_group(client: &Client, stream: &str, group: &str, body: &Value) -> CommandResult<Created> {
    let response =
        client.mutate::<GroupResponse>(Method::POST, &["streams", stream, "groups", group], body).await?;
    let shards = pluralize(response.value.shard_count, "shard");
    Ok(Created { json: response.text, summary: format!("created group {stream}/{group} with {shards}") })
}

async fn create_stream(client: &Client, arguments: &CreateArguments, body: &Value) -> CommandResult<Created> {
    let stream = arguments.stream.as_str();
    let response = match client.mutate::<CreateStreamResponse>(Method::POST, &["streams", stream], body).await
    {
        Err(error) if error.code == Some(ErrorCode::StreamPrefixAlreadyExists) => {
            let group = arguments.groups.first().map_or("GROUP", String::as_str);
            let command = shell_command("create", &[stream, group], "");
            return Err(error.with_hint(&format!("to add a group, run {command}")));
        }
        response => response?,
    };
    let shards = pluralize(response.value.shard_count, "shard");
    let groups = response.value.consumer_groups.join(", ");
    Ok(Created {
        json: response.text,
        summary: format!("created stream {stream} with {shards}, groups: {groups}"),
    })
}

pub(crate) async fn delete(client: &Client, screen: &Screen, arguments: &DeleteArguments) -> CommandResult {
    try_delete(client, screen, arguments).await.map_err(|error| match error.code {
        Some(
            ErrorCode::GroupHasActiveMembers
            | ErrorCode::ActiveMigrationExists
            | ErrorCode::GroupMetadataCorrupt,
        ) if !arguments.force => error.with_hint("to delete anyway, run again with --force"),
        _ => error,
    })
}

async fn try_delete(client: &Client, screen: &Screen, arguments: &DeleteArguments) -> CommandResult {
    let GroupArguments { stream, group } = &arguments.group;
    let plan = dry_run::plan_deletion(client, stream, group, arguments.force);
    let body = json!({"reason": arguments.reason, "force": arguments.force});
    let mutation = Mutation { method: Method::DELETE, path: &["streams", stream, "groups", group], body };
    let sent = send(client, screen, &arguments.change, mutation, "the group is deleted", plan);
    let Some(GroupResponse { .. }) = sent.await? else { return Ok(()) };
    screen.print(&escaped(&format!(
        "deleted group {stream}/{group}; messages are kept. {}",
        dry_run::CONSUMER_GROUP_KEPT_NOTE
    )))
}

pub(crate) async fn roll_back(
    client: &Client,
    screen: &Screen,
    arguments: &RollbackArguments,
) -> CommandResult {
    let GroupArguments { stream, group } = &arguments.group;
    let id = arguments.migration.as_str();
    let path = ["streams", stream, "groups", group, "migrations", id];
    let was_running =
        client.fetch::<MigrationResponse>(&path).await.is_ok_and(|row| !row.state.is_terminal());
    let plan = dry_run::plan_rollback(client, &path, stream);
    let path = ["streams", stream, "groups", group, "migrations", id, "rollback"];
    let mutation = Mutation { method: Method::POST, path: &path, body: json!({"reason": arguments.reason}) };
    let sent = send(client, screen, &arguments.change, mutation, "the resize is rolled back", plan);
    let Some(row): Option<MigrationResponse> = sent.await? else { return Ok(()) };
    if row.state.is_terminal() && !was_running {
        // The rollback may be old, and later resizes may have changed the stream again.
        return screen.print(&escaped(&format!("migration {id} is {}", migration_state(row.state))));
    }
    let effect = match row.kind.ordered() {
        Some(ordered) => format!("the stream is {} again", mode(!ordered)),
        None => format!("producers are back at {}", pluralize(row.from_shard_count, "shard")),
    };
    screen.print(&escaped(&format!(
        "migration {id} is {}: {effect}; run {} to follow progress",
        migration_state(row.state),
        shell_command("migrations", &[stream], "")
    )))
}

pub(crate) async fn evict(client: &Client, screen: &Screen, arguments: &EvictArguments) -> CommandResult {
    let GroupArguments { stream, group } = &arguments.group;
    let id = arguments.member.as_str();
    let plan = dry_run::plan_eviction(client, stream, group, id);
    let path = ["streams", stream, "groups", group, "members", id];
    let mutation =
        Mutation { method: Method::DELETE, path: &path, body: json!({"reason": arguments.reason}) };
    let sent = send(client, screen, &arguments.change, mutation, "the member is evicted", plan);
    let Some(evicted): Option<EvictResponse> = sent.await? else { return Ok(()) };
    let held: ShardSet = evicted.held_shards.iter().map(|shard| shard.shard_index).collect();
    let text = if evicted.previous_state.is_live() {
        let held = if held.is_empty() {
            "it owned no shards".to_owned()
        } else {
            let afterwards = if evicted.remaining_members == Some(0) {
                ", then unowned until a consumer joins"
            } else {
                ""
            };
            format!("{} on hold until its lease expires{afterwards}", held.describe_with_verb())
        };
        format!("member {id:?} is {}: {held}; {REJOIN_NOTE}", wire_name(evicted.state))
    } else {
        format!("member {id:?} was already {}: nothing was changed", wire_name(evicted.state))
    };
    screen.print(&escaped(&text))
}
