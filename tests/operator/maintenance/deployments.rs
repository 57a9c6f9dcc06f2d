//! A database belongs to the first deployment that claims it (protocol: "Deployments").

use rsc_protocol::ErrorCode;
use rsc_protocol::instance::{Health, HealthStatus};
use rsc_testkit::{Cli, Daemon, DaemonBuilder, Proxy, RedisSentinel, RedisServer, Response, wait_until};
use serde_json::json;

const CLAIM: &str = "redis-stream:coord:deployment";
const REACHES_OTHER: &str = "Redis users can reach another deployment";

fn coordinator(url: &str, id: &str) -> DaemonBuilder {
    Daemon::builder(&["--redis-url", url]).set("store", "deployment-id", id)
}

fn in_database(redis: &RedisServer, database: u32, id: &str) -> Daemon {
    coordinator(&format!("{}/{database}", redis.url()), id).start()
}

async fn create(daemon: &Daemon, stream: &str) -> Response {
    let request = json!({"requestedBy": "test", "initialShardCount": 1});
    daemon.api().post(&format!("/coord/v1/streams/{stream}"), &request).await
}

async fn health(daemon: &Daemon) -> Health {
    daemon.api().get("/coord/v1/monitoring/health").await.parse()
}

#[tokio::test]
async fn first_stream_beside_a_deployment_in_database_0_is_refused() {
    let redis = RedisServer::start();
    let production = in_database(&redis, 0, "production");
    let staging = in_database(&redis, 1, "staging");
    let cli = Cli::for_daemon(&staging);

    for command in [&["create", "orders", "g"][..], &["create", "orders", "--dry-run"]] {
        let run = cli.run(command).await;
        assert_eq!(run.code, 4, "{run:?}");
        for text in ["REDIS_NOT_ISOLATED", "first delete this deployment's Redis users"] {
            assert!(run.stderr.contains(text), "{text}: {run:?}");
        }
    }
    let report = cli.run(&["health"]).await.expect_success();
    assert!(report.stdout.contains(REACHES_OTHER), "{report:?}");
    create(&production, "orders").await.success();
    assert_eq!(health(&production).await.isolation_problem, None);

    // Production moves to database 2.
    drop(production);
    redis.exec(&["SWAPDB", "0", "2"]);
    let production = in_database(&redis, 2, "production");
    for (daemon, stream) in [(&staging, "orders"), (&production, "mail")] {
        assert_eq!(health(daemon).await.isolation_problem, None);
        create(daemon, stream).await.success();
    }
}

#[tokio::test]
async fn deployment_that_is_in_use_beside_database_0_is_only_warned() {
    let redis = RedisServer::start();
    let staging = in_database(&redis, 1, "staging");
    create(&staging, "orders").await.success();
    let _production = in_database(&redis, 0, "production");

    create(&staging, "mail").await.success();

    let report = health(&staging).await;
    assert_eq!(report.status, HealthStatus::Up);
    assert_eq!(report.isolation_problem.unwrap().title, REACHES_OTHER);
    let cli = Cli::for_daemon(&staging).env("RSC_STORE__DEPLOYMENT_ID", "staging");
    let doctor = cli.run(&["doctor", "--redis-url", &format!("{}/1", redis.url())]).await;
    assert!(doctor.stdout.contains(REACHES_OTHER), "{doctor:?}");
}

#[tokio::test]
async fn own_claim_in_database_0_is_no_other_deployment() {
    let redis = RedisServer::start();
    redis.exec(&["SET", CLAIM, "production"]);
    let moved = in_database(&redis, 2, "production");

    assert_eq!(health(&moved).await.isolation_problem, None);
    create(&moved, "orders").await.success();
}

#[tokio::test]
async fn claim_in_database_0_that_cannot_be_read_refuses_nothing() {
    let redis = RedisServer::start();
    // As on a server that denies database 0, the read gets an error.
    redis.exec(&["HSET", CLAIM, "id", "production"]);
    let staging = in_database(&redis, 1, "staging");

    assert_eq!(health(&staging).await.isolation_problem, None);
    create(&staging, "orders").await.success();
}

#[tokio::test]
async fn database_0_is_checked_through_sentinels() {
    let redis = RedisSentinel::start();
    redis.server(redis.master()).exec(&["SET", CLAIM, "production"]);
    let urls = Vec::from_iter(redis.sentinel_urls().iter().map(|url| format!("{url}/1")));
    let staging = Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &urls.join(","))
        .set("redis", "sentinel-master", redis.name())
        .start();

    create(&staging, "orders").await.expect_error(ErrorCode::RedisNotIsolated);
}

#[tokio::test]
async fn coordinators_of_one_deployment_share_and_restore_their_claim() {
    let redis = RedisServer::start();
    let mut daemons = [(); 2].map(|()| coordinator(&redis.url(), "production").start());
    redis.exec(&["FLUSHALL"]);
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    wait_until("the database is claimed again", async || redis.exists(CLAIM)).await;
    assert!(!daemons.iter_mut().any(Daemon::has_exited));

    // This one may have been there before the claim.
    Daemon::redis(&redis).start().wait_for_log("belongs to another deployment").await;
}

#[tokio::test]
async fn coordinator_exits_when_it_reaches_another_deployment() {
    let redis = RedisServer::start();
    let _production = coordinator(&redis.url(), "production").start();
    let proxy = Proxy::start(redis.port());
    proxy.set_upstream(None);
    let mut staging = coordinator(&proxy.redis_url(), "staging").start();
    proxy.set_upstream(Some(redis.port()));
    assert_eq!(staging.wait_for_exit().code(), Some(1));
    assert!(staging.log().contains("store.deployment-id is \"production\""), "{}", staging.log());
}

#[tokio::test]
async fn maintenance_refuses_another_deployment() {
    let redis = RedisServer::start();
    let production = coordinator(&redis.url(), "production").start();
    let url = redis.url();
    for command in [&["doctor"][..], &["repair", "index"]] {
        for (id, is_refused) in [("production", false), ("staging", true)] {
            let cli = Cli::for_daemon(&production).env("RSC_STORE__DEPLOYMENT_ID", id);
            let output = cli.run(&[command, &["--redis-url", &url]].concat()).await;
            let text = format!("{}{}", output.stdout, output.stderr);
            assert_eq!(text.contains("belongs to another deployment"), is_refused, "{id}: {text}");
        }
    }
}
