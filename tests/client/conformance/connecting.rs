//! The scenarios of the connection settings, whose rules are in `rsc_client::connection`.

use rsc_testkit::Daemon;
use serde_json::{Value, json};

use super::Fixture;
use super::operating::{message, publish};
use super::worker::{Language, Worker};

/// Returns whether `worker` publishes with these options, or else its error's class.
async fn try_publish(worker: &Worker, options: Value) -> Result<(), Value> {
    let reply = worker.ask(publish(options, message("a", 0))).await;
    if reply.is_array() { Ok(()) } else { Err(reply["class"].clone()) }
}

/// Asserts that `worker` refuses to publish, and names `setting` in any language's spelling.
async fn assert_refused(worker: &Worker, options: Value, setting: &str) {
    assert_eq!(try_publish(worker, options).await, Err("ConfigError".into()), "{setting}");
    let error = worker.error().unwrap();
    let (named, _problem) = error.split_once(": ").unwrap();
    let letters = |name: &str| name.to_lowercase().replace('_', "");
    assert!(letters(named).ends_with(&letters(setting)) && !named.contains(' '), "{setting}: {error}");
    assert_eq!(named.starts_with("RSC_"), setting.starts_with("RSC_"), "{error}");
}

pub(super) async fn secrets_of_the_environment_go_only_to_its_addresses(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let secured = Daemon::redis(&fixture.redis)
        .secure("[[security.users]]\nusername = 'app'\npassword = 'pw'\nroles = ['ADMIN']\n")
        .start();
    let (coordinator, redis) = (secured.url(), fixture.redis.url());
    // The coordinator needs its password, and Redis rejects its own.
    let variables = [
        ("RSC_COORDINATOR", coordinator.as_str()),
        ("RSC_USER", "app"),
        ("RSC_PASSWORD", "pw"),
        ("RSC_REDIS_URL", &redis),
        ("RSC_REDIS_USERNAME", "app"),
        ("RSC_REDIS_PASSWORD", "secret"),
    ];
    let worker = Worker::start(language, &variables);
    assert_eq!(try_publish(&worker, json!({ "redis": redis })).await, Ok(()));
    assert_eq!(try_publish(&worker, json!({})).await, Err("StartError".into()));
    assert!(worker.error().unwrap().contains("check RSC_REDIS_USERNAME and RSC_REDIS_PASSWORD"));
    let both = json!({ "coordinator": coordinator, "redis": redis });
    assert_eq!(try_publish(&worker, both).await, Err("AuthenticationError".into()));
}

pub(super) async fn tls_setting_is_refused_beside_plain_addresses(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let (coordinator, redis) = (fixture.daemon.url(), fixture.redis.url());
    let variables = [
        ("RSC_COORDINATOR", coordinator.as_str()),
        ("RSC_COORDINATOR_CA_FILE", "ca.pem"),
        ("RSC_REDIS_URL", &redis),
        ("RSC_REDIS_CA_FILE", "ca.pem"),
    ];
    let worker = Worker::start(language, &variables);
    assert_refused(&worker, json!({ "coordinator": coordinator }), "RSC_REDIS_CA_FILE").await;
    assert_refused(&worker, json!({ "redis": redis }), "RSC_COORDINATOR_CA_FILE").await;
    let own_ca = json!({ "coordinator": coordinator, "redis": redis, "coordinatorCaFile": "ca.pem" });
    assert_refused(&worker, own_ca, "coordinatorCaFile").await;
    assert_eq!(fixture.redis.query::<u64>(&["XLEN", "orders:0"]), 0);
    // The variables belong to the addresses that these options override.
    assert_eq!(try_publish(&worker, json!({ "coordinator": coordinator, "redis": redis })).await, Ok(()));
}

/// Each option has a value that is refused, which shows that the option has reached the Rust client.
pub(super) async fn every_library_has_the_same_redis_options(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let worker = fixture.worker();
    let with = |name: &str, value: Value| json!({ "redis": { "urls": fixture.redis.url(), name: value } });
    for (name, value, setting) in [
        ("username", json!("app"), "username"),
        ("passwordFile", json!("/nowhere"), "passwordFile"),
        ("caFile", json!("ca.pem"), "caFile"),
        ("serverName", json!("redis"), "serverName"),
        ("tlsInsecure", json!(true), "insecure"),
        ("nodeMappings", json!({ "no-port": "redis:6379" }), "nodeMappings"),
        ("connectTimeout", json!(0), "connectTimeout"),
    ] {
        assert_refused(&worker, with(name, value), setting).await;
    }
    assert_eq!(try_publish(&worker, with("database", json!(1))).await, Err("RejectedError".into()));
    assert!(worker.error().unwrap().contains("the client uses database 1"));
}
