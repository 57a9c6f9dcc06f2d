//! `rsc create`, `delete`, `rollback`, `evict`: what changes something at once. `scale` has its own room.

use std::io::{self, BufRead, Write};

use clap::Args;
use reqwest::Method;
use rsc_core::ShardSet;
use rsc_protocol::admin::{CreateStreamResponse, EvictResponse, GroupResponse};
use rsc_protocol::resharding::MigrationResponse;
use rsc_protocol::{ErrorCode, counted};
use serde_json::json;

use super::arguments::{ChangeArguments, Common, GroupArguments};
use super::client::Client;
use super::command::command;
use super::failure::{Exit, Failure};
use super::plans::{self, Creation, Plan, REJOINING, Wish};
use super::reads::{monitored, word};
use super::screen::{Screen, escaped};
use super::views::{Assignments, Members};

/// Create a stream with its groups, or one group on a stream.
#[derive(Args, Clone, Debug)]
pub(crate) struct CreateArguments {
    /// The stream prefix
    #[arg(value_name = "STREAM")]
    stream: String,
    /// One group to create on the stream [default: a whole stream]
    #[arg(value_name = "GROUP", conflicts_with = "groups")]
    group: Option<String>,
    /// A group of the new stream; repeat it to name several [default: one group named like the stream]
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// How many shards [default: what the coordinator is configured with, or what the stream has]
    #[arg(long, value_name = "N")]
    shards: Option<i64>,
    /// Why, for the record
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(super) common: Common,
}

/// Delete a group: its record, not its stream and not its records.
#[derive(Args, Clone, Debug)]
pub(crate) struct DeleteArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Why, for the record
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Delete although members are live, a migration runs, or the record cannot be read
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(super) common: Common,
}

/// Take a change of the shard count back.
#[derive(Args, Clone, Debug)]
pub(crate) struct RollbackArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// The migration's id, as rsc migrations shows it
    #[arg(value_name = "MIGRATION")]
    migration: String,
    /// Why, for the record
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(super) common: Common,
}

/// End a membership at once; its shards are held until its lease would have run out, or it joins again.
///
/// The client may join again: stop its process, or take its credentials, to keep it away.
#[derive(Args, Clone, Debug)]
pub(crate) struct EvictArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// The member's id, as rsc members shows it
    #[arg(value_name = "MEMBER")]
    member: String,
    /// Why, for the record
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(super) common: Common,
}

/// Asks on a terminal whether it is meant.
pub(super) fn confirm(what: &str) -> Result<(), Failure> {
    let unreadable = |error: io::Error| Failure::failed(format!("the terminal cannot be asked: {error}"));
    write!(io::stderr(), "{}\ndo it? [y/N] ", escaped(what)).map_err(unreadable)?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).map_err(unreadable)?;
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(Failure::failed("nothing was changed: it was not confirmed"))
}

/// Ends a dry run, or asks whether it is meant. `true`: the change is to be sent, whoever asks: the coordinator refuses it, and keeps the
/// attempt on its audit trail.
async fn is_meant(
    client: &Client,
    screen: &Screen,
    change: &ChangeArguments,
    wish: &Wish<'_>,
    plan: impl Future<Output = Result<Plan, Failure>>,
) -> Result<bool, Failure> {
    if change.dry_run {
        plans::show(screen, plans::of_wish(client, wish, plan).await)?;
        return Ok(false);
    }
    if !change.is_asked() {
        return Ok(true);
    }
    let what = match plans::of_wish(client, wish, plan).await {
        Ok(Plan::Done(what)) => what,
        // What would be refused now may be done a moment later, when the change is sent: it is asked about all the same.
        Ok(Plan::Refused(why)) => format!("{}: {why}", plans::REFUSED),
        Err(why) if why.code.is_some_and(|code| code != ErrorCode::Unauthorized) => {
            format!("{}: {why}", plans::REFUSED)
        }
        Err(failure) => return Err(failure),
    };
    confirm(&what).map(|()| true)
}

pub(super) async fn create(
    client: &Client,
    screen: &Screen,
    arguments: &CreateArguments,
) -> Result<(), Failure> {
    let stream = arguments.stream.as_str();
    let requested_by = arguments.change.requested_by(client)?;
    if arguments.change.dry_run {
        let (group, groups) = (arguments.group.as_deref(), arguments.groups.as_slice());
        let asked = Creation { stream, group, groups, shards: arguments.shards };
        let wish = Wish { requested_by: &requested_by, reason: arguments.reason.as_deref(), what: None };
        let plan = plans::of_wish(client, &wish, plans::of_creation(client, &asked));
        return plans::show(screen, plan.await);
    }
    let mut body = json!({"requestedBy": requested_by});
    if let Some(shards) = arguments.shards {
        body["initialShardCount"] = json!(shards);
    }
    if let Some(reason) = &arguments.reason {
        body["reason"] = json!(reason);
    }
    if !arguments.groups.is_empty() {
        body["consumerGroups"] = json!(arguments.groups);
    }
    let mut path = vec!["streams", stream];
    if let Some(group) = &arguments.group {
        path.extend(["groups", group]);
    }
    let answer = client.change(Method::POST, &path, &body).await?;
    if screen.is_json() {
        return screen.json(&answer.text);
    }
    let text = if arguments.group.is_some() {
        let group: GroupResponse = answer.read()?;
        format!("group {stream}/{} is created, {}", group.consumer_group, counted(group.shard_count, "shard"))
    } else {
        let created: CreateStreamResponse = answer.read()?;
        let groups = created.consumer_groups.join(", ");
        format!("stream {stream} is created, {}, groups: {groups}", counted(created.shard_count, "shard"))
    };
    screen.say(&escaped(&text))
}

pub(super) async fn delete(
    client: &Client,
    screen: &Screen,
    arguments: &DeleteArguments,
) -> Result<(), Failure> {
    let GroupArguments { stream, group } = &arguments.group;
    let requested_by = arguments.change.requested_by(client)?;
    let wish = Wish::new(&requested_by, &arguments.reason, "the group is deleted");
    let plan = plans::of_deletion(client, stream, group, arguments.force);
    if !is_meant(client, screen, &arguments.change, &wish, plan).await? {
        return Ok(());
    }
    let body = json!({
        "requestedBy": requested_by,
        "reason": arguments.reason,
        "force": arguments.force,
    });
    let answer = client.change(Method::DELETE, &["streams", stream, "groups", group], &body).await?;
    if screen.is_json() {
        return screen.json(&answer.text);
    }
    screen.say(&escaped(&format!(
        "group {stream}/{group} is deleted; its streams and their records are not. {}",
        plans::LEFT_IN_REDIS
    )))
}

pub(super) async fn roll_back(
    client: &Client,
    screen: &Screen,
    arguments: &RollbackArguments,
) -> Result<(), Failure> {
    let GroupArguments { stream, group } = &arguments.group;
    let id = arguments.migration.as_str();
    let path = ["streams", stream, "groups", group, "migrations", id];
    let requested_by = arguments.change.requested_by(client)?;
    let wish = Wish::new(&requested_by, &arguments.reason, "the migration is rolled back");
    let plan = plans::of_rollback(client, &path, stream);
    if !is_meant(client, screen, &arguments.change, &wish, plan).await? {
        return Ok(());
    }
    let body = json!({"requestedBy": requested_by, "reason": arguments.reason});
    let path = ["streams", stream, "groups", group, "migrations", id, "rollback"];
    let answer = client.change(Method::POST, &path, &body).await?;
    if screen.is_json() {
        return screen.json(&answer.text);
    }
    let row: MigrationResponse = answer.read()?;
    screen.say(&escaped(&format!(
        "migration {id} is {}: producers are back at {}; {} shows what follows",
        row.state.as_str(),
        counted(row.from_shard_count, "shard"),
        command("migrations", &[stream], "")
    )))
}

pub(super) async fn evict(
    client: &Client,
    screen: &Screen,
    arguments: &EvictArguments,
) -> Result<(), Failure> {
    let GroupArguments { stream, group } = &arguments.group;
    let id = arguments.member.as_str();
    let requested_by = arguments.change.requested_by(client)?;
    let wish = Wish::new(&requested_by, &arguments.reason, "the member is evicted");
    let plan = plan_eviction(client, stream, group, id);
    if !is_meant(client, screen, &arguments.change, &wish, plan).await? {
        return Ok(());
    }
    let body = json!({"requestedBy": requested_by, "reason": arguments.reason});
    let path = ["streams", stream, "groups", group, "members", id];
    let answer = client.change(Method::DELETE, &path, &body).await?;
    if screen.is_json() {
        return screen.json(&answer.text);
    }
    let evicted: EvictResponse = answer.read()?;
    let held: ShardSet = evicted.held_shards.iter().map(|shard| shard.shard_index).collect();
    let text = if evicted.previous_state.is_live() {
        let held = match held.is_empty() {
            true => "it held no shard".to_owned(),
            false => format!(
                "{} held until its lease would have run out{}",
                held.named_are(),
                match evicted.readers_left {
                    Some(0) => ", and nobody reads them then until a consumer joins: no other is live",
                    _ => "",
                }
            ),
        };
        format!("member {id:?} is {}: {held}; it may join again{REJOINING}", word(evicted.state))
    } else {
        format!("member {id:?} was {} already: nothing was changed", word(evicted.state))
    };
    screen.say(&escaped(&text))
}

async fn plan_eviction(client: &Client, stream: &str, group: &str, id: &str) -> Result<Plan, Failure> {
    let known: GroupResponse = client.fetch(&monitored(stream, group, &[])).await?;
    let members: Members = client.fetch(&monitored(stream, group, &["members"])).await?;
    let member = members.members.iter().find(|member| member.member_id == id);
    let assignments: Assignments = client.fetch(&monitored(stream, group, &["assignments"])).await?;
    let member = member.ok_or_else(|| unknown_member(stream, group, id, &assignments))?;
    Ok(match (plans::of_eviction(&known, &members, member), assignments.fenced_again(id)) {
        // What it is when the eviction comes nobody knows.
        (Plan::Done(_), Some(why)) => Plan::Done(format!(
            "member {id:?} would be fenced once more, or is FENCED already, and nothing would be changed: {why}"
        )),
        (Plan::Done(what), None) => Plan::Done(what + &assignments.warnings_of(id)),
        (plan, _) => plan,
    })
}

pub(super) fn unknown_member(stream: &str, group: &str, id: &str, assignments: &Assignments) -> Failure {
    // A process may go on for longer than its member is remembered.
    let warnings = escaped(&assignments.warnings_of(id));
    let see = command("members", &[stream, group], "");
    let message = format!("NOT_FOUND: group {stream}/{group} has no member {id:?}: see {see}{warnings}");
    Failure { code: Some(ErrorCode::NotFound), ..Failure::new(Exit::NotFound, message) }
}
