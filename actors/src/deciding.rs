//! Calling the pure state machine: its context, a net under it, and a check of what it did.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use rsc_core::{
    Anomaly, Command, Context, Decision, DecisionStats, Group, Loaded, LongPolls, Reply, Transition,
    Validator, WriteKind, decide_with_long_polls,
};
use rsc_protocol::{GroupKey, HeartbeatResponse, Timestamp};

use crate::memory::ActorState;
use crate::meter;
use crate::shared::Services;

/// The state machine panicked. Nothing of its decision is used.
#[derive(Debug)]
pub(crate) struct Panicked;

/// What the state machine is told about the world at this moment.
pub(crate) fn context(services: &Services, memory: &ActorState, now: Timestamp) -> Context {
    let at = Instant::now();
    Context {
        now,
        settings: services.settings.timing.clone(),
        may_expire: memory.watch.may_expire(at),
        may_grant: memory.watch.may_grant(at),
        replicas_in_sync: !memory.replicas_are_short,
        metadata_token: Services::new_metadata_token(),
        routing_ttl_age_ms: services.routing_ttl_age_ms(),
        idle_until: memory.quiet_until,
    }
}

/// Decides on `commands`; `copy` is one of `loaded`'s group. A panic stays here: it must harm nobody but the command that caused it.
pub(crate) fn decide_on(
    services: &Services,
    loaded: &Loaded,
    copy: Group,
    commands: &[Command],
    waiting: &LongPolls,
    context: &Context,
    validator: &mut Validator,
) -> Result<Decision, Panicked> {
    // Unwind safe: what the closure touches is moved in, or given up together with the decision.
    let decided = catch_unwind(AssertUnwindSafe(|| {
        #[cfg(test)]
        services.hooks.before_decision(commands);
        decide_with_long_polls(loaded, copy, commands, waiting, context)
    }));
    match decided {
        Ok(decision) => {
            check(&loaded.group, &decision, context, validator);
            Ok(decision)
        }
        Err(_) => {
            meter::decide_panicked();
            tracing::error!(group = %loaded.group.key, commands = commands.len(), instance = services.settings.instance_id, "the state machine panicked");
            Err(Panicked)
        }
    }
}

/// The invariants, counted and logged and never in the way of the service. In release builds only what a
/// structural change leaves behind is checked.
fn check(before: &Group, decision: &Decision, context: &Context, validator: &mut Validator) {
    let mut violations = match &decision.write {
        Some(write) if write.kind != WriteKind::LeaseOnly => validator.check(before, &decision.group, write),
        _ if cfg!(debug_assertions) => decision.group.validate(),
        _ => Vec::new(),
    };
    if cfg!(debug_assertions) {
        violations.extend(rsc_core::validate_transition(before, &decision.group, context.now));
    }
    if violations.is_empty() {
        return;
    }
    for violation in &violations {
        meter::invariant_violated(violation);
    }
    let texts: Vec<String> = violations.iter().map(ToString::to_string).collect();
    tracing::error!(group = %before.key, violations = ?texts, "invariants do not hold");
}

/// What remains of a recorded decision once its group has become the memory.
pub(crate) struct Decided {
    pub(crate) replies: Vec<Reply>,
    /// Of those that wait no longer.
    pub(crate) released: Vec<HeartbeatResponse>,
    pub(crate) signs: Vec<Anomaly>,
    transitions: Vec<Transition>,
    counts: DecisionStats,
    version: u64,
}

impl Decided {
    pub(crate) fn of(decision: Decision) -> (Group, Self) {
        let Decision {
            group,
            replies,
            long_poll_responses: released,
            transitions,
            anomalies: signs,
            stats: counts,
            ..
        } = decision;
        let version = group.metadata_version;
        (group, Decided { replies, released, transitions, signs, counts, version })
    }
}

/// Logs and counts the transitions of a committed decision.
pub(crate) fn log_transitions(group: &GroupKey, decision: &Decided) {
    use Transition as T;
    meter::decided(&decision.counts);
    let version = decision.version;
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
                tracing::debug!(%group, version, observed_metadata_version, "restarting metadata correction");
            }
            T::CorrectionBegun { observed_metadata_version, again: false } => {
                tracing::warn!(%group, version, observed_metadata_version, "Redis lost writes; starting metadata correction");
            }
            T::CorrectionEnded {} => tracing::info!(%group, version, "metadata correction finished"),
            T::Held { member_id, shards } => {
                tracing::info!(%group, version, member_id, shards, "holding shards reported by member after metadata loss");
            }
            // Only `rsc restore` writes this transition.
            T::Restored {} => tracing::info!(%group, version, "metadata restored"),
            T::MigrationStep { resharding_id, step, state, shard_count } => {
                meter::migration_step(step);
                tracing::info!(%group, version, resharding_id, step, ?state, shard_count, "migration step");
            }
            T::Warning { member_id, kind, message } => {
                tracing::warn!(%group, version, member_id, ?kind, detail = message, "member is misbehaving");
            }
            T::GroupStable {} => tracing::info!(%group, version, "group is stable"),
            T::Released { member_id, shards } => {
                tracing::info!(%group, version, member_id, shards, "shards released");
            }
        }
    }
    if decision.counts.evidence_of_loss > 0 {
        tracing::debug!(
            %group,
            version,
            requests = decision.counts.evidence_of_loss,
            "members report newer metadata than Redis has"
        );
    }
}
