//! Thousands of keys in trouble delay no other key, and their statuses stay current.

use rsc_protocol::pending::{KeyState, ShardReport};

use super::*;

#[test]
fn new_owner_knows_the_busy_keys() {
    let deploy_at = 20 * SECOND;
    let busy = (0..200 * 150).map(|index| Message::healthy(index % 200, 50 * MILLISECOND));
    let messages: Vec<Message> = busy.chain(healthy_traffic(ONE_STREAM, 35 * SECOND)).collect();
    for replace_process in [Service::deploy, Service::kill] {
        let mut service =
            Service::start(Options { shards_per_stream: 4, ..Options::default() }, messages.clone());
        service.run_for(deploy_at);
        replace_process(&mut service);
        service.run_for(15 * SECOND);
        let wait = service.longest_healthy_wait(deploy_at);
        assert!(wait < 2 * SECOND, "{wait:?}");
    }
}

struct Scale {
    tenants: usize,
    concurrency: u32,
}

fn check_takeover_of_declined_keys(Scale { tenants, concurrency }: Scale) {
    const KEYS_PER_TENANT: usize = 20;
    let time_to_decline = 20 * MILLISECOND;
    let deploy_at = time_to_decline * (KEYS_PER_TENANT * tenants) as u32 / concurrency + 5 * SECOND;
    let key_of = |tenant: usize, number: usize| (1 + tenant) * FIRST_HEALTHY_KEY + number;
    let declined = (0..tenants * KEYS_PER_TENANT).map(|number| Message {
        end: |_, _| End::Declined(HOUR),
        ..Message::healthy(key_of(number / KEYS_PER_TENANT, number), time_to_decline)
    });
    // The healthy keys belong to the same tenants.
    let healthy = (0..80).map(|index| Message {
        published_at: deploy_at + 200 * MILLISECOND * index as u32,
        ..Message::healthy(key_of(index * 37 % tenants, 20_000 + index), 5 * MILLISECOND)
    });
    let messages: Vec<Message> = declined.chain(healthy).collect();
    for separator in [None, Some(":")] {
        for replace_process in [Service::deploy, Service::kill] {
            let options = Options::with(|settings| {
                settings.concurrency = concurrency;
                settings.tenant_separator = separator.map(str::to_owned);
            });
            let mut service = Service::start(Options { shards_per_stream: 4, ..options }, messages.clone());
            service.run_for(deploy_at);
            // In a rolling deploy, a shard can move again before its owner has called every key.
            for time_until_next in [3 * SECOND, 13 * SECOND] {
                replace_process(&mut service);
                service.run_for(time_until_next);
            }
            let wait = service.longest_healthy_wait(deploy_at);
            println!("separator {separator:?}, {} crashes: healthy keys wait {wait:?}", service.crashes);
            assert!(wait < 2 * SECOND, "{wait:?}");
        }
    }
}

#[test]
fn new_owner_knows_the_declined_keys() {
    check_takeover_of_declined_keys(Scale { tenants: 50, concurrency: 2 });
}

mod long {
    use super::*;

    #[test]
    fn new_owner_knows_twenty_thousand_declined_keys() {
        check_takeover_of_declined_keys(Scale { tenants: 1_000, concurrency: 16 });
    }

    #[test]
    fn other_keys_go_on_beside_a_hundred_thousand_declined_ones() {
        let declined = |key| Message { end: |_, _| End::Declined(HOUR), ..Message::failing(key) };
        let messages = (0..100_000).map(declined).chain(healthy_traffic(ONE_STREAM, 20 * SECOND));
        let mut service = Service::start(Options { shards_per_stream: 4, ..Options::default() }, messages);
        service.run_for(20 * SECOND);
        assert!(service.longest_healthy_wait(15 * SECOND) < 100 * MILLISECOND);
    }
}

#[test]
fn change_of_state_shows_within_five_seconds_beside_thousands_of_failing_keys() {
    const KEYS: usize = 5_000;
    let end = |now, _| if now < 10 * SECOND { End::Failure } else { End::Declined(HOUR) };
    let changing = (0..KEYS).map(|key| {
        if key % 50 == 0 { Message { end, ..Message::failing(key) } } else { Message::failing(key) }
    });
    let options = Options::with(|settings| settings.max_retry_delay = 4 * SECOND);
    let mut service = Service::start(options, changing);
    service.run_for(19 * SECOND);
    for key in 0..KEYS {
        let row = service.shards[0].listed(key).unwrap();
        if key % 50 == 0 {
            assert_eq!(row.state, KeyState::Delayed, "{key}");
        } else {
            let older_attempts =
                service.starts[key].iter().filter(|start| **start + 5 * SECOND < service.now);
            assert!(row.attempts >= older_attempts.count() as u64, "{row:?}");
        }
    }
}

#[test]
fn retries_beyond_the_memory_share_their_fetches_and_keep_the_handlers_working() {
    const KEYS: usize = 5_000;
    let end = |_, deliveries| if deliveries == 1 { End::Failure } else { End::Success };
    let mut options = Options::with(|settings| settings.max_buffer_bytes = 2 << 20);
    options.shards_per_stream = 4;
    let mut service = Service::start(options, (0..KEYS).map(|key| Message { end, ..Message::failing(key) }));
    service.run_until(|service| service.shards.iter().all(|shard| shard.acknowledged.len() == KEYS / 4));
    let fetches: usize = service.shards.iter().map(|shard| shard.claims).sum();
    assert!(fetches < KEYS / 15, "{fetches} fetches in {:?}", service.now);
    assert!(service.now < 1_100 * MILLISECOND, "{:?}", service.now);
}

#[test]
fn hundreds_of_prime_suspects_end_one_after_another_beside_other_keys() {
    const JOBS: usize = 300;
    let jobs = (0..JOBS).map(|key| Message::healthy(key, 2 * SECOND));
    let options = Options::with(|settings| settings.concurrency = 320);
    let mut service = Service::start(options, jobs.chain(healthy_traffic(ONE_STREAM, 700 * SECOND)));
    for attempts in 1..=3 {
        service.run_until(|service| service.starts[..JOBS].iter().all(|starts| starts.len() >= attempts));
        service.kill();
    }
    let restarted_at = service.now;
    service.run_until(|service| service.shards[0].acknowledged.range(..JOBS).count() == JOBS);
    let mut last_starts: Vec<Duration> = service.starts[..JOBS].iter().map(|starts| starts[3]).collect();
    last_starts.sort_unstable();
    assert!(last_starts.windows(2).all(|pair| (2_000..2_100).contains(&(pair[1] - pair[0]).as_millis())));
    assert!(service.longest_healthy_wait(restarted_at) < SECOND);
}

#[test]
fn handlers_that_are_kept_from_a_tenant_are_not_reported_as_idle() {
    let options = Options::with(|settings| settings.tenant_separator = Some(":".to_owned()));
    let mut service = Service::start(options, (0..100).map(|key| Message::healthy(key, 10 * SECOND)));
    service.run_for(5 * SECOND);
    assert_eq!(service.starts.iter().flatten().count(), 12);
    let report = ShardReport::decode(service.shards[0].report.as_bytes()).unwrap();
    assert!(report.queued_id.is_some() && !report.has_idle_handlers);
}

#[test]
fn new_owner_passes_a_flood_and_lists_its_declined_key() {
    let declined = Message { end: |_, _| End::Declined(HOUR), ..Message::failing(KEY) };
    let flood = (1..3_000).cycle().take(6_000).map(|key| Message::healthy(key, 100 * MILLISECOND));
    let messages: Vec<Message> =
        [declined].into_iter().chain(flood).chain(healthy_traffic(ONE_STREAM, 10 * SECOND)).collect();
    for replace_process in [Service::deploy, Service::kill] {
        let options = Options::with(|settings| settings.tenant_separator = Some(":".to_owned()));
        let mut service = Service::start(Options { shards_per_stream: 4, ..options }, messages.clone());
        service.run_for(3 * SECOND);
        replace_process(&mut service);
        service.run_for(7 * SECOND);
        let wait = service.longest_healthy_wait(Duration::ZERO);
        assert!(wait < SECOND, "{wait:?}");
        assert_eq!(service.shards[0].listed(KEY).unwrap().state, KeyState::Delayed);
    }
}
