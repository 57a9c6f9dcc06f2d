//! Shows that the tests catch the scheduler's seeded mistakes.

use std::panic::catch_unwind;

use super::{backlog, fairness, isolation, key_batches, memory, random, slow_tenants, tenants};
use crate::mutants::{Mutant, activate};

fn with<T>(mutant: Mutant, run: impl FnOnce() -> T) -> T {
    activate(Some(mutant));
    let result = run();
    activate(None);
    result
}

mod long {
    use super::*;

    #[test]
    fn random_schedules_catch_broken_rules() {
        for mutant in [
            Mutant::PassParked,
            Mutant::PassDeferred,
            Mutant::PassKeyless,
            Mutant::KeepReadyWhenHeld,
            Mutant::StartEarly,
            Mutant::CountDeleted,
            Mutant::ForgetWaiting,
            Mutant::PrimeSuspectsRunTogether,
            Mutant::MixKeys,
        ] {
            let seed = with(mutant, || random::first_failing_seed(random::SEEDS));
            println!(
                "{mutant:?} is caught by seed {}",
                seed.unwrap_or_else(|| panic!("{mutant:?} survives"))
            );
        }
    }

    #[test]
    fn scenarios_catch_unfair_turns() {
        let scenarios: [(Mutant, fn()); 22] = [
            (Mutant::CountCalls, isolation::key_that_fails_once_catches_up_beside_keys_that_time_out),
            (Mutant::RetriesTakeAllHandlers, isolation::keys_that_time_out_leave_handlers_for_the_others),
            (Mutant::MixRetries, isolation::retry_shares_no_batch_with_keys_that_time_out),
            (Mutant::NeverBusy, isolation::other_keys_pass_many_busy_ones),
            (Mutant::WaitUntilBusy, isolation::other_keys_pass_a_burst_from_its_start),
            (Mutant::ForgetBacklogTime, isolation::other_keys_pass_more_busy_ones_than_a_read_has_messages),
            (Mutant::EqualLanes, isolation::other_keys_keep_up_beside_a_busy_one_on_one_handler),
            (Mutant::FairQueueAlone, isolation::key_that_fails_once_catches_up_beside_busy_keys),
            (Mutant::FairQueueAlone, isolation::key_with_steady_traffic_catches_up_beside_busy_keys),
            (Mutant::FairQueueAlone, backlog::steady_key_catches_up_beside_long_backlogs),
            (Mutant::LeastWorkAlone, backlog::long_backlog_moves_among_short_bursts),
            (Mutant::BatchTakesAllWindows, backlog::batches_of_large_messages_leave_no_handler_idle),
            (Mutant::RetriesShareWindows, memory::busy_key_keeps_its_rate_beside_large_retries),
            (Mutant::FetchInOrderOfAsking, memory::quick_retry_is_fetched_before_those_that_time_out),
            (
                Mutant::FetchInOrderOfAsking,
                backlog::steady_key_catches_up_beside_more_busy_keys_than_fit_into_memory,
            ),
            (Mutant::NeverWait, fairness::handlers_that_outrun_redis_keep_their_turn),
            (Mutant::CountCalls, fairness::busy_keys_share_time_rather_than_calls),
            (Mutant::FreshFirst, fairness::retry_does_not_wait_for_a_backlog),
            (Mutant::TenantTakesAllHandlers, slow_tenants::one_or_two_slow_tenants_delay_no_other),
            (Mutant::TenantsShareCalls, tenants::slow_calls_win_a_flood_no_more_handlers),
            (Mutant::StartPartialBatch, key_batches::batch_that_is_partly_parked_starts_whole),
            (Mutant::KeepBatchesSmall, fairness::batches_recover_from_an_outage),
        ];
        for (mutant, scenario) in scenarios {
            assert!(with(mutant, || catch_unwind(scenario)).is_err(), "{mutant:?} survives");
        }
    }
}
