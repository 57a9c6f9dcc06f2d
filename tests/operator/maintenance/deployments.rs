//! A database belongs to the first deployment that claims it (protocol: "Deployments").

use rsc_testkit::{Cli, Daemon, DaemonBuilder, Proxy, RedisServer, wait_until};

const CLAIM: &str = "redis-stream:coord:deployment";

fn coordinator(url: &str, id: &str) -> DaemonBuilder {
    Daemon::builder(&["--redis-url", url]).set("store", "deployment-id", id)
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
