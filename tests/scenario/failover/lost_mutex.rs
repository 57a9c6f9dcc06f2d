//! A coordinator loses the group mutex during a transaction. Its late commit must be rejected and
//! retried.

use std::assert_matches;
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatResponse, Status};
use rsc_testkit::{
    Api, DEADLINE, Daemon, DaemonBuilder, Member, Observer, Proxy, RedisServer, heartbeat_until_stable,
    wait_until,
};
use tokio::task::JoinHandle;

/// Uses long leases and a short mutex TTL.
fn configure(builder: DaemonBuilder) -> DaemonBuilder {
    builder
        .long_lease()
        .set("coordination", "mutex-ttl", "1s")
        .set("coordination", "mutex-acquire-timeout", "5s")
        .set("redis", "connect-timeout", "900ms")
        .set("redis", "command-timeout", "900ms")
}

/// A group with two members and two coordinators, each behind its own Redis proxy.
struct Fixture {
    redis: RedisServer,
    proxies: [Proxy; 2],
    daemons: [Daemon; 2],
    group: GroupKey,
    members: Vec<Member>,
    observer: Observer,
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let proxies = [Proxy::start(redis.port()), Proxy::start(redis.port())];
        // The tests count script calls, so the lag sampler and the fence check must make none.
        let daemon = |proxy: &Proxy| Daemon::builder(&["--redis-url", &proxy.redis_url()]);
        let start = |proxy: &Proxy| {
            let quiet = configure(daemon(proxy)).set("lag", "sample-interval", "0s");
            quiet.set("coordination", "index-refresh-interval", "1h").start()
        };
        let daemons = proxies.each_ref().map(start);
        let api = daemons[0].api();
        let group = api.create_stream("orders", 12).await;
        let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
        heartbeat_until_stable(&api, &group, &mut members).await;
        // Load the group on both coordinators, so that their next Redis command belongs to a
        // heartbeat.
        for member in &mut members {
            member.connect_to(&daemons[1].api());
            assert_eq!(member.heartbeat().await.status, Status::Ok);
        }
        let observer = Observer::start(&redis, &group).await;
        Fixture { redis, proxies, daemons, group, members, observer }
    }

    fn keys(&self) -> [String; 3] {
        let keys = Keys::default();
        [keys.metadata(&self.group), keys.history(&self.group), keys.mutex(&self.group)]
    }

    /// Joins in the background through the given coordinator, retrying the same request until it
    /// succeeds.
    fn join(&self, through: usize, id: &str) -> JoinHandle<Member> {
        let (api, group) = (self.daemons[through].api(), self.group.clone());
        let mut member = Member::new(&api, &group, id);
        let request = member.request();
        tokio::spawn(async move {
            let sent_at = Instant::now();
            while sent_at.elapsed() < DEADLINE {
                let http = api.try_heartbeat(&group, &request).await;
                if http.status == StatusCode::OK {
                    let response: HeartbeatResponse = http.parse();
                    assert_matches!(response.status, Status::Ok | Status::Retry);
                    if response.status == Status::Ok {
                        member.apply(&response);
                        return member;
                    }
                } else {
                    http.expect_error(ErrorCode::RedisUnavailable);
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            panic!("{} could not join", request.member_id);
        })
    }

    /// Dumps the metadata and the history.
    async fn stored(&self) -> [Option<Vec<u8>>; 2] {
        let [metadata, history, _] = self.keys();
        [self.redis.dump(&metadata).await, self.redis.dump(&history).await]
    }

    /// Returns the mutex's value, unless its deadline has passed.
    async fn mutex(&self) -> Option<String> {
        let value: Option<String> = self.redis.command(&["GET", &self.keys()[2]]).await;
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
        let deadline = |value: &str| value.rsplit_once(" until ")?.1.parse::<u128>().ok();
        value.filter(|value| deadline(value).is_none_or(|deadline| deadline >= now))
    }

    /// Asserts that the group stabilizes and that its history contains each join exactly once.
    async fn expect_settled(mut self, joined: Vec<Member>) {
        let joins = joined.len();
        self.members.extend(joined);
        heartbeat_until_stable(&self.daemons[0].api(), &self.group, &mut self.members).await;
        let live = self.daemons[1].api().group(&self.group).await.live_members;
        assert_eq!(live, self.members.len());
        let observed = self.observer.stop().await;
        assert_eq!(observed.replay.count("MEMBER_JOINED"), joins, "each once: {observed:?}");
        assert!(observed.replay.forced_removals().is_empty(), "{observed:?}");
    }
}

/// Counts the transactions retried after a conflict or an unknown outcome.
async fn retry_count(api: &Api, group: &GroupKey) -> u64 {
    let actor = api.actor_status(group).await;
    ["conflicts", "unknownOutcomes"].iter().map(|count| actor[count].as_u64().unwrap()).sum()
}

/// The point in a transaction at which the coordinator is paused.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PausePoint {
    /// The mutex is acquired, but the reply has not been read.
    BeforeLoad,
    /// The commit is in flight.
    DuringCommit,
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_coordinator_does_not_overwrite_newer_commit() {
    let fixture = Fixture::new().await;
    let [_, history, mutex] = fixture.keys();
    let mut joined = Vec::new();
    for (round, at) in [PausePoint::BeforeLoad, PausePoint::DuringCommit].into_iter().enumerate() {
        let (late, quick) = (["late0", "late1"][round], ["quick0", "quick1"][round]);
        let retries_before = retry_count(&fixture.daemons[0].api(), &fixture.group).await;
        // Only the commit script uses the history key.
        let pattern = if at == PausePoint::BeforeLoad { &mutex } else { &history };
        let mut delayed = fixture.proxies[0].delay_next(pattern);
        let response = fixture.join(0, late);
        let in_flight = loop {
            delayed.reached().await;
            fixture.daemons[0].pause();
            if at == PausePoint::DuringCommit {
                break Some(delayed);
            }
            let run_before = fixture.redis.call_count("evalsha");
            delayed.release();
            wait_until("the script runs", async || fixture.redis.call_count("evalsha") > run_before).await;
            if fixture.mutex().await.is_some() {
                break None;
            }
            // The script belonged to a tick or a permission check, so try the next one.
            delayed = fixture.proxies[0].delay_next(pattern);
            fixture.daemons[0].resume();
        };
        wait_until("the mutex expires", async || fixture.mutex().await.is_none()).await;
        joined.push(fixture.join(1, quick).await.unwrap());
        let stored = fixture.stored().await;
        if let Some(delayed) = in_flight {
            let run_before = fixture.redis.call_count("evalsha");
            delayed.release();
            wait_until("the commit reaches Redis", async || fixture.redis.call_count("evalsha") > run_before)
                .await;
            assert!(fixture.stored().await == stored, "a late commit was written");
        }
        assert!(!response.is_finished());
        fixture.daemons[0].resume();
        joined.push(response.await.unwrap());
        if at == PausePoint::DuringCommit {
            assert!(retry_count(&fixture.daemons[0].api(), &fixture.group).await > retries_before);
        }
    }
    fixture.expect_settled(joined).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_commit_after_losing_mutex() {
    let fixture = Fixture::new().await;
    let [_, history, mutex] = fixture.keys();
    // The last mutex has no TTL, so the coordinator must add one.
    let takeovers: [&[&str]; 3] =
        [&["DEL", &mutex], &["SET", &mutex, "other:1", "PX", "600"], &["SET", &mutex, "other:2"]];
    let mut joined = Vec::new();
    for (takeover, id) in takeovers.into_iter().zip(["c", "d", "e"]) {
        let retries_before = retry_count(&fixture.daemons[0].api(), &fixture.group).await;
        let mut delayed = fixture.proxies[0].delay_next(&history);
        let response = fixture.join(0, id);
        delayed.reached().await;
        let stored = fixture.stored().await;
        fixture.redis.command::<()>(takeover).await;
        let run_before = fixture.redis.call_count("evalsha");
        delayed.release();
        wait_until("the commit reaches Redis", async || fixture.redis.call_count("evalsha") > run_before)
            .await;
        let then = fixture.stored().await;
        if fixture.mutex().await.is_some_and(|holder| holder.starts_with("other")) {
            assert!(then == stored, "committed without holding the mutex");
        }
        joined.push(response.await.unwrap());
        assert!(retry_count(&fixture.daemons[0].api(), &fixture.group).await > retries_before);
    }
    fixture.expect_settled(joined).await;
}

/// Deleting the mutex lets both coordinators start a transaction. Both commit orders are tested.
#[tokio::test(flavor = "multi_thread")]
async fn serializes_concurrent_transactions() {
    let fixture = Fixture::new().await;
    let [_, history, mutex] = fixture.keys();
    let mut joined = Vec::new();
    for (round, first) in [0, 1].into_iter().enumerate() {
        let ids = [["one0", "two0"], ["one1", "two1"]][round];
        let mut delayed = fixture.proxies[0].delay_next(&history);
        let mut responses = vec![Some(fixture.join(0, ids[0]))];
        delayed.reached().await;
        fixture.redis.command::<()>(&["DEL", &mutex]).await;
        let mut second_commit = fixture.proxies[1].delay_next(&history);
        responses.push(Some(fixture.join(1, ids[1])));
        second_commit.reached().await;
        let mut commits = [Some(delayed), Some(second_commit)];
        for index in [first, 1 - first] {
            let run_before = fixture.redis.call_count("evalsha");
            commits[index].take().into_iter().for_each(rsc_testkit::Interception::release);
            wait_until("the commit reaches Redis", async || fixture.redis.call_count("evalsha") > run_before)
                .await;
        }
        for response in responses.into_iter().flatten() {
            joined.push(response.await.unwrap());
        }
    }
    fixture.expect_settled(joined).await;
}
