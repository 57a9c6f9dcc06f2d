//! `--dry-run` of `create`, `delete`, `rollback` and `evict`: what would be done, or why it would be refused, as far as it can be read now.

use std::collections::BTreeSet;

use rsc_actors::{check_reason, check_request};
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::keys::Keys;
use rsc_protocol::resharding::{MigrationResponse, MigrationState};
use rsc_protocol::{ErrorBody, ErrorCode, GroupKey, counted};
use serde::Deserialize;
use serde_json::json;

use super::client::Client;
use super::failure::{Exit, Failure};
use super::migrations::would_be_held_up;
use super::reads::{Groups, is_read, monitored, word};
use super::screen::{Screen, escaped, span};
use super::views::{Member, Members};

/// How a refusal begins that nobody has got yet.
pub(super) const REFUSED: &str = "it would be refused";
/// As many groups as the coordinator creates with one request.
const MOST_GROUPS: usize = 100;

/// What a change would come to.
pub(super) enum Plan {
    /// What it would do.
    Done(String),
    /// With what it would be refused.
    Refused(Failure),
}

impl Plan {
    /// A refusal in the words in which the coordinator's own would be shown.
    fn refused(code: ErrorCode, message: &str) -> Self {
        Plan::Refused(refused(code, message))
    }

    /// The end of a dry run.
    fn print(self, screen: &Screen) -> Result<(), Failure> {
        let (text, refusals) = match &self {
            Plan::Done(text) => (text.as_str(), Vec::new()),
            Plan::Refused(why) => (REFUSED, vec![&why.message]),
        };
        if screen.is_json() {
            screen.json(&json!({"dryRun": true, "plan": text, "refusals": refusals}).to_string())?;
        } else {
            screen.say(&escaped(&format!("dry run, nothing was changed: {text}")))?;
        }
        match self {
            Plan::Done(_) => Ok(()),
            Plan::Refused(why) => Err(Failure { message: format!("{REFUSED}: {why}"), ..why }),
        }
    }
}

fn refused(code: ErrorCode, message: &str) -> Failure {
    Failure::refused(code.http_status(), Some(&ErrorBody::new(code, message)))
}

/// Ends a dry run. Where a group has no record that can be used, or nothing can be recorded, every change is refused.
pub(super) fn show(screen: &Screen, plan: Result<Plan, Failure>) -> Result<(), Failure> {
    match plan {
        Err(failure) if is_without_record(failure.code) || is_blocked(failure.code) => {
            Plan::Refused(failure).print(screen)
        }
        plan => plan?.print(screen),
    }
}

fn is_without_record(code: Option<ErrorCode>) -> bool {
    matches!(code, Some(ErrorCode::GroupMetadataMissing | ErrorCode::GroupMetadataCorrupt))
}

fn is_blocked(code: Option<ErrorCode>) -> bool {
    matches!(code, Some(ErrorCode::RedisUnavailable | ErrorCode::MutexUnavailable))
}

/// Who wants a change, and why.
pub(super) struct Wish<'a> {
    pub(super) requested_by: &'a str,
    pub(super) reason: Option<&'a str>,
    /// What it is the reason for, where there has to be one.
    pub(super) what: Option<&'a str>,
}

impl<'a> Wish<'a> {
    pub(super) fn new(requested_by: &'a str, reason: &'a str, what: &'a str) -> Self {
        Wish { requested_by, reason: Some(reason), what: Some(what) }
    }
}

/// The plan, unless the coordinator would refuse whatever is planned: by the same checks, as far as they can be made from here.
pub(super) async fn of_wish(
    client: &Client,
    wish: &Wish<'_>,
    plan: impl Future<Output = Result<Plan, Failure>>,
) -> Result<Plan, Failure> {
    check_rights(client).await?;
    let checked = match wish.what {
        Some(what) => check_reason(wish.requested_by, wish.reason.unwrap_or_default(), what),
        None => check_request(wish.requested_by, wish.reason),
    };
    checked.map_err(|refusal| refused(refusal.code, &refusal.message))?;
    let health: Health = client.fetch(&["monitoring", "health"]).await?;
    if let Some(said) = health.store.no_writes {
        return Ok(Plan::refused(ErrorCode::RedisUnavailable, &format!("nothing can be recorded: {said}")));
    }
    plan.await
}

/// `GET /monitoring/health`, which asks the servers.
#[derive(Deserialize)]
struct Health {
    store: StoreHealth,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoreHealth {
    #[serde(default)]
    no_writes: Option<String>,
}

/// Who asks, as far as it matters here.
#[derive(Deserialize)]
struct Session {
    #[serde(default)]
    user: Option<String>,
    #[serde(default)]
    roles: Vec<String>,
}

/// Refuses as the coordinator would refuse the change itself: who may only read can read everything that a plan is made of.
async fn check_rights(client: &Client) -> Result<(), Failure> {
    let session: Session = client.fetch(&["monitoring", "session"]).await?;
    if session.roles.iter().any(|role| role == "ADMIN" || role == "WRITE") {
        return Ok(());
    }
    let (user, roles) = (session.user.unwrap_or_default(), session.roles.join(", "));
    let message = format!("user {user:?} has {roles}, and this needs one of ADMIN, WRITE (security.users)");
    Err(refused(ErrorCode::Forbidden, &message))
}

/// What a coordinator says of itself in `/monitoring/compatibility`; an older one says less.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Limits {
    #[serde(default)]
    default_shard_count: Option<u32>,
    #[serde(default)]
    max_shard_count: Option<u32>,
}

/// What is to be created.
pub(super) struct Creation<'a> {
    pub(super) stream: &'a str,
    /// One group on a stream that may be there.
    pub(super) group: Option<&'a str>,
    /// The groups of a new stream.
    pub(super) groups: &'a [String],
    pub(super) shards: Option<i64>,
}

pub(super) async fn of_creation(client: &Client, asked: &Creation<'_>) -> Result<Plan, Failure> {
    let stream = asked.stream;
    let names: Vec<&str> = match asked.group {
        Some(group) => vec![group],
        None if asked.groups.is_empty() => vec![stream],
        None => asked.groups.iter().map(String::as_str).collect(),
    };
    let invalid = |why: String| Failure::usage(format!("INVALID_REQUEST: {why}"));
    if names.len() > MOST_GROUPS {
        let asked = names.len();
        return Err(invalid(format!(
            "--group names {asked} groups: at most {MOST_GROUPS} are allowed at once"
        )));
    }
    let mut seen = BTreeSet::new();
    for name in &names {
        GroupKey::new(stream, *name).map_err(|error| invalid(error.to_string()))?;
        if !seen.insert(name) {
            return Err(invalid(format!("--group names {name} twice")));
        }
    }
    let limits: Limits = client.fetch(&["monitoring", "compatibility"]).await?;
    let asked_count = match asked.shards {
        None => None,
        Some(count) => {
            let most = limits.max_shard_count.unwrap_or(u32::MAX);
            let fitting = u64::try_from(count).ok().filter(|count| (1..=u64::from(most)).contains(count));
            let refusal = || invalid(format!("--shards is {count}: 1 to {most} are allowed"));
            Some(fitting.ok_or_else(refusal)?)
        }
    };
    let list: Groups = client.fetch(&["monitoring", "groups"]).await?;
    // `a:b` and `c` have the same key as `a` and `b:c`.
    let key = |stream: &str, group: &str| format!("{stream}:{group}");
    let has_key_of = |known: &&GroupResponse, name: &&str| {
        known.stream_prefix != stream && key(&known.stream_prefix, &known.consumer_group) == key(stream, name)
    };
    if let Some(other) = list.groups.iter().find(|known| names.iter().any(|name| has_key_of(known, name))) {
        let (stream, group) = (&other.stream_prefix, &other.consumer_group);
        let message =
            format!("it would have the redis key of group {group} of stream {stream}: choose another name");
        return Ok(Plan::refused(ErrorCode::GroupKeyCollision, &message));
    }
    let mut known: Vec<GroupResponse> =
        list.groups.into_iter().filter(|group| group.stream_prefix == stream).collect();
    // Of an entry of the index without a record only the coordinator can say whether the group was deleted.
    for pair in
        list.missing.iter().flat_map(|entry| pairs_of(entry)).filter(|it| it.stream_prefix() == stream)
    {
        match client.fetch(&monitored(stream, pair.consumer_group(), &[])).await {
            Ok(group) => known.push(group),
            Err(failure) if failure.exit == Exit::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    if let Some(refusal) = why_not_created(&known, asked, &names) {
        return Ok(refusal);
    }
    let count = known.first().map(|group| u64::from(group.shard_count)).or(asked_count);
    let count = count.or(limits.default_shard_count.map(u64::from));
    let count =
        count.map_or_else(|| "the configured number of shards".to_owned(), |count| counted(count, "shard"));
    Ok(Plan::Done(match asked.group {
        Some(group) => format!("group {stream}/{group} would be created with {count}"),
        None => {
            let groups = names.join(", ");
            format!("stream {stream} would be created with {count} and the groups {groups}")
        }
    }))
}

fn pairs_of(entry: &str) -> Vec<GroupKey> {
    let keys = entry.split_once(":{").and_then(|(prefix, _)| Keys::new(prefix).ok());
    keys.map(|keys| keys.pairs_of_metadata(entry)).unwrap_or_default()
}

/// Why the coordinator would refuse, given the groups that the stream has.
fn why_not_created(known: &[GroupResponse], asked: &Creation<'_>, names: &[&str]) -> Option<Plan> {
    let name = |group: &GroupResponse| format!("{}/{}", group.stream_prefix, group.consumer_group);
    // First of all every group of a stream has to have a record: they share a shard count.
    if let Some(group) = known.iter().find(|group| is_without_record(group.error_code)) {
        let (code, message) = (group.error_code?, group.message.clone().unwrap_or_else(|| name(group)));
        return Some(Plan::refused(code, &message));
    }
    for group in known {
        let (code, message) = if asked.group.is_none() {
            let message = format!("stream {} exists already: group {} is on it", asked.stream, name(group));
            (ErrorCode::StreamPrefixAlreadyExists, message)
        } else if names.contains(&group.consumer_group.as_str()) {
            (ErrorCode::GroupAlreadyExists, format!("group {} exists already", name(group)))
        } else if let Some(running) = &group.active_migration {
            (ErrorCode::ActiveMigrationExists, format!("migration {running} is running: wait for its end"))
        } else if group.metadata_sync_in_progress {
            let message =
                format!("the metadata of group {} is being corrected: try again later", name(group));
            (ErrorCode::MetadataSyncInProgress, message)
        } else if asked.shards.is_some_and(|count| count != i64::from(group.shard_count)) {
            let count = counted(group.shard_count, "shard");
            (ErrorCode::ShardCountMismatch, format!("the stream has {count}: leave --shards out"))
        } else {
            continue;
        };
        return Some(Plan::refused(code, &message));
    }
    None
}

pub(super) async fn of_deletion(
    client: &Client,
    stream: &str,
    group: &str,
    is_forced: bool,
) -> Result<Plan, Failure> {
    // Of a record that cannot be read this says so.
    let known: GroupResponse = client.fetch(&monitored(stream, group, &[])).await?;
    Ok(delete(&known, is_forced))
}

fn delete(known: &GroupResponse, is_forced: bool) -> Plan {
    if let Some(refusal) = why_not_deleted(known, is_forced) {
        return refusal;
    }
    let what = if is_read(known) {
        let live = u64::try_from(known.live_members).unwrap_or(u64::MAX);
        let (shards, members) = (counted(known.shard_count, "shard"), counted(live, "live member"));
        format!("{}, {shards}, {members}", word(known.state))
    } else {
        "state, shards and members unknown".to_owned()
    };
    Plan::Done(format!(
        "group {}/{} ({what}) would be deleted; its streams and their records would stay. {LEFT_IN_REDIS}",
        known.stream_prefix, known.consumer_group
    ))
}

/// What whoever deletes a group has to know.
pub(super) const LEFT_IN_REDIS: &str = "Its Redis consumer group stays on every shard, and a scale-in waits for what that has not \
                                        read: if nobody will, remove it with XGROUP DESTROY";

fn why_not_deleted(known: &GroupResponse, is_forced: bool) -> Option<Plan> {
    match known.error_code {
        // There is nothing that could be lost.
        Some(ErrorCode::GroupMetadataMissing) => return None,
        Some(ErrorCode::GroupMetadataCorrupt) if is_forced => return None,
        _ => {}
    }
    if let Some(refusal) = why_not_changed(known) {
        return Some(refusal);
    }
    if is_forced {
        return None;
    }
    if let Some(running) = &known.active_migration {
        let message = format!("{running} is running: wait for its end, or give --force");
        return Some(Plan::refused(ErrorCode::ActiveMigrationExists, &message));
    }
    let live = u64::try_from(known.live_members).unwrap_or(u64::MAX);
    (live > 0).then(|| {
        let message = format!("the group has {}: stop them, or give --force", counted(live, "live member"));
        Plan::refused(ErrorCode::GroupHasActiveMembers, &message)
    })
}

/// Why the coordinator would refuse any change of a group that there is.
fn why_not_changed(known: &GroupResponse) -> Option<Plan> {
    match known.error_code {
        Some(code) => Some(Plan::refused(code, known.message.as_deref().unwrap_or("it takes no changes"))),
        None => known.metadata_sync_in_progress.then(in_a_round),
    }
}

fn in_a_round() -> Plan {
    let message = "Redis lost writes, members are being brought back: try again later";
    Plan::refused(ErrorCode::MetadataSyncInProgress, message)
}

/// All groups of the stream go back together.
pub(super) async fn of_rollback(client: &Client, path: &[&str], stream: &str) -> Result<Plan, Failure> {
    let row: MigrationResponse = client.fetch(path).await?;
    let list: Groups = client.fetch(&["monitoring", "groups"]).await?;
    let of_stream: Vec<&GroupResponse> =
        list.groups.iter().filter(|group| group.stream_prefix == stream).collect();
    if let Some(refusal) = of_stream.iter().find_map(|group| why_not_changed(group)) {
        return Ok(refusal);
    }
    Ok(roll_back(&row))
}

fn roll_back(row: &MigrationResponse) -> Plan {
    let (id, state) = (&row.resharding_id, row.state.as_str());
    if row.state.is_back() {
        return Plan::Done(format!("migration {id} is {state} already: nothing would be changed"));
    }
    if row.state == MigrationState::Deprecated || !row.can_be_rolled_back {
        let message = format!(
            "migration {id} is {state}, and it is too late: scale to {} instead",
            counted(row.from_shard_count, "shard")
        );
        return Plan::refused(ErrorCode::RollbackNotAllowed, &message);
    }
    let mut sentences = vec![format!(
        "migration {id} of stream {} ({state}) would go back from {} to {}, in every group of the stream",
        row.stream_prefix,
        row.to_shard_count,
        counted(row.from_shard_count, "shard")
    )];
    sentences.extend(would_be_held_up(&row.way_back_held_up_by));
    Plan::Done(sentences.join("; "))
}

pub(super) fn of_eviction(group: &GroupResponse, members: &Members, member: &Member) -> Plan {
    if let Some(refusal) = why_not_changed(group) {
        return refusal;
    }
    let as_of = members.now();
    let id = &member.member_id;
    if !member.is_live() {
        return Plan::Done(format!("member {id:?} is {} already: nothing would be changed", member.state));
    }
    let holding = member.holding();
    let held = match holding.is_empty() {
        true => "it holds no shard".to_owned(),
        false => format!(
            "{} would be held until {} (its lease had {} left at {as_of}), {}",
            holding.named(),
            member.member_lease_expires_at,
            span(member.lease_remaining_ms),
            match members.members.iter().any(|other| other.member_id != *id && other.is_assignable()) {
                true => "then go to others",
                false => "and nobody would read them then until a consumer joins: no other is live",
            }
        ),
    };
    Plan::Done(format!(
        "member {id:?} ({}) would be fenced; {held}; it could join again{REJOINING}",
        member.state
    ))
}

/// Behind "it may join again" (protocol 4.3).
pub(super) const REJOINING: &str =
    ", which can end a hold at once: if it does not stop reading when it is told, end its process";
