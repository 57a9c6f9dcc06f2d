//! Scenarios of an instance that loses its mutex within its critical section: it stands still there, the mutex is taken away
//! by hand, another instance is in there too. What it commits late is not written, and nothing is lost (protocol 2).

use std::time::{Duration, Instant};

use crate::support::{
    Api, DEADLINE, Daemon, DaemonBuilder, Member, Observer, Proxy, RedisServer, heartbeat_until_stable,
    monitoring_path, wait_until,
};
use reqwest::StatusCode;
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatResponse, Status};
use tokio::task::JoinHandle;

/// Nobody expires, and a mutex is soon over.
fn configure(builder: DaemonBuilder) -> DaemonBuilder {
    builder
        .long_lease()
        .set("coordination", "mutex-ttl", "1s")
        .set("coordination", "mutex-acquire-timeout", "5s")
        .set("redis", "connect-timeout", "900ms")
        .set("redis", "command-timeout", "900ms")
}

/// A group with two members, and two coordinators, each with a proxy before its Redis.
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
        let proxies = [Proxy::start(redis.port()).await, Proxy::start(redis.port()).await];
        let start = |proxy: &Proxy| configure(Daemon::builder(&["--redis-url", &proxy.redis_url()])).start();
        // The proxies run on this thread, too.
        let daemons = tokio::task::block_in_place(|| [start(&proxies[0]), start(&proxies[1])]);
        let api = daemons[0].api();
        let group = api.create_stream("orders", 12).await;
        let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
        heartbeat_until_stable(&api, &group, &mut members).await;
        // Both know the group, so that what either does next is a section of a heartbeat.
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

    /// Somebody joins through one of the two, and the answer is still to come. Refusals are not the end: the request is
    /// sent again as it was.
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
                    assert!(matches!(response.status, Status::Ok | Status::Retry), "{response:?}");
                    if response.status == Status::Ok {
                        member.apply(&request, &response);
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

    /// Record and history as they are.
    async fn stored(&self) -> [Option<Vec<u8>>; 2] {
        let [metadata, history, _] = self.keys();
        [self.redis.dump(&metadata).await, self.redis.dump(&history).await]
    }

    async fn mutex(&self) -> Option<String> {
        self.redis.command(&["GET", &self.keys()[2]]).await
    }

    /// How many scripts Redis has run.
    async fn scripts_run(&self) -> u64 {
        let stats: String = self.redis.command(&["INFO", "commandstats"]).await;
        let calls = |line: &str| line.strip_prefix("cmdstat_evalsha:calls=")?.split(',').next()?.parse().ok();
        stats.lines().find_map(calls).unwrap_or(0)
    }

    /// Everybody is there, the shards are spread, and the record has come about without a gap.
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

/// How often it has decided on a batch again, since the state had moved or an answer was lost.
async fn retry_count(api: &Api, group: &GroupKey) -> u64 {
    let actor = api.get(&format!("{}/actor", monitoring_path(group))).await.success();
    ["conflicts", "unknownOutcomes"].iter().map(|count| actor[count].as_u64().unwrap()).sum()
}

/// Where in its section an instance stands still.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PausePoint {
    /// It holds the mutex, and has not seen yet what is stored.
    BeforeLoad,
    /// It has decided, and its commit is on the way.
    DuringCommit,
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_that_stood_still_in_its_section_writes_nothing_over_what_the_other_has_done() {
    let fixture = Fixture::new().await;
    let [_, history, mutex] = fixture.keys();
    let mut joined = Vec::new();
    for (round, at) in [PausePoint::BeforeLoad, PausePoint::DuringCommit].into_iter().enumerate() {
        let (late, quick) = (["late0", "late1"][round], ["quick0", "quick1"][round]);
        let retries_before = retry_count(&fixture.daemons[0].api(), &fixture.group).await;
        // A commit is the only one of the two that names the history.
        let pattern = if at == PausePoint::BeforeLoad { &mutex } else { &history };
        let mut delayed = fixture.proxies[0].delay_next(pattern);
        let response = fixture.join(0, late);
        delayed.reached().await;
        fixture.daemons[0].pause();
        let mut in_flight = Some(delayed);
        if at == PausePoint::BeforeLoad {
            in_flight.take().into_iter().for_each(crate::support::Interception::release);
            wait_until("it holds the mutex", async || fixture.mutex().await.is_some()).await;
        }
        wait_until("its mutex is over", async || fixture.mutex().await.is_none()).await;
        joined.push(fixture.join(1, quick).await.unwrap());
        let stored = fixture.stored().await;
        if let Some(delayed) = in_flight {
            let run_before = fixture.scripts_run().await;
            delayed.release();
            wait_until("its commit has come to redis", async || fixture.scripts_run().await > run_before)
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
async fn a_mutex_that_is_taken_away_between_enter_and_commit_costs_no_transition() {
    let fixture = Fixture::new().await;
    let [_, history, mutex] = fixture.keys();
    // The last one without an end: it gets one.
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
        let run_before = fixture.scripts_run().await;
        delayed.release();
        wait_until("its commit has come to redis", async || fixture.scripts_run().await > run_before).await;
        let then = fixture.stored().await;
        // Somebody works in there, as far as anybody can tell.
        if fixture.mutex().await.is_some_and(|holder| holder.starts_with("other")) {
            assert!(then == stored, "written under another's mutex");
        }
        joined.push(response.await.unwrap());
        assert!(retry_count(&fixture.daemons[0].api(), &fixture.group).await > retries_before);
    }
    fixture.expect_settled(joined).await;
}

/// The mutex was deleted while one was in the section, so that the other came in: whoever commits first, it is one.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_in_the_section_at_once_one_commits_and_the_other_decides_anew() {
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
            let run_before = fixture.scripts_run().await;
            commits[index].take().into_iter().for_each(crate::support::Interception::release);
            wait_until("the commit has come to redis", async || fixture.scripts_run().await > run_before)
                .await;
        }
        for response in responses.into_iter().flatten() {
            joined.push(response.await.unwrap());
        }
    }
    fixture.expect_settled(joined).await;
}
