//! Mistakes that `mutant!` switches on in the production code, to show that the tests catch them.

use std::cell::Cell;
use std::panic::catch_unwind;

use super::{fairness, isolation, random};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A new message passes the parked ones of its key.
    PassParked,
    /// A message with a key passes one without.
    PassKeyless,
    /// A lower watermark does not stop a key that is ready.
    KeepReadyWhenHeld,
    /// A message that was claimed before its retry is due starts at once.
    StartEarly,
    /// The timer of a skipped message keeps running.
    KeepDelayOfRemoved,
    /// A deleted message still counts as parked.
    CountDeleted,
    /// A result does not wake the messages that wait for the queues to empty.
    ForgetWaiting,
    /// A message that must run alone does not wait for the running ones.
    StartBesideOthers,
    /// Fresh keys always go first.
    FreshFirst,
    /// Batches of retries never grow.
    KeepBatchesSmall,
    /// The keys of a fair queue get equally many calls, however long those take.
    CountCalls,
    /// Fresh keys get no more time than the keys of another lane.
    EqualLanes,
    /// A key stays fresh, however much handler time its backlog uses.
    NeverBusy,
    /// A key's backlog ends when its queue runs empty, although it has unread messages.
    ForgetBacklogTime,
    /// A key that could keep up with its traffic gets no more time than a busy one.
    NoCatchingUp,
    /// Any number of retries may run at once.
    RetriesTakeAllHandlers,
    /// A quick retry shares its batch with one that times out.
    MixRetries,
    /// A free handler never waits for a read or fetch.
    NeverWait,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

pub(crate) fn is_active(mutant: Mutant) -> bool {
    ACTIVE.get() == Some(mutant)
}

fn with<T>(mutant: Mutant, run: impl FnOnce() -> T) -> T {
    ACTIVE.set(Some(mutant));
    let result = run();
    ACTIVE.set(None);
    result
}

#[test]
fn random_schedules_catch_broken_rules() {
    for mutant in [
        Mutant::PassParked,
        Mutant::PassKeyless,
        Mutant::KeepReadyWhenHeld,
        Mutant::StartEarly,
        Mutant::KeepDelayOfRemoved,
        Mutant::CountDeleted,
        Mutant::ForgetWaiting,
        Mutant::StartBesideOthers,
    ] {
        let seed = with(mutant, || random::first_failing_seed(random::SEEDS));
        println!("{mutant:?} is caught by seed {}", seed.unwrap_or_else(|| panic!("{mutant:?} survives")));
    }
}

#[test]
fn scenarios_catch_unfair_turns() {
    let scenarios: [(Mutant, fn()); 12] = [
        (Mutant::CountCalls, isolation::key_that_fails_once_catches_up_beside_keys_that_time_out),
        (Mutant::RetriesTakeAllHandlers, isolation::keys_that_time_out_leave_handlers_for_the_others),
        (Mutant::MixRetries, isolation::retry_shares_no_batch_with_keys_that_time_out),
        (Mutant::NeverBusy, isolation::other_keys_pass_many_busy_ones),
        (Mutant::ForgetBacklogTime, isolation::other_keys_pass_more_busy_ones_than_a_read_has_messages),
        (Mutant::EqualLanes, isolation::other_keys_keep_up_beside_a_busy_one_on_one_handler),
        (Mutant::NoCatchingUp, isolation::key_that_fails_once_catches_up_beside_busy_keys),
        (Mutant::NoCatchingUp, isolation::key_with_steady_traffic_catches_up_beside_busy_keys),
        (Mutant::NeverWait, fairness::handlers_that_outrun_redis_keep_their_turn),
        (Mutant::CountCalls, fairness::busy_keys_share_time_rather_than_calls),
        (Mutant::FreshFirst, fairness::retry_does_not_wait_for_a_backlog),
        (Mutant::KeepBatchesSmall, fairness::batches_recover_from_an_outage),
    ];
    for (mutant, scenario) in scenarios {
        assert!(with(mutant, || catch_unwind(scenario)).is_err(), "{mutant:?} survives");
    }
}
