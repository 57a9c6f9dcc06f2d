//! Validates requests to change a group's timing, or to pause, resume or seek it (protocol: "Group
//! controls").

use std::ops::RangeInclusive;
use std::time::Duration;

use rsc_actors::CoordinatorSettings;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::Presence;
use rsc_group_core::{Command, CommandError, ControlChange, ControlError, ShardSet, check_plan};
use rsc_protocol::controls::{
    CancelSeekRequest, Controls, ControlsResponse, Pause, PauseRequest, Position, ResumeRequest, SeekImpact,
    SeekRequest, SettingsRequest, TimingLimits,
};
use rsc_protocol::plan::{Confirmation, PlanLimit};
use rsc_protocol::{GroupKey, Timestamp, duration};

use super::{GroupAdmin, seek_plan};
use crate::admin::validate::{check_request, require_reason};
use crate::health::blocked;
use crate::stream::history;

const MAX_PAUSE_MS: u64 = 365 * 24 * 3_600_000;

/// A request to change a group's controls.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the bodies document the variants")]
pub enum ControlRequest {
    Settings(SettingsRequest),
    Pause(PauseRequest),
    Resume(ResumeRequest),
    Seek(SeekRequest),
    CancelSeek(CancelSeekRequest),
}

impl ControlRequest {
    /// Validates the audit fields, which every variant has. Returns `dryRun` and the confirmed plan.
    fn check_common_fields(&self) -> Result<(bool, Option<PlanLimit>)> {
        match self {
            Self::Settings(SettingsRequest { requested_by, reason, dry_run, plan, .. })
            | Self::Pause(PauseRequest { requested_by, reason, dry_run, plan, .. })
            | Self::Resume(ResumeRequest { requested_by, reason, dry_run, plan, .. })
            | Self::Seek(SeekRequest { requested_by, reason, dry_run, plan, .. })
            | Self::CancelSeek(CancelSeekRequest { requested_by, reason, dry_run, plan }) => {
                check_request(requested_by, reason.as_deref())?;
                Ok((*dry_run, plan.clone().filter(|_| !dry_run)))
            }
        }
    }
}

macro_rules! from_body {
    ($($variant:ident($body:ty)),+) => {
        $(impl From<$body> for ControlRequest {
            fn from(body: $body) -> Self {
                Self::$variant(body)
            }
        })+
    };
}

from_body!(Settings(SettingsRequest), Pause(PauseRequest), Resume(ResumeRequest));
from_body!(Seek(SeekRequest), CancelSeek(CancelSeekRequest));

/// A validated change and its effect on the group as it was read.
pub(crate) struct ControlPlan {
    pub(crate) command: Command,
    pub(crate) before: Controls,
    pub(crate) response: ControlsResponse,
    /// Whether it is a seek of all shards.
    pub(crate) is_whole_stream: bool,
}

pub(crate) async fn plan(admin: &GroupAdmin, key: &GroupKey, request: ControlRequest) -> Result<ControlPlan> {
    let (dry_run, mut confirmed) = request.check_common_fields()?;
    let settings = &admin.storage.settings;
    let (group, now) = match admin.catalog.presence(key).await? {
        Presence::Healthy { group, now, .. } => (*group, now),
        Presence::Unhealthy(error) => return Err(error),
        Presence::Absent(_) => return Err(CoordinatorError::not_found(key)),
    };
    let mut seekable = group.read_set().to_set();
    let mut seek_reason = String::new();
    if let ControlRequest::Seek(seek) = &request {
        seek_reason = seek.reason.clone().unwrap_or_default();
        seekable.extend(seek_plan::kept_shards(&admin.storage, &group).await?.iter());
    }
    let seekable = seekable.minus(group.shards_being_deleted());
    let change = to_change(settings, &group.key, &seekable, request, now)?;
    let mut change = change.unless_repeated(&group, confirmed.as_ref());
    let mut controls = change.preview(&group, &settings.timing, now)?;
    let mut impact = None;
    let mut is_whole_stream = false;
    if let ControlChange::StartSeek(started) = &mut change {
        let streams = seek_plan::resolve(&admin.storage, key, started).await?;
        if let Some(confirmed) = &confirmed {
            seek_plan::keep_within(started, confirmed);
        }
        let counted = seek_plan::impact(&admin.storage, key, started, &streams).await?;
        let prefix = key.stream_prefix();
        is_whole_stream = started.shards() == seekable;
        let history_complete_from =
            history::complete_from(&admin.storage, prefix, &streams, started.to, is_whole_stream).await?;
        impact = Some(SeekImpact { history_complete_from, ..counted });
        controls.seek = Some(started.clone());
    }
    let command = Command::Control(Box::new(change));
    let mut limit = command.plan_limit(&group, now);
    let mut to = None;
    if let Some((seek, impact)) = controls.seek.as_ref().zip(impact) {
        // A plan that says "at least" sets no limit.
        let is_unbounded = dry_run && impact.is_at_least && impact.skipped > 0;
        // The cursors bound what is skipped, but a replay grows while the group goes on.
        limit = limit.up_to(seek.cursors.clone()).with_expiry(seek.to != Position::Latest);
        limit.max_messages = (!is_unbounded).then_some(impact.skipped);
        to = Some(seek.to);
        // A seek that changes nothing may be the repetition of one whose reply was lost.
        if impact.skipped > 0 || impact.replayed > 0 || impact.is_at_least {
            check_plan(confirmed.as_ref(), &limit, format!("group {key}"))?;
        }
        // The actor reads no shards, so it commits only if the group is still as it was counted here.
        confirmed = confirmed.is_some().then(|| limit.clone());
        if impact.skipped > 0 && !dry_run {
            require_reason(&seek_reason, "the seek skips unprocessed messages")?;
        }
    }
    if dry_run {
        blocked::ensure_writable(&admin.health, std::slice::from_ref(&group)).await?;
    }
    let confirm_with =
        dry_run.then(|| Box::new(Confirmation { plan: Some(limit), to, ..Confirmation::default() }));
    let is_unchanged = controls == group.controls;
    let response =
        ControlsResponse { dry_run, is_unchanged, impact, confirm_with, ..response(settings, controls) };
    Ok(ControlPlan {
        command: command.limited_to(confirmed),
        before: group.controls,
        response,
        is_whole_stream,
    })
}

fn to_change(
    settings: &CoordinatorSettings,
    group: &GroupKey,
    seekable: &ShardSet,
    request: ControlRequest,
    now: Timestamp,
) -> Result<ControlChange> {
    Ok(match request {
        ControlRequest::Settings(SettingsRequest {
            member_lease_ttl_ms: lease_ms,
            rebalance_timeout_ms,
            reset,
            ..
        }) => {
            if lease_ms.is_none() && rebalance_timeout_ms.is_none() && !reset {
                let message = "set memberLeaseTtlMs, rebalanceTimeoutMs or reset";
                return Err(CoordinatorError::invalid(message));
            }
            check_limits(settings, lease_ms, rebalance_timeout_ms)?;
            ControlChange::Timing { lease_ms, rebalance_timeout_ms, reset }
        }
        ControlRequest::Pause(PauseRequest { shards, duration_ms, requested_by, reason, .. }) => {
            check_range("the duration of a pause", duration_ms, 1..=MAX_PAUSE_MS)?;
            let until = duration_ms.map(|ms| now.plus(ms.cast_signed()));
            let shards = selection(shards)?;
            let resumed = ShardSet::new();
            ControlChange::Pause(Pause { shards, resumed, since: now, until, requested_by, reason })
        }
        ControlRequest::Resume(request) => ControlChange::Resume(selection(request.shards)?),
        ControlRequest::Seek(SeekRequest { to, shards, .. }) => {
            let shards = selection(shards)?.unwrap_or_else(|| seekable.clone());
            let unknown = shards.minus(seekable);
            if !unknown.is_empty() {
                let cause = ControlError::UnknownShards(unknown);
                return Err(CommandError::Control { group: group.clone(), cause }.into());
            }
            ControlChange::StartSeek(seek_plan::unresolved(to.resolve(now), &shards))
        }
        ControlRequest::CancelSeek(_) => ControlChange::CancelSeek,
    })
}

fn selection(shards: Option<Vec<u32>>) -> Result<Option<ShardSet>> {
    if shards.as_ref().is_some_and(Vec::is_empty) {
        return Err(CoordinatorError::invalid("shards is empty").with_hint("omit it to select all shards"));
    }
    Ok(shards.map(ShardSet::from_iter))
}

/// Returns the limits on a group's own timing.
pub(super) fn limits(settings: &CoordinatorSettings) -> TimingLimits {
    TimingLimits {
        min_lease_ms: *settings.group_lease_ms.start(),
        max_lease_ms: *settings.group_lease_ms.end(),
        max_rebalance_timeout_ms: settings.timing.max_rebalance_timeout_ms,
    }
}

/// Checks a group's own timing against the coordinator's limits.
pub(super) fn check_limits(
    settings: &CoordinatorSettings,
    lease_ms: Option<u64>,
    rebalance_timeout_ms: Option<u64>,
) -> Result<()> {
    let TimingLimits { min_lease_ms, max_lease_ms, max_rebalance_timeout_ms } = limits(settings);
    let leases = min_lease_ms..=max_lease_ms;
    let timeouts = min_lease_ms..=max_rebalance_timeout_ms;
    let check = |setting, value: Option<u64>, range: RangeInclusive<u64>, max_key| {
        let key = if value < Some(*range.start()) { "min-group-lease-ttl" } else { max_key };
        check_range(setting, value, range)
            .map_err(|error| error.with_hint(format!("the limit is coordination.{key} in the configuration")))
    };
    check("the lease", lease_ms, leases, "max-group-lease-ttl")?;
    check("the rebalance timeout", rebalance_timeout_ms, timeouts, "max-group-rebalance-timeout")
}

/// Checks a duration in milliseconds. The error suits a form and a command as well as the API.
fn check_range(setting: &str, value: Option<u64>, range: RangeInclusive<u64>) -> Result<()> {
    let Some(value) = value.filter(|value| !range.contains(value)) else { return Ok(()) };
    let (min, max) = range.into_inner();
    let (bound, limit) = if value < min { ("least", min) } else { ("most", max) };
    let [limit, value] = [limit, value].map(|ms| duration::format(Duration::from_millis(ms)));
    Err(CoordinatorError::invalid(format!("{setting} must be at {bound} {limit}, but is {value}")))
}

pub(crate) fn response(settings: &CoordinatorSettings, controls: Controls) -> ControlsResponse {
    let timing = settings.timing.with_controls(&controls);
    ControlsResponse {
        dry_run: false,
        member_lease_ttl_ms: timing.member_lease_ttl_ms,
        rebalance_timeout_ms: timing.rebalance_timeout_ms,
        heartbeat_interval_ms: timing.heartbeat_interval_ms,
        controls,
        is_unchanged: false,
        limits: None,
        impact: None,
        confirm_with: None,
    }
}
