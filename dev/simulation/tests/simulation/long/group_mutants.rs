//! Checks that each mutant of the group world causes a violation in a run that passes without it.

use rsc_group_core::mutants::Mutant as CoreMutant;
use rsc_simulation::common::plan::{FaultMix, ScriptMutant};
use rsc_simulation::group::plan::Mutant::{Core, Model, Script};
use rsc_simulation::group::plan::{ClientMix, ModelMutant, Mutant, Plan};
use rsc_simulation::group::run::run;

use crate::group::MIXES;
use crate::replay_hint;

const FAULTS: [FaultMix; 6] = [
    FaultMix::None,
    FaultMix::Network,
    FaultMix::Crash,
    FaultMix::Rollback,
    FaultMix::All,
    FaultMix::Evictions,
];

/// Seeds to try per mutant and combination.
const MAX_SEEDS: u64 = 100;

/// Returns the mixes that are most likely to expose a mutant.
fn fault_mix_for(mutant: Mutant) -> Vec<(ClientMix, FaultMix)> {
    match mutant {
        Core(
            CoreMutant::FullLeaseAdvertised
            | CoreMutant::LongestLeaseIgnored
            | CoreMutant::ShorterLeaseIgnored,
        ) => {
            vec![(ClientMix::Modern, FaultMix::Rollback)]
        }
        Core(CoreMutant::EvictedNotHeld) => MIXES.map(|mix| (mix, FaultMix::Evictions)).to_vec(),
        Core(CoreMutant::AnyIncarnationsWill | CoreMutant::WillLiftsOthersHolds) => {
            vec![(ClientMix::Modern, FaultMix::Crash)]
        }
        Model(ModelMutant::LeaseFromReceipt) => vec![(ClientMix::Old, FaultMix::Network)],
        Core(CoreMutant::OldReportReleasesNewGrant) => {
            vec![(ClientMix::Mixed, FaultMix::All), (ClientMix::Mixed, FaultMix::Network)]
        }
        _ => FAULTS.iter().flat_map(|faults| MIXES.map(|mix| (mix, *faults))).collect(),
    }
}

/// Returns a run known to catch a mutant. If it no longer does, the test searches for another.
fn known_run(mutant: Mutant) -> Option<(ClientMix, FaultMix, u64)> {
    Some(match mutant {
        Core(CoreMutant::FullLeaseAdvertised) => (ClientMix::Modern, FaultMix::Rollback, 264),
        Core(CoreMutant::MissingLeaseExpires) => (ClientMix::Mixed, FaultMix::Rollback, 19),
        Core(CoreMutant::LongestLeaseIgnored) => (ClientMix::Modern, FaultMix::Rollback, 164),
        Core(CoreMutant::GrantIgnoresGranted) => (ClientMix::Old, FaultMix::None, 0),
        Core(CoreMutant::HoldsSkipped) => (ClientMix::Modern, FaultMix::None, 0),
        Core(CoreMutant::HoldOnlyRevokedShards) => (ClientMix::Modern, FaultMix::Crash, 1),
        Core(CoreMutant::SupersededNotHeld) => (ClientMix::Modern, FaultMix::Crash, 2),
        Core(CoreMutant::ViolatorNotHeld) => (ClientMix::Mixed, FaultMix::Network, 17),
        Core(CoreMutant::EvictedNotHeld) => (ClientMix::Mixed, FaultMix::Evictions, 2),
        Core(CoreMutant::AnyIncarnationsWill) => (ClientMix::Modern, FaultMix::Crash, 118),
        Core(CoreMutant::WillLiftsOthersHolds) => (ClientMix::Modern, FaultMix::Crash, 1_406),
        Core(CoreMutant::ResponseOverwritesGranted) => (ClientMix::Modern, FaultMix::None, 0),
        Core(CoreMutant::OldReportReleasesNewGrant) => (ClientMix::Mixed, FaultMix::Network, 137),
        Core(CoreMutant::OnlyTheNewestEpoch) => (ClientMix::Modern, FaultMix::Network, 0),
        Core(CoreMutant::AnyLowerEpoch) => (ClientMix::Old, FaultMix::All, 9),
        Core(CoreMutant::AnyIncarnationLeaves) => (ClientMix::Modern, FaultMix::All, 2),
        Core(CoreMutant::LeaveReportUnfiltered) => (ClientMix::Old, FaultMix::Network, 111),
        Core(CoreMutant::OldJoinLiftsHold) => (ClientMix::Modern, FaultMix::All, 99),
        Core(CoreMutant::SupersededJoinWins) => (ClientMix::Modern, FaultMix::Crash, 0),
        Core(CoreMutant::RejectedBeforeSuccessorHeartbeat) => (ClientMix::Mixed, FaultMix::All, 2),
        Core(CoreMutant::ZombieSynchronised) => (ClientMix::Mixed, FaultMix::All, 0),
        Core(CoreMutant::AnyJoinIsDuplicate) => (ClientMix::Old, FaultMix::All, 18),
        Core(CoreMutant::DuplicateJoinSkipsRenewal) => (ClientMix::Modern, FaultMix::Crash, 6),
        Core(CoreMutant::LateMessageApplied) => (ClientMix::Modern, FaultMix::Network, 0),
        Core(CoreMutant::DrainingCountsAsReleased) => (ClientMix::Modern, FaultMix::Network, 0),
        Core(CoreMutant::TargetResetsRebalanceDeadline) => (ClientMix::Modern, FaultMix::Network, 0),
        Core(CoreMutant::ExpiryDuringGracePeriod) => (ClientMix::Old, FaultMix::Rollback, 1),
        Core(CoreMutant::NoGracePeriod) => (ClientMix::Mixed, FaultMix::All, 0),
        Core(CoreMutant::CorrectionEndsUnsynchronised) => (ClientMix::Mixed, FaultMix::All, 0),
        Core(CoreMutant::AcknowledgementsVoid) => (ClientMix::Modern, FaultMix::Rollback, 36),
        Core(CoreMutant::InitiatorsForgotten) => (ClientMix::Mixed, FaultMix::All, 0),
        Core(CoreMutant::SecondLossIgnored) => (ClientMix::Modern, FaultMix::Rollback, 0),
        Core(CoreMutant::HeldShardsAccepted) => (ClientMix::Modern, FaultMix::Rollback, 3),
        Core(CoreMutant::HoldsDoNotFollowLease) => (ClientMix::Modern, FaultMix::Rollback, 3),
        Core(CoreMutant::TokenIgnored) => (ClientMix::Modern, FaultMix::Rollback, 3),
        Core(CoreMutant::HigherVersionIgnored) => (ClientMix::Mixed, FaultMix::Network, 0),
        Core(CoreMutant::PeerWriteTakenForLoss) => (ClientMix::Modern, FaultMix::Rollback, 0),
        Core(CoreMutant::OwnTargetHeld) => (ClientMix::Modern, FaultMix::Rollback, 1),
        Core(CoreMutant::DeltaIgnored) => (ClientMix::Modern, FaultMix::Network, 1),
        Core(CoreMutant::RespondsBeforeCommit) => (ClientMix::Mixed, FaultMix::All, 0),
        Core(CoreMutant::TimeoutTreatedAsCommitted) => (ClientMix::Old, FaultMix::All, 2),
        Core(CoreMutant::DeclinedRenewalConfirmed) => (ClientMix::Old, FaultMix::Evictions, 0),
        Core(CoreMutant::NoGracePeriodAfterLoss) => (ClientMix::Mixed, FaultMix::Rollback, 13),
        Core(CoreMutant::TimeJumpUnnoticed) => (ClientMix::Mixed, FaultMix::Rollback, 1),
        Core(CoreMutant::ShorterLeaseIgnored) => (ClientMix::Mixed, FaultMix::Rollback, 239),
        Script(ScriptMutant::WriteIdNotCompared) => (ClientMix::Old, FaultMix::Rollback, 4),
        Script(ScriptMutant::CommitUnchecked) => (ClientMix::Old, FaultMix::Network, 0),
        Script(ScriptMutant::RenewalIgnoresVersion) => (ClientMix::Modern, FaultMix::Crash, 0),
        Script(ScriptMutant::RenewalIgnoresTime) => (ClientMix::Modern, FaultMix::Rollback, 2),
        Script(ScriptMutant::RenewalIgnoresMutex) => (ClientMix::Modern, FaultMix::Crash, 17),
        Model(ModelMutant::LeaseFromReceipt) => (ClientMix::Mixed, FaultMix::Network, 185),
        Model(ModelMutant::OldClientIgnoresLeaseEnd) => (ClientMix::Mixed, FaultMix::Network, 2),
        _ => return None,
    })
}

/// Mutants that these tests do not catch; see `docs/internals/simulation.md`.
const SURVIVING_MUTANTS: [Mutant; 2] =
    [Core(CoreMutant::RevokedGrantKeepsVersion), Core(CoreMutant::OnlyOwnCommitsSeen)];

#[test]
fn catches_mutants() {
    let all = Mutant::all();
    let wanted = all.iter().filter(|mutant| !SURVIVING_MUTANTS.contains(mutant));
    for mutant in wanted {
        let kinds = fault_mix_for(*mutant);
        let seeds = 0..MAX_SEEDS * 18 / u64::try_from(kinds.len()).unwrap_or(1);
        let all = seeds.flat_map(|seed| kinds.iter().map(move |(mix, faults)| (*mix, *faults, seed)));
        let found = known_run(*mutant).into_iter().chain(all).find_map(|(mix, faults, seed)| {
            let plan = Plan { seed, mix, faults, mutant: Some(*mutant) };
            run(plan, false).violation.map(|_| plan)
        });
        let Some(plan) = found else { panic!("mutant {} survived", mutant.name()) };
        if known_run(*mutant) != Some((plan.mix, plan.faults, plan.seed)) {
            eprintln!("add to known_run: {plan:?}");
        }
        let without = Plan { mutant: None, ..plan };
        assert_eq!(run(without, false).violation, None, "{}", replay_hint(without));
    }
}
