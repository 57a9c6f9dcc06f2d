//! Connection settings from environment variables.

use std::process::{Command, Stdio};

use rsc_client::consumer::ConsumerBuilder;
use rsc_client::producer::ProducerBuilder;
use rsc_testkit::{Daemon, RedisSentinel, Stream, wait_until};

use super::fixture::{Fixture, finish, spawn};

#[tokio::test]
async fn the_same_variables_connect_every_command_to_sentinel() {
    let redis = RedisSentinel::start();
    let urls = redis.sentinel_urls().join(",");
    let variables = [
        ("RSC_REDIS_URL", urls.as_str()),
        ("RSC_REDIS_MODE", "sentinel"),
        ("RSC_REDIS_SENTINEL_MASTER", redis.name()),
    ];
    let mut daemon = Daemon::builder(&[]).long_lease();
    for (name, value) in variables {
        daemon = daemon.env(name, value);
    }
    let daemon = daemon.start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;

    for arguments in ["produce orders --count 1", "consume orders g --discard --count 1", "backup -"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(arguments.split(' ')).envs(variables).env("RSC_COORDINATOR", daemon.url());
        let (code, stderr) = finish(spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))).await;
        assert_eq!(code, Some(0), "{arguments}: {stderr}");
    }
}

#[tokio::test]
async fn the_password_goes_only_to_the_url_of_the_environment() {
    let fixture = Fixture::new(1).await;
    // Redis rejects the login, so the command fails exactly if it sends the password.
    for (url, expected_code) in [("redis://elsewhere".to_owned(), 0), (fixture.redis.url(), 2)] {
        let mut command = fixture.command("produce", &["--count", "1"]);
        command
            .env("RSC_REDIS_URL", url)
            .env("RSC_REDIS_USERNAME", "app")
            .env("RSC_REDIS_PASSWORD", "secret");
        let (code, stderr) = finish(spawn(&mut command)).await;
        assert_eq!(code, Some(expected_code), "{stderr}");
    }
}

/// Runs itself in a child process, because a test cannot safely change its own environment.
#[tokio::test]
async fn builders_read_the_environment() {
    const IS_CHILD: &str = "RSC_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        let producer = ProducerBuilder::from_env().unwrap().stream("orders").start().await.unwrap();
        let consumer = ConsumerBuilder::from_env().unwrap().stream("orders").group("g");
        let receiver = consumer.subscribe().await.unwrap();
        wait_until("a message is published", async || producer.publish("key", &1).await.is_ok()).await;
        receiver.receive(1).await.unwrap();
        return;
    }
    let fixture = Fixture::new(1).await;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["builders_read_the_environment", "--nocapture"]).env(IS_CHILD, "1");
    command.env("RSC_COORDINATOR", fixture.daemon.url()).env("RSC_REDIS_URL", fixture.redis.url());
    let (code, stderr) = finish(spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await > 0);
}
