//! Reloading `security.users` in a running coordinator.

use std::fs;

use reqwest::{Method, StatusCode};
use rsc_testkit::{Api, Daemon};
use serde_json::json;

const GROUPS: &str = "/coord/v1/monitoring/groups";

fn user(name: &str, password: &str, role: &str) -> String {
    format!("[[security.users]]\nusername = '{name}'\npassword = '{password}'\nroles = ['{role}']\n")
}

async fn log_in(api: &Api, name: &str) -> String {
    let login = api.post("/coord/v1/auth/login", &json!({"username": name, "password": "old"})).await;
    login.success()["accessToken"].as_str().unwrap().to_owned()
}

async fn status_with_token(api: &Api, token: &str) -> StatusCode {
    api.send(api.request(Method::GET, GROUPS).bearer_auth(token)).await.status
}

async fn status_with_password(daemon: &Daemon, name: &str, password: &str) -> StatusCode {
    daemon.api().with_basic_auth(name, password).get(GROUPS).await.status
}

#[tokio::test]
async fn changed_users_lose_their_access_and_others_keep_it() {
    let names = ["kept", "removed", "rotated", "demoted"];
    let daemon = Daemon::memory().secure(&names.map(|name| user(name, "old", "READ")).concat()).start();
    let api = daemon.api();
    let mut tokens = Vec::new();
    for name in names {
        let token = log_in(&api, name).await;
        assert_eq!(status_with_token(&api, &token).await, StatusCode::OK, "{name}");
        tokens.push(token);
    }

    // Kubernetes replaces a symbolic link.
    let users = [
        user("kept", "old", "READ"),
        user("rotated", "new", "READ"),
        user("demoted", "old", "MEMBER"),
        user("added", "new", "ADMIN"),
    ];
    let target = daemon.config_file().with_extension("new");
    let link = daemon.config_file().with_extension("link");
    fs::write(&target, users.concat()).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    fs::rename(&link, daemon.config_file()).unwrap();
    let log = daemon.wait_for_log("reloaded").await;
    assert!(!log.contains("need a restart"), "{log}");

    let kept_token = tokens.remove(0);
    let refusals = [StatusCode::UNAUTHORIZED, StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];
    for ((name, token), refusal) in names[1..].iter().zip(tokens).zip(refusals) {
        assert_eq!(status_with_token(&api, &token).await, refusal, "{name}");
        assert_eq!(status_with_password(&daemon, name, "old").await, refusal, "{name}");
    }
    assert_eq!(status_with_password(&daemon, "rotated", "new").await, StatusCode::OK);
    assert_eq!(status_with_token(&api, &kept_token).await, StatusCode::OK);
    daemon.api().with_basic_auth("added", "new").create_stream("orders", 1).await;
}

#[tokio::test]
async fn sighup_keeps_the_users_if_the_file_is_unusable() {
    let daemon = Daemon::memory().secure(&user("anna", "old", "READ")).start();
    let with_other_setting = user("anna", "old", "READ") + "[lag]\nstall-timeout = '1m'";
    for (file, logged) in [
        ("", "security.users is empty"),
        ("[[security.users]]\nusername = 'anna'", "password is missing"),
        (with_other_setting.as_str(), "changed settings need a restart"),
    ] {
        fs::write(daemon.config_file(), file).unwrap();
        daemon.hang_up();
        daemon.wait_for_log(logged).await;
        assert_eq!(status_with_password(&daemon, "anna", "old").await, StatusCode::OK);
        assert_eq!(daemon.api().get(GROUPS).await.status, StatusCode::UNAUTHORIZED);
    }
}

#[tokio::test]
async fn survives_sighup_without_a_file() {
    let mut daemon = Daemon::memory().start();
    daemon.hang_up();
    daemon.terminate();
    assert!(daemon.wait_for_exit().success());
}
