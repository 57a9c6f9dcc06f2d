//! Connection settings from environment variables.

use std::process::{Command, Stdio};

use rsc_testkit::{Daemon, RedisSentinel, Stream};
use serde_json::json;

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

#[tokio::test]
async fn the_token_goes_only_to_the_coordinators_of_the_environment() {
    let fixture = Fixture::new(1).await;
    let users = "[[security.users]]\nusername = 'root'\npassword = 'pw'\nroles = ['ADMIN']\n";
    let daemon = Daemon::redis(&fixture.redis).secure(users).start();
    let login = json!({ "username": "root", "password": "pw" });
    let session = daemon.api().post("/coord/v1/auth/login", &login).await.success();
    let no_sessions = tempfile::tempdir().unwrap();
    for arguments in ["produce orders --count 1", "groups"] {
        for (listed, is_sent) in [(daemon.url().as_str(), true), ("", true), ("http://elsewhere", false)] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
            command.args(arguments.split(' ')).args(["--coordinator", &daemon.url()]);
            command.env("RSC_COORDINATOR", listed).env("RSC_TOKEN", session["accessToken"].as_str().unwrap());
            command.env("RSC_REDIS_URL", fixture.redis.url()).env("XDG_CONFIG_HOME", no_sessions.path());
            let (code, stderr) = finish(spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))).await;
            let outcome = (code == Some(0), stderr.contains("UNAUTHORIZED"));
            assert_eq!(outcome, (is_sent, !is_sent), "{arguments} beside {listed:?}: {stderr}");
        }
    }
}
