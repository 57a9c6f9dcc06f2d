//! Token renewal in the library's consumer and producer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rsc_client::Credentials;
use rsc_client::consumer::Consumer;
use rsc_client::producer::Producer;
use rsc_testkit::{Daemon, DaemonBuilder, Proxy, RedisServer, Stream, wait_until};
use serde_json::json;

use crate::support::{EventLog, consumer_builder_at, recording_handler, wait_for_heartbeats};

const USERS: &str = "[security]\n\
                     users = [{ username = 'app', password = 'pw', roles = ['MEMBER'] }]\n";

/// A coordinator behind a proxy, with the stream `orders` and its group `g`.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    proxy: Proxy,
    log: EventLog,
}

fn coordinator(redis: &RedisServer) -> DaemonBuilder {
    Daemon::redis(redis).long_lease().short_routing_ttl()
}

impl Fixture {
    async fn new(token_ttl: &str) -> Self {
        let redis = RedisServer::start();
        let setup = coordinator(&redis).start();
        Stream::create(&setup.api(), "orders", 1, &["g"]).await;
        let daemon = coordinator(&redis).secure(USERS).set("security", "token-ttl", token_ttl).start();
        Fixture { proxy: Proxy::start(daemon.port()), redis, daemon, log: EventLog::default() }
    }

    /// Replaces the coordinator with one that has another secret, which invalidates all tokens.
    fn restart(&mut self) {
        self.daemon = coordinator(&self.redis).secure(USERS).start();
        self.proxy.set_upstream(Some(self.daemon.port()));
    }

    async fn start(&self, credentials: Credentials) -> (Consumer, Producer) {
        let consumer = consumer_builder_at(self.proxy.http_url(), &self.redis, &self.log, "c");
        let consumer = consumer.credentials(credentials.clone()).start(recording_handler(&self.log));
        let consumer = consumer.await.unwrap();
        let producer = Producer::builder().coordinator(self.proxy.http_url()).redis(self.redis.url());
        let producer = producer.stream("orders").group("g").credentials(credentials).start().await.unwrap();
        wait_until("the shard is assigned", async || consumer.owned_shards() == [0]).await;
        (consumer, producer)
    }

    /// Asserts that both clients reach the coordinator, and that the consumer never lost its shard.
    async fn assert_working(&self, (consumer, producer): &(Consumer, Producer)) {
        wait_for_heartbeats(consumer, 2).await;
        wait_until("routing is refreshed", async || producer.health().last_refresh_error.is_none()).await;
        let delivered = self.log.numbers().len();
        producer.publish_fields("key", [("number", "1")]).await.unwrap();
        self.log.wait_for_messages(delivered + 1).await;
        assert_eq!(self.log.shard_events(), ["+0"]);
    }

    async fn log_in(&self, password: &str) -> rsc_testkit::Response {
        self.daemon
            .api()
            .post("/coord/v1/auth/login", &json!({"username": "app", "password": password}))
            .await
    }

    /// Counts the requests whose log line contains `text`.
    fn requests(&self, text: &str) -> usize {
        self.daemon.log().matches(text).count()
    }
}

#[tokio::test]
async fn renews_token_before_expiry_from_blocked_address() {
    let fixture = Fixture::new("3s").await;
    let clients = fixture.start(Credentials::login("app", "pw")).await;
    while fixture.log_in("guess").await.status != 429 {}
    // New connections are not exempt from the limit.
    fixture.proxy.set_upstream(Some(fixture.daemon.port()));
    wait_until("the first tokens have expired", async || fixture.requests("/login\" status=200") >= 10).await;
    fixture.assert_working(&clients).await;
    assert_eq!(fixture.requests("token expired") + fixture.requests("/heartbeat\" status=4"), 0);
    assert_eq!(fixture.requests("/login\" status=429"), 1);
}

#[tokio::test]
async fn survives_outage_during_renewal() {
    let fixture = Fixture::new("2s").await;
    let clients = fixture.start(Credentials::login("app", "pw")).await;
    let later = fixture.log_in("pw").await.success()["accessToken"].clone();
    fixture.proxy.set_upstream(None);
    wait_until("the tokens have expired", async || {
        let api = fixture.daemon.api();
        let request = api.request(reqwest::Method::GET, "/coord/v1/streams/orders/groups/g/producer-routing");
        api.send(request.bearer_auth(later.as_str().unwrap())).await.status == 401
    })
    .await;
    fixture.proxy.set_upstream(Some(fixture.daemon.port()));
    fixture.assert_working(&clients).await;
}

#[tokio::test]
async fn logs_in_again_after_rejection() {
    let mut fixture = Fixture::new("1h").await;
    let clients = fixture.start(Credentials::login("app", "pw")).await;
    fixture.restart();
    wait_until("both log in", async || fixture.requests("/login\" status=200") == 2).await;
    fixture.assert_working(&clients).await;
}

#[tokio::test]
async fn rereads_token_file_after_rejection() {
    let mut fixture = Fixture::new("1h").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let write_token = async |fixture: &Fixture| {
        let token = fixture.log_in("pw").await.success()["accessToken"].clone();
        std::fs::write(file.path(), format!("{}\n", token.as_str().unwrap())).unwrap();
    };
    write_token(&fixture).await;
    let clients = fixture.start(Credentials::token_file(file.path())).await;
    fixture.restart();
    wait_until("the old token is rejected", async || fixture.requests("/heartbeat\" status=401") >= 2).await;
    write_token(&fixture).await;
    fixture.assert_working(&clients).await;
}

#[tokio::test]
async fn retries_failing_provider() {
    let fixture = Fixture::new("1h").await;
    let token = fixture.log_in("pw").await.success()["accessToken"].as_str().unwrap().to_owned();
    let calls = Arc::new(AtomicUsize::new(0));
    let provider = Credentials::provider(move || {
        std::future::ready(match calls.fetch_add(1, Ordering::Relaxed) {
            0 => Err("the vault is sealed"),
            1 => panic!("the provider has a bug"),
            2 => Ok("not a token".to_owned()),
            _ => Ok(token.clone()),
        })
    });
    let clients = fixture.start(provider).await;
    fixture.assert_working(&clients).await;
}
