//! `rsc delete`, `rollback` and `evict`.

use clap::Args;
use reqwest::Method;
use rsc_protocol::admin::{EvictResponse, GroupRemoval, GroupResponse};
use rsc_protocol::resize::MigrationResponse;
use rsc_protocol::{ErrorCode, ShardSet, pluralize, shell_command};
use serde_json::json;

use super::groups::has_metadata;
use super::mutation::{Mutation, Outcome, print_warnings};
use super::resize_wait::{ResizeWaiter, WaitArguments};
use super::scale::ForceArgument;
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{migration_state, wire_name};
use crate::admin::output::screen::Screen;

const CONSUMER_GROUP_KEPT_NOTE: &str = "The Redis consumer group remains on every shard, and its \
     backlog holds back retention and a scale-in: remove it with --from-redis if it is no longer needed";
/// See protocol: "Shard holds".
const REJOIN_NOTE: &str =
    "it can rejoin, which may end the shard hold early, so stop its process if it ignores fencing";

/// Delete a consumer group; messages are kept.
///
/// Its position stays in Redis, so that a group with the same name continues from there. Until
/// then, retention and scale-ins wait for the messages that it has not read. Use --from-redis to
/// give them up, also after the group was deleted.
#[derive(Args, Clone, Debug)]
pub struct DeleteArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Also remove the Redis consumer group from every shard; its position and pending list are lost, so
    /// this needs --reason
    #[arg(long)]
    from_redis: bool,
    /// Delete even if members are live; also if a resize is running, the metadata is corrupt or the Redis
    /// consumer group may belong to another application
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
    #[command(flatten)]
    force: ForceArgument,
    #[command(flatten)]
    wait: WaitArguments,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Remove a member from its group.
///
/// Its shards stay under a shard hold until its lease expires or it rejoins. To keep it from rejoining, stop
/// its process or revoke its credentials.
#[derive(Args, Clone, Debug)]
pub struct EvictArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Member id, as shown by rsc describe
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn delete(client: &Client, screen: &Screen, arguments: &DeleteArguments) -> CommandResult {
    let GroupArguments { stream, group } = &arguments.group;
    let mut body = json!({"force": arguments.force});
    if arguments.from_redis {
        arguments.change.require_reason("--from-redis gives up the group's unprocessed messages")?;
        body["fromRedis"] = true.into();
    }
    let mutation = Mutation { method: Method::DELETE, path: &["streams", stream, "groups", group], body };
    let result = mutation.run(client, screen, &arguments.change, describe_deletion).await;
    result.map_err(|error| match error.code {
        Some(
            ErrorCode::GroupHasActiveMembers
            | ErrorCode::UnmanagedConsumerGroup
            | ErrorCode::ActiveMigrationExists
            | ErrorCode::GroupMetadataCorrupt,
        ) if !arguments.force => error.with_hint("to delete anyway, run again with --force"),
        Some(ErrorCode::GroupNotFound) if !arguments.from_redis => {
            error.with_hint("to remove a Redis consumer group that it left, run again with --from-redis")
        }
        _ => error,
    })
}

fn describe_deletion(group: GroupResponse) -> Outcome {
    let name = format!("{}/{}", group.stream_prefix, group.consumer_group);
    let removal = group.removal.as_deref();
    let in_redis = match removal {
        Some(removal) => describe_removal(removal, group.dry_run),
        None => CONSUMER_GROUP_KEPT_NOTE.to_owned(),
    };
    if removal.is_some_and(|removal| removal.unmanaged) {
        return Outcome::line(format!("group {name} is deleted or unmanaged; messages are kept. {in_redis}"));
    }
    if !group.dry_run {
        return Outcome::line(format!("deleted group {name}; messages are kept. {in_redis}"));
    }
    let details = if has_metadata(&group) {
        let shards = pluralize(group.shard_count, "shard");
        let members = pluralize(group.live_members as u64, "live member");
        format!("{}, {shards}, {members}", wire_name(group.state))
    } else {
        "state, shards and members unknown".to_owned()
    };
    Outcome::line(format!("group {name} ({details}) would be deleted; messages would be kept. {in_redis}"))
}

fn describe_removal(removal: &GroupRemoval, dry_run: bool) -> String {
    if removal.shards.is_empty() {
        return "No shard has its Redis consumer group".to_owned();
    }
    let verb = if dry_run { "would be" } else { "was" };
    format!("The Redis consumer group {verb} removed from {}, with its position", removal.shards.describe())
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
    let describe = |row: MigrationResponse| {
        if !row.dry_run {
            return Outcome::line(describe_rollback(&row, was_running));
        }
        // With --wait, the request goes ahead, because the waiter reports on its response.
        let is_empty = row.state.is_rollback() && row.state.is_terminal() && !arguments.wait.is_requested();
        Outcome { is_empty, ..Outcome::line(describe_rollback_plan(&row)) }
    };
    let path = ["streams", stream, "groups", group, "migrations", id, "rollback"];
    let body = json!({"rejectIfBlocked": arguments.force.rejects_if_blocked()});
    let mutation = Mutation { method: Method::POST, path: &path, body };
    if !arguments.wait.is_requested() {
        return mutation.run(client, screen, &arguments.change, describe).await;
    }
    // Once the rollback has started, only the waiter may make requests: it outlasts a coordinator's restart.
    let groups = client.group_names(stream).await?;
    let change = &arguments.change;
    let review = |plan: MigrationResponse| Ok(describe(plan));
    let response =
        mutation.apply::<_, MigrationResponse>(client, change, change.needs_confirmation(), review).await?;
    print_warnings(&response.value.warnings);
    let waiter = ResizeWaiter::for_rollback(client, &arguments.wait, response.value, groups);
    waiter.wait(screen, &response.text).await
}

fn describe_rollback_plan(row: &MigrationResponse) -> String {
    let id = &row.resharding_id;
    let state = migration_state(row);
    if row.state.is_rollback() {
        return format!("migration {id} is already {state}: nothing would be changed");
    }
    let change = row.kind.describe(row.to_shard_count, row.from_shard_count);
    let stream = &row.stream_prefix;
    format!("migration {id} of stream {stream} ({state}) would be rolled back from {change} in all groups")
}

fn describe_rollback(row: &MigrationResponse, was_running: bool) -> String {
    let unchanged = if row.is_unchanged { "nothing was changed: " } else { "" };
    let status = format!("{unchanged}migration {} is {}", row.resharding_id, migration_state(row));
    if row.state.is_terminal() && (row.is_unchanged || !was_running) {
        // The rollback may be old, and later resizes may have changed the stream again.
        return status;
    }
    let effect = format!("producers are back at {}", pluralize(row.from_shard_count, "shard"));
    let command = shell_command("migrations", &[&row.stream_prefix], "");
    format!("{status}: {effect}; run {command} to follow progress")
}

pub(crate) async fn evict(client: &Client, screen: &Screen, arguments: &EvictArguments) -> CommandResult {
    let GroupArguments { stream, group } = &arguments.group;
    let path = ["streams", stream, "groups", group, "members", &arguments.member];
    let mutation = Mutation { method: Method::DELETE, path: &path, body: json!({}) };
    mutation.run(client, screen, &arguments.change, describe_eviction).await
}

fn describe_eviction(evicted: EvictResponse) -> Outcome {
    let id = &evicted.member_id;
    let state = wire_name(evicted.state);
    if !evicted.previous_state.is_live() {
        return Outcome::line(if evicted.dry_run {
            format!("member {id:?} is already {state}: nothing would be changed")
        } else {
            format!("member {id:?} was already {state}: nothing was changed")
        });
    }
    let held: ShardSet = evicted.held_shards.iter().map(|shard| shard.shard_index).collect();
    let afterwards =
        if evicted.remaining_members == Some(0) { ", then unowned until a consumer joins" } else { "" };
    let shards = if held.is_empty() {
        "it has no shards".to_owned()
    } else if evicted.dry_run {
        format!("{} would be under a shard hold until its lease expires{afterwards}", held.describe())
    } else {
        format!("{} under a shard hold until its lease expires{afterwards}", held.describe_with_verb())
    };
    let verb = if evicted.dry_run { "would be" } else { "is" };
    Outcome::line(format!("member {id:?} {verb} {state}: {shards}; {REJOIN_NOTE}"))
}
