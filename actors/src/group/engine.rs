//! Calls the protocol engine in `rsc-group-core`, containing its panics and checking its results.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rsc_group_core::{
    Command, Context, Decision, Group, Loaded, LongPolls, Validator, WriteKind, decide_with_long_polls,
    validate_transition,
};
use rsc_protocol::Timestamp;

use super::env::Env;
use super::state::{ActorState, Replication};
use crate::error::TxnError;
use crate::metrics;
use crate::runtime::time::millis;

/// Applies `commands` to a copy of the cached group, and re-evaluates the parked long polls.
pub(super) fn decide(
    env: Env<'_>,
    state: &mut ActorState,
    commands: &[Command],
    now: Timestamp,
) -> Result<Decision, TxnError> {
    let context = context(env, state, now);
    let cached = state.cache.valid_mut().ok_or(TxnError::Conflict)?;
    let copy = cached.working_copy();
    let decision = catch_panic(env, &cached.loaded, copy, commands, &state.long_polls.parked, &context)?;
    check_invariants(&cached.loaded.group, &decision, now, &mut cached.validator);
    Ok(decision)
}

/// Applies one command to a copy of `loaded`, without touching the cache or the long polls.
pub(crate) fn decide_uncached(
    env: Env<'_>,
    state: &ActorState,
    loaded: &Loaded,
    command: Command,
    now: Timestamp,
) -> Result<Decision, TxnError> {
    let copy = loaded.group.clone();
    let context = context(env, state, now);
    let decision = catch_panic(env, loaded, copy, &[command], &LongPolls::default(), &context)?;
    check_invariants(&loaded.group, &decision, now, &mut Validator::default());
    Ok(decision)
}

fn context(env: Env<'_>, state: &ActorState, now: Timestamp) -> Context {
    let local_now = env.host.now();
    Context {
        now,
        settings: env.settings.timing.clone(),
        may_expire: state.grace.may_expire(local_now),
        may_grant: state.grace.may_grant(local_now),
        replicas_in_sync: state.replication != Replication::Lagging,
        metadata_token: env.host.new_metadata_token(),
        // The routing cache TTL is fixed at startup.
        routing_ttl_age_ms: millis(local_now - env.host.started()).unsigned_abs(),
        idle_until: state.cache.idle_until(),
    }
}

fn catch_panic(
    env: Env<'_>,
    loaded: &Loaded,
    copy: Group,
    commands: &[Command],
    long_polls: &LongPolls,
    context: &Context,
) -> Result<Decision, TxnError> {
    // Unwind safe: the closure modifies only `copy`, which a panic discards.
    catch_unwind(AssertUnwindSafe(|| {
        env.host.before_decision(commands);
        let decision = decide_with_long_polls(loaded, copy, commands, long_polls, context);
        env.host.after_decision(loaded, commands, context, &decision);
        decision
    }))
    .map_err(|_| {
        metrics::decide_panicked();
        let group = &loaded.group.key;
        let instance = &env.settings.instance_id;
        tracing::error!(%group, commands = commands.len(), instance, "protocol engine panicked");
        TxnError::EnginePanicked
    })
}

/// Logs and counts invariant violations without failing the transaction.
///
/// Release builds skip decisions that only renew leases.
fn check_invariants(before: &Group, decision: &Decision, now: Timestamp, validator: &mut Validator) {
    let mut violations = match &decision.write {
        Some(write) if write.kind != WriteKind::LeaseOnly => validator.check(before, &decision.group, write),
        _ if cfg!(debug_assertions) => decision.group.validate(),
        _ => Vec::new(),
    };
    if cfg!(debug_assertions) {
        violations.extend(validate_transition(before, &decision.group, now));
    }
    if !violations.is_empty() {
        violations.iter().for_each(metrics::invariant_violated);
        let violations: Vec<String> = violations.iter().map(ToString::to_string).collect();
        tracing::error!(group = %before.key, ?violations, "invariants do not hold");
    }
}

/// Logs and counts the transitions of a committed decision.
pub(crate) fn log_transitions(decision: &Decision) {
    use rsc_group_core::Transition as T;
    metrics::decided(&decision.stats);
    let group = &decision.group.key;
    let version = decision.group.metadata_version.0;
    for transition in &decision.transitions {
        match transition {
            T::GroupCreated { shard_count } => tracing::info!(%group, version, shard_count, "group created"),
            T::MemberJoined { member_id } => tracing::info!(%group, version, member_id, "member joined"),
            T::MemberRejoined { member_id } => tracing::info!(%group, version, member_id, "member rejoined"),
            T::MemberRestarted { member_id } => {
                tracing::info!(%group, version, member_id, "member restarted")
            }
            T::MemberSuperseded { member_id, held } => {
                tracing::info!(%group, version, member_id, held, "member superseded");
            }
            T::MemberLeaving { member_id } => tracing::info!(%group, version, member_id, "member leaving"),
            T::MemberGone { member_id, cause, held } => {
                tracing::info!(%group, version, member_id, ?cause, held, "member terminated");
            }
            T::TargetChanged { moved, members } => {
                tracing::info!(%group, version, moved, members, "target changed");
            }
            T::Granted { member_id, shards } => {
                tracing::info!(%group, version, member_id, shards, "shards granted");
            }
            // Every member that saw the lost writes reports them, so only the first report is a
            // warning.
            T::CorrectionBegun { observed_metadata_version, again: true } => {
                tracing::debug!(%group, version, observed_metadata_version = observed_metadata_version.0, "restarting metadata correction");
            }
            T::CorrectionBegun { observed_metadata_version, again: false } => {
                tracing::warn!(%group, version, observed_metadata_version = observed_metadata_version.0, "Redis lost writes; starting metadata correction");
            }
            T::CorrectionEnded {} => tracing::info!(%group, version, "metadata correction finished"),
            T::Held { member_id, shards } => {
                tracing::info!(%group, version, member_id, shards, "holding shards reported by member after metadata loss");
            }
            // Only `rsc restore` writes this transition.
            T::Restored {} => tracing::info!(%group, version, "metadata restored"),
            T::MigrationStep { resharding_id, step, state, shard_count } => {
                let step = step.as_str();
                metrics::migration_step(step);
                tracing::info!(%group, version, resharding_id, step, ?state, shard_count, "migration step");
            }
            T::WatermarkRaised { watermark, overridden } => {
                tracing::info!(%group, version, watermark, overridden, "watermark raised");
            }
            T::Warning { member_id, kind, message } => {
                tracing::warn!(%group, version, member_id, ?kind, detail = message, "member is misbehaving");
            }
            T::ControlsChanged { message } => {
                tracing::info!(%group, version, detail = message, "group controls changed");
            }
            T::GroupStable {} => tracing::info!(%group, version, "group is stable"),
            T::Released { member_id, shards } => {
                tracing::info!(%group, version, member_id, shards, "shards released");
            }
        }
    }
    for member_id in &decision.stats.false_wills {
        tracing::error!(
            %group,
            version,
            member_id,
            hint = "a proxy may be copying the TCP segment size; set server.wills to false",
            "false will; the shards of a live member were reassigned"
        );
    }
    if decision.stats.evidence_of_loss > 0 {
        tracing::debug!(
            %group,
            version,
            requests = decision.stats.evidence_of_loss,
            "members report newer metadata than Redis has"
        );
    }
}
