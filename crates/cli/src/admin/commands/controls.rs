//! `rsc settings`, `pause`, `resume` and `seek`.

use std::time::Duration;

use clap::Args;
use reqwest::Method;
use rsc_protocol::controls::{ControlsResponse, Pause, Position, Seek, SeekImpact};
use rsc_protocol::diagnostics::{Assignments, ShardState};
use rsc_protocol::pluralize;
use rsc_protocol::problems::ProblemKind;
use rsc_protocol::requested_time::RequestedPosition;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::mutation::{Mutation, Outcome, print_warnings};
use super::outage::OutageTolerance;
use crate::admin::api::client::{Client, ResponseBody, monitoring_path};
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments, ShardArguments};
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::{at_least, escaped};
use crate::admin::output::screen::Screen;
use crate::admin::times::{fix_position, parse_millis, parse_position};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a waiting command looks for a retained job, which reads every shard of the seek.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Clone, Debug)]
pub(crate) struct ControlArguments {
    #[command(flatten)]
    group: GroupArguments,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct TimingArguments {
    /// Time without a heartbeat after which a member expires, such as 10s
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    pub(super) lease: Option<u64>,
    /// Time that a member has to release a revoked shard; at least the lease
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    pub(super) rebalance_timeout: Option<u64>,
}

/// Show or change a group's lease and rebalance timeout.
#[derive(Args, Clone, Debug)]
pub struct SettingsArguments {
    #[command(flatten)]
    timing: TimingArguments,
    /// Use the coordinator's value for each setting that is not given
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    pub(crate) control: ControlArguments,
}

/// Stop consuming a group or some of its shards.
///
/// Consumers finish the messages in flight and stay connected. Producers are not affected.
#[derive(Args, Clone, Debug)]
pub struct PauseArguments {
    #[command(flatten)]
    only: ShardArguments,
    /// Resume automatically after this time, such as 15m
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_millis)]
    duration: Option<u64>,
    #[command(flatten)]
    pub(crate) control: ControlArguments,
}

/// Resume a paused group or some of its shards.
#[derive(Args, Clone, Debug)]
pub struct ResumeArguments {
    #[command(flatten)]
    only: ShardArguments,
    #[command(flatten)]
    pub(crate) control: ControlArguments,
}

/// Replay or skip messages while consumers keep running.
///
/// The group continues at the given position, in order. Earlier messages count as processed, even
/// if they are pending. Use --dry-run to see how many messages are skipped and replayed. A seek
/// that skips any needs --reason. Without a terminal, it also needs --yes if it is to a time or an ID.
#[derive(Args, Clone, Debug)]
pub struct SeekArguments {
    /// First message to deliver: earliest, latest, an age such as 5m, a time such as
    /// 2026-01-31T12:00:00Z, or an ID
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    #[arg(required_unless_present = "cancel")]
    to: Option<RequestedPosition>,
    #[command(flatten)]
    only: ShardArguments,
    /// Cancel the running seek; cursors that it has already moved stay there
    #[arg(long, conflicts_with_all = ["to", "shards"])]
    cancel: bool,
    /// Return once the request is stored, instead of when the seek has ended
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    pub(crate) control: ControlArguments,
}

pub(super) fn format_millis(millis: u64) -> String {
    rsc_protocol::duration::format(Duration::from_millis(millis))
}

impl ControlArguments {
    fn path<'a>(&'a self, action: &'a str) -> [&'a str; 5] {
        ["streams", &self.group.stream, "groups", &self.group.group, action]
    }

    /// Sends `body` with the audit fields.
    async fn send(
        &self,
        client: &Client,
        method: Method,
        action: &str,
        body: Value,
    ) -> CommandResult<ResponseBody<ControlsResponse>> {
        let path = self.path(action);
        Mutation { method, path: &path, body }.request(client, &self.change, self.change.dry_run).await
    }
}

fn print(
    screen: &Screen,
    body: &ResponseBody<ControlsResponse>,
    describe: fn(&ControlsResponse) -> String,
) -> CommandResult {
    if screen.is_json() {
        return screen.json(&body.text);
    }
    let response = &body.value;
    let prefix = if response.dry_run {
        "dry run, nothing was changed: "
    } else if response.is_unchanged {
        "nothing was changed: "
    } else {
        ""
    };
    screen.print(&escaped(&format!("{prefix}{}", describe(response))))
}

pub(crate) async fn settings(
    client: &Client,
    screen: &Screen,
    arguments: &SettingsArguments,
) -> CommandResult {
    let SettingsArguments { timing: TimingArguments { lease, rebalance_timeout }, reset, control } =
        arguments;
    let current = client.get::<ControlsResponse>(&control.path("settings"), &[]).await;
    // A user may be allowed to change the settings, but not to read them.
    let old_lease = current.as_ref().ok().map(|current| current.value.member_lease_ttl_ms);
    let response = if lease.is_none() && rebalance_timeout.is_none() && !reset {
        current?
    } else {
        let body =
            json!({"memberLeaseTtlMs": lease, "rebalanceTimeoutMs": rebalance_timeout, "reset": reset});
        control.send(client, Method::POST, "settings", body).await?
    };
    print(screen, &response, describe_settings)?;
    let is_shorter = old_lease.is_some_and(|old_lease| response.value.member_lease_ttl_ms < old_lease);
    if screen.is_json() || !is_shorter {
        return Ok(());
    }
    screen.print(
        "the shorter lease takes full effect later: running leases keep their length, and so do expiry \
         grace periods for up to coordination.stale-member-retention",
    )
}

fn describe_settings(response: &ControlsResponse) -> String {
    let describe = |effective_ms: u64, group_setting: Option<u64>| match group_setting {
        Some(_) => format_millis(effective_ms),
        None => format!("{} (default)", format_millis(effective_ms)),
    };
    format!(
        "lease {}, rebalance timeout {}, heartbeat interval {}",
        describe(response.member_lease_ttl_ms, response.controls.member_lease_ttl_ms),
        describe(response.rebalance_timeout_ms, response.controls.rebalance_timeout_ms),
        format_millis(response.heartbeat_interval_ms)
    )
}

fn describe_pauses(response: &ControlsResponse) -> String {
    let pauses: Vec<String> = response.controls.pauses.iter().map(ToString::to_string).collect();
    if pauses.is_empty() { "no shard is paused".to_owned() } else { pauses.join("; ") }
}

/// Like [`describe_pauses`], and says so if the newest pause does not decide when its shards continue.
fn describe_new_pause(response: &ControlsResponse) -> String {
    let pauses = describe_pauses(response);
    let Some((new, earlier)) = response.controls.pauses.split_last() else { return pauses };
    if earlier.iter().any(|other| outlasts(other, new)) {
        return format!("{pauses}. A shard continues only when the last of its pauses has ended");
    }
    pauses
}

/// Returns whether `other` keeps a shard of `new` paused after `new` has ended.
fn outlasts(other: &Pause, new: &Pause) -> bool {
    let ends_later = new.until.is_some_and(|end| other.until.is_none_or(|other_end| other_end > end));
    ends_later && new.shards.as_ref().is_none_or(|shards| shards.iter().any(|shard| other.covers(shard)))
}

pub(crate) async fn pause(client: &Client, screen: &Screen, arguments: &PauseArguments) -> CommandResult {
    let PauseArguments { only, duration, control } = arguments;
    // A user may be allowed to pause, but not to read the settings.
    let mut earlier = Vec::new();
    if control.change.needs_confirmation()
        && let Ok(current) = client.get::<ControlsResponse>(&control.path("settings"), &[]).await
    {
        earlier = current.value.controls.pauses;
    }
    let path = control.path("pause");
    let body = json!({"shards": only.indexes(), "durationMs": duration});
    let mutation = Mutation { method: Method::POST, path: &path, body };
    let review = |plan: ControlsResponse| Ok(review_pause(&earlier, &plan));
    let response = mutation.apply(client, &control.change, !earlier.is_empty(), review).await?;
    print(screen, &response, describe_new_pause)
}

/// Describes a pause for the prompt, which appears only if it cuts one of the `earlier` pauses short.
fn review_pause(earlier: &[Pause], plan: &ControlsResponse) -> Outcome {
    let planned = &plan.controls.pauses;
    let is_cut_short =
        |pause: &&Pause| !planned.contains(pause) && planned.last().is_some_and(|new| outlasts(pause, new));
    let shortened: Vec<&Pause> = earlier.iter().filter(is_cut_short).collect();
    let mut lines = vec![describe_pauses(plan)];
    lines.extend(shortened.iter().map(|pause| format!("warning: it replaces a longer pause: {pause}")));
    Outcome { is_harmless: shortened.is_empty(), ..Outcome::lines(lines) }
}

pub(crate) async fn resume(client: &Client, screen: &Screen, arguments: &ResumeArguments) -> CommandResult {
    let body = json!({"shards": arguments.only.indexes()});
    print(screen, &arguments.control.send(client, Method::POST, "resume", body).await?, describe_pauses)
}

fn describe_seek(response: &ControlsResponse) -> String {
    match (&response.controls.seek, response.impact) {
        (Some(seek), Some(SeekImpact { skipped, replayed, is_at_least, .. })) => {
            let bound = at_least(is_at_least);
            let shards = seek.shards().describe();
            let skipped = pluralize(skipped, "message");
            format!("seeking {shards} to {} skips {bound}{skipped} and replays {bound}{replayed}", seek.to)
        }
        (Some(Seek { cancelled: false, .. }), _) => "too late to cancel: all cursors are moved".to_owned(),
        _ => "the seek is cancelled; some cursors may have moved".to_owned(),
    }
}

/// Returns what the operator of a seek may not expect.
fn seek_warnings(response: &ControlsResponse) -> Vec<String> {
    let Some(impact) = response.impact else { return Vec::new() };
    let mut warnings = Vec::new();
    if impact.skipped > 0 {
        let skipped = pluralize(impact.skipped, "unprocessed message");
        warnings.push(format!("the group gives up {}{skipped}", at_least(impact.is_at_least)));
    }
    if let Some(time) = impact.history_complete_from {
        warnings.push(format!(
            "the history is complete only from {time}: earlier messages have been removed, and are not \
             replayed"
        ));
    }
    warnings
}

/// Describes a seek for the prompt. Without a terminal, rejects one that skips messages.
fn review_seek(change: &ChangeArguments, plan: &ControlsResponse) -> CommandResult<Outcome> {
    let can_ask = change.needs_confirmation();
    if plan.impact.is_some_and(|impact| impact.skipped > 0) {
        change.require_reason(&describe_seek(plan))?;
        if !can_ask {
            let error = CommandError::usage(format!("{}; nothing was changed", describe_seek(plan)));
            return Err(error
                .with_hint("the group has not processed the skipped messages; to give them up, add --yes"));
        }
    }
    let mut lines = vec![describe_seek(plan)];
    lines.extend(seek_warnings(plan).into_iter().map(|warning| format!("warning: {warning}")));
    Ok(Outcome { is_harmless: !can_ask, ..Outcome::lines(lines) })
}

async fn start_seek(
    client: &Client,
    arguments: &SeekArguments,
    to: RequestedPosition,
) -> CommandResult<ResponseBody<ControlsResponse>> {
    let SeekArguments { only, control, .. } = arguments;
    let change = &control.change;
    let to = fix_position(client, &control.group.stream, to).await;
    // A script may have meant a time or an ID as a replay.
    let is_clear = matches!(to, RequestedPosition::Fixed(Position::Earliest | Position::Latest));
    let has_plan = change.needs_confirmation() || !(change.yes || is_clear);
    let path = control.path("seek");
    let mutation =
        Mutation { method: Method::POST, path: &path, body: json!({"to": to, "shards": only.indexes()}) };
    mutation.apply(client, change, has_plan, |plan: ControlsResponse| review_seek(change, &plan)).await
}

pub(crate) async fn seek(client: &Client, screen: &Screen, arguments: &SeekArguments) -> CommandResult {
    let SeekArguments { to, no_wait, control, .. } = arguments;
    let response = match to {
        Some(to) => start_seek(client, arguments, *to).await?,
        None => control.send(client, Method::DELETE, "seek", json!({})).await?,
    };
    print(screen, &response, describe_seek)?;
    print_warnings(&seek_warnings(&response.value));
    if *no_wait || control.change.dry_run {
        return Ok(());
    }
    let Some(started) = &response.value.controls.seek else { return Ok(()) };
    wait_for_seek(client, screen, arguments, started).await?;
    if screen.is_json() {
        return Ok(());
    }
    screen.print("the seek has ended")
}

/// Waits until the group no longer has the seek `started`. Fails if another caller cancels it.
async fn wait_for_seek(
    client: &Client,
    screen: &Screen,
    arguments: &SeekArguments,
    started: &Seek,
) -> CommandResult {
    let mut explain_at = (!screen.is_json()).then(|| Instant::now() + EXPLAIN_INTERVAL);
    let mut tolerance = OutageTolerance::limited();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let poll = client.fetch::<ControlsResponse>(&arguments.control.path("settings")).await;
        let answer = tolerance
            .accept(poll)
            .map_err(|error| error.with_hint("the seek continues in the background"))?;
        let Some(current) = answer else { continue };
        let Some(seek) = current.controls.seek.filter(|seek| seek.seek_id == started.seek_id) else {
            return Ok(());
        };
        if seek.cancelled && !arguments.cancel {
            return Err(CommandError::failed("the seek was cancelled; some cursors may have moved"));
        }
        if seek.moved_at.is_none() && explain_at.is_some_and(|at| at <= Instant::now()) {
            explain_at = Some(Instant::now() + EXPLAIN_INTERVAL);
            if let Some(reason) = describe_retained_wait(client, &arguments.control.group, &seek).await {
                screen.print(&escaped(&reason))?;
                explain_at = None;
            }
        }
    }
}

/// Returns the coordinator's description of the seek, if the seek waits for a retained job.
async fn describe_retained_wait(client: &Client, group: &GroupArguments, seek: &Seek) -> Option<String> {
    let path = monitoring_path(&group.stream, &group.group, &["assignments"]);
    let Assignments { shards, problems, .. } = client.fetch(&path).await.ok()?;
    let is_retained = shards.iter().any(|shard| {
        shard.state == ShardState::Draining
            && shard.held_by.is_some()
            && seek.cursors.contains_key(&shard.shard_index)
    });
    let problem = problems.into_iter().find(|problem| problem.kind == ProblemKind::Seeking)?;
    is_retained.then_some(problem.detail)
}
