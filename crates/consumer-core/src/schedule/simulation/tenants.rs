//! One tenant's flood delays only that tenant.

use std::ops::Range;
use std::time::Duration;

use super::measure::{BATCHES, FIRST_HEALTHY_KEY, failing_keys, is_healthy, world};
use super::workload::{Message, Setup, millis, seconds};
use super::world::World;

const CALL: Duration = millis(100);
const LENGTH: Duration = seconds(20);
const SETTLED: Range<Duration> = seconds(5)..LENGTH;
/// The tenants from this one on do not flood.
const QUIET: usize = 1_000;

fn setup() -> Setup {
    Setup { shards: 12, share: (64 << 20) / 12, has_tenants: true, ..Setup::default() }
}

fn message(tenant: usize, key: usize) -> Message {
    Message { tenant: Some(tenant), ..Message::new(FIRST_HEALTHY_KEY + tenant * 1_000_003 + key, CALL) }
}

fn flood(tenant: usize, keys: usize) -> impl Iterator<Item = Message> + Clone {
    (0..keys).map(move |key| message(tenant, key))
}

/// Returns `rate` messages a second, which `message_at` makes from their positions.
fn traffic(rate: u32, message_at: impl Fn(usize) -> Message) -> impl Iterator<Item = Message> {
    (0..LENGTH.as_secs() as u32 * rate)
        .map(move |index| Message { published_at: seconds(1) * index / rate, ..message_at(index as usize) })
}

fn quiet_tenants() -> impl Iterator<Item = Message> {
    traffic(70, |index| message(QUIET + index % 35, index))
}

fn is_quiet(message: &Message) -> bool {
    message.tenant.is_none_or(|tenant| tenant >= QUIET)
}

fn run(setup: Setup, messages: impl Iterator<Item = Message>) -> World {
    let mut world = world(setup, messages);
    world.run_until(LENGTH);
    world
}

#[track_caller]
fn assert_others_do_not_wait(world: &World) {
    let at_first = world.longest_wait(Duration::ZERO, is_quiet);
    let afterwards = world.longest_wait(SETTLED.start, is_quiet);
    let handlers = world.handlers_used(&SETTLED, |_| true);
    println!("others wait {at_first:?} at first, and then {afterwards:?}; {handlers:.2} handlers work");
    assert!(at_first < seconds(5) && afterwards < seconds(1) && handlers > 15.5);
}

fn check_one_flood(keys: usize) {
    assert_others_do_not_wait(&run(setup(), flood(0, keys).chain(quiet_tenants())));
}

fn check_steady_tenant(flood_keys: usize) {
    // Its few keys become busy while they catch up.
    for keys in [10, usize::MAX] {
        let steady = traffic(54, |index| message(QUIET, index % keys));
        let setup = Setup { starts_at: seconds(1), ..setup() };
        let wait = run(setup, flood(0, flood_keys).chain(steady)).longest_wait(seconds(15), is_quiet);
        println!("the steady tenant waits {wait:?}");
        assert!(wait < millis(500));
    }
}

fn check_ten_floods(keys: usize, size: usize) {
    let floods = flood(0, keys * 10).chain((1..10).flat_map(|tenant| flood(tenant, keys)));
    let world = run(setup(), floods.chain(quiet_tenants()).map(|message| Message { size, ..message }));
    assert_others_do_not_wait(&world);
    for tenant in 0..10 {
        let handlers = world.handlers_used(&SETTLED, |message| message.tenant == Some(tenant));
        assert!((0.8..1.0).contains(&handlers), "tenant {tenant} has {handlers} handlers");
    }
}

fn check_rate(count: usize) {
    let workloads: [fn(usize) -> Message; 3] =
        [|index| message(0, index), |index| message(0, index % 1_000), |index| message(index, 0)];
    for (shards, message_at) in
        [1, 12].into_iter().flat_map(|shards| workloads.map(|workload| (shards, workload)))
    {
        let [without, with] = [false, true].map(|has_tenants| {
            let setup = Setup { shards, concurrency: 256, has_tenants, ..setup() };
            let mut world = world(
                setup,
                (0..count).map(|index| Message { handling_time: millis(20), ..message_at(index) }),
            );
            world.run_to_end();
            world.now
        });
        println!("{shards} shards take {with:?} instead of {without:?}");
        assert!(without.div_duration_f64(with) > 0.9);
    }
}

#[test]
fn other_tenants_pass_a_flood() {
    check_one_flood(6_000);
}

#[test]
fn steady_tenant_keeps_up_beside_a_flood() {
    check_steady_tenant(6_000);
}

#[test]
fn floods_progress_at_the_same_rate() {
    check_ten_floods(500, 500);
    check_ten_floods(500, 100_000);
}

#[test]
fn tenants_leave_no_handler_idle() {
    check_rate(6_000);
}

#[test]
#[ignore = "takes minutes without optimization"]
fn floods_of_full_size_delay_no_other_tenant() {
    check_one_flood(50_000);
    check_one_flood(500_000);
    check_steady_tenant(50_000);
    check_ten_floods(5_000, 500);
    check_rate(50_000);
}

#[test]
fn keys_without_a_tenant_pass_many_floods_that_are_mixed() {
    let floods = (0..12_000).map(|index| Message { route: index / 50, ..message(index % 50, index) });
    let others = quiet_tenants().map(|message| Message { tenant: None, ..message });
    let wait = run(setup(), floods.chain(others)).longest_wait(seconds(15), is_quiet);
    assert!(wait < seconds(1), "{wait:?}");
}

#[test]
fn busy_key_passes_the_busy_keys_of_a_flood() {
    let busy_flood = flood(0, 200).cycle().take(10_000);
    let steady = traffic(6, |_| message(QUIET, 0));
    assert_others_do_not_wait(&run(Setup { starts_at: seconds(1), ..setup() }, busy_flood.chain(steady)));
}

#[test]
pub(super) fn slow_calls_win_a_flood_no_more_handlers() {
    let slow = flood(0, 2_000).map(|message| Message { handling_time: seconds(2), ..message });
    let world = run(setup(), slow.chain(flood(1, 2_000)));
    let handlers = world.handlers_used(&SETTLED, |message| message.tenant == Some(1));
    assert!(handlers > 7.0, "{handlers}");
}

#[test]
pub(super) fn call_that_hangs_does_not_stop_its_tenant() {
    let mut messages: Vec<Message> = (0..20).flat_map(|tenant| flood(tenant, 300)).collect();
    messages[12].handling_time = seconds(300);
    let world = run(setup(), messages.into_iter());
    let handlers =
        world.handlers_used(&SETTLED, |message| message.tenant == Some(0) && message.handling_time == CALL);
    assert!(handlers > 0.3, "{handlers}");
}

#[test]
fn keys_pass_the_busy_and_failing_ones_of_their_own_tenant() {
    let busy = |keys: usize| (0..5_000).map(|index| Message::new(index % keys, CALL)).collect();
    let troubles: [Vec<Message>; 3] = [busy(1), busy(30), failing_keys(200, CALL).collect()];
    for (shards, trouble) in
        [1, 12].into_iter().flat_map(|shards| troubles.clone().map(|trouble| (shards, trouble)))
    {
        let trouble = trouble.into_iter().map(|message| Message { tenant: Some(0), ..message });
        let world = run(Setup { shards, ..setup() }, trouble.chain(traffic(70, |index| message(0, index))));
        let wait = world.longest_wait(SETTLED.start, is_healthy);
        assert!(wait < millis(500), "{wait:?} with {shards} shards");
    }
}

#[test]
fn flood_fills_the_batches_of_other_tenants() {
    for shards in [1, 12] {
        let setup = Setup { shards, concurrency: 1, limits: BATCHES, ..setup() };
        let mut world = world(setup, flood(0, 6_000).chain(quiet_tenants()));
        world.run_until(seconds(5));
        assert!(world.calls[1..].iter().all(|call| call.numbers.len() == BATCHES.messages));
        assert!(world.longest_wait(Duration::ZERO, is_quiet) < seconds(1));
    }
}

#[test]
fn failing_flood_stays_out_of_the_batches_of_other_tenants() {
    let failing = flood(0, 12_000).map(|message| Message { fails_until: Duration::MAX, ..message });
    // The second key of each pair waits in the tenants' lane.
    let pairs = traffic(5, |index| message(QUIET + index, 0))
        .flat_map(|first| [first, Message { key: first.key.map(|key| key + 1), ..first }]);
    let world = run(Setup { concurrency: 2, limits: BATCHES, ..setup() }, failing.chain(pairs));
    let wait = world.longest_wait(seconds(1), is_quiet);
    assert!(wait < seconds(1), "{wait:?}");
    for call in world.calls.iter().filter(|call| call.started_at > seconds(1)) {
        let mut messages = call.numbers.iter().map(|number| &world.messages[*number]);
        assert!(messages.clone().all(is_quiet) || messages.all(|message| message.published_at < seconds(1)));
    }
}

#[test]
fn busy_keys_with_large_messages_leave_other_tenants_their_windows() {
    let large = flood(0, 60).map(|message| Message { size: 100_000, handling_time: millis(250), ..message });
    let quick = flood(1, 6_000).map(|message| Message {
        published_at: seconds(5),
        handling_time: millis(4),
        ..message
    });
    let world = run(Setup { shards: 1, ..setup() }, large.cycle().take(1_000).chain(quick));
    let handlers = world.handlers_used(&(seconds(6)..seconds(7)), |message| message.tenant == Some(1));
    assert!(handlers > 6.0, "{handlers}");
}

#[test]
fn steady_tenant_keeps_up_beside_slow_calls_with_one_handler() {
    let slow = flood(0, 500).map(|message| Message { handling_time: seconds(2), ..message });
    let steady = traffic(3, |index| message(QUIET, index));
    let world = run(Setup { shards: 1, concurrency: 1, ..setup() }, slow.chain(steady));
    let wait = world.longest_wait(SETTLED.start, is_quiet);
    assert!(wait < seconds(5), "{wait:?}");
}
