//! Checks the daemon configuration in `deploy/kubernetes`. `scripts/check-kubernetes` validates the
//! manifests themselves.

use std::process::Command;

use rsc_testkit::{Daemon, RedisServer};

use super::{read, root};

const BASE: &str = "deploy/kubernetes/base";
const PAGE: &str = "deploy/kubernetes/README.md";

/// Parses the `RSC_*` variables of an env file or a kustomization.
fn variables(text: &str) -> Vec<(String, String)> {
    text.lines()
        .filter_map(|line| line.trim_start().trim_start_matches("- ").split_once('='))
        .filter(|(name, _)| name.starts_with("RSC_"))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Returns the first value of `key` in the Deployment.
fn deployment_value(key: &str) -> String {
    let text = read(format!("{BASE}/deployment.yaml"));
    let line = text.lines().map(|line| line.trim_start().trim_start_matches("- "));
    let found = line.filter_map(|line| line.strip_prefix(key)).next();
    found.unwrap_or_else(|| panic!("the Deployment has no {key}")).trim().to_owned()
}

/// Returns the variables taken from the Secret, with the example values from the README.
fn secrets() -> Vec<(String, String)> {
    let (deployment, page) = (read(format!("{BASE}/deployment.yaml")), read(PAGE));
    let secrets: Vec<(String, String)> = deployment
        .split("- name: RSC_")
        .skip(1)
        .map(|block| {
            let key = block.split(" key: ").nth(1).unwrap().lines().next().unwrap();
            let literal = format!("--from-literal={key}=");
            let value = page.split(&literal).nth(1).unwrap_or_else(|| panic!("{PAGE} has no {literal}"));
            let value = value.split(['\\', '`']).next().unwrap().trim().trim_matches(['\'', '"']);
            let value = value.replace("$(openssl rand -hex 32)", &"0123456789abcdef".repeat(4));
            (format!("RSC_{}", block.lines().next().unwrap()), value)
        })
        .collect();
    assert_eq!(secrets.len(), 4, "{secrets:?}");
    secrets
}

fn effective_config(overlay: &str) -> toml::Table {
    let own = variables(&read(format!("deploy/kubernetes/overlays/{overlay}/kustomization.yaml")));
    let base = variables(&read(format!("{BASE}/rsc.env")));
    assert!(base.len() > 5, "{base:?}");
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    let output = command.args(["config", "show"]).env_clear().envs(secrets()).envs(base).envs(own);
    let output = output.output().unwrap();
    assert!(output.status.success(), "{overlay}: {output:?}");
    toml::from_str(&String::from_utf8(output.stdout).unwrap()).unwrap()
}

fn seconds(value: &toml::Value) -> u64 {
    value.as_str().unwrap().strip_suffix('s').unwrap().parse().unwrap()
}

#[test]
fn overlays_are_valid_and_match_the_deployment() {
    let entries = std::fs::read_dir(root().join("deploy/kubernetes/overlays"));
    let overlays: Vec<String> =
        entries.unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(overlays.len(), 3, "{overlays:?}");
    for overlay in overlays {
        let config = effective_config(&overlay);
        let server = &config["server"];
        let grace: u64 = deployment_value("terminationGracePeriodSeconds:").parse().unwrap();
        let (drain, timeout) =
            (seconds(&server["shutdown-drain-delay"]), seconds(&server["shutdown-timeout"]));
        assert!(drain > 0 && drain < timeout && timeout + 5 <= grace, "{drain} s, {timeout} s, {grace} s");
        let port = format!(":{}", deployment_value("containerPort:"));
        assert!(server["listen"].as_str().unwrap().ends_with(&port), "{server}");
        let mode = if overlay == "redis-cluster" { "cluster" } else { "standalone" };
        assert_eq!(config["redis"]["mode"].as_str(), Some(mode));
    }
    let image = format!("redis-stream-coordinator:{}", env!("CARGO_PKG_VERSION"));
    assert_eq!(deployment_value("image:"), image, "the image tag must match the crate version");
}

#[tokio::test]
async fn pod_configuration_serves_probes_and_logins() {
    let redis = RedisServer::start();
    redis.command::<()>(&["ACL", "SETUSER", "coordinator", "on", ">secret", "~*", "+@all"]).await;
    let mut daemon = Daemon::redis(&redis).secure("");
    let settings = variables(&read(format!("{BASE}/rsc.env"))).into_iter().chain(secrets());
    // `Daemon` reads the listen address from the text log format.
    for (name, value) in settings.filter(|(name, _)| name != "RSC_TELEMETRY__LOG_FORMAT") {
        let (section, key) = name.strip_prefix("RSC_").unwrap().split_once("__").unwrap();
        daemon = daemon.set(section, key, &value);
    }
    let daemon = daemon.start();
    let api = daemon.api();
    let deployment = read(format!("{BASE}/deployment.yaml"));
    let probes: Vec<&str> =
        deployment.lines().filter_map(|line| line.trim().strip_prefix("path: ")).collect();
    assert_eq!(probes, ["/livez", "/readyz"]);
    for probe in probes {
        api.get(probe).await.success();
    }
    let session = api.request(reqwest::Method::GET, "/coord/v1/monitoring/session");
    let session = api.send(session.basic_auth("ops", Some("change-me"))).await.success();
    assert_eq!(session["roles"], serde_json::json!(["WRITE"]), "{session}");
    // The application's user is accepted, and only then told that the group does not exist.
    let routing = || api.request(reqwest::Method::GET, "/coord/v1/streams/orders/groups/g/producer-routing");
    assert_eq!(api.send(routing()).await.status, 401);
    assert_eq!(api.send(routing().basic_auth("app", Some("change-me-too"))).await.status, 404);
}

#[test]
fn alerts_match_the_prometheus_rules() {
    let output = Command::new(root().join("scripts/kubernetes-alerts")).output();
    let generated = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(generated.matches("- alert: ").count() > 20);
    assert!(
        generated == read("deploy/kubernetes/monitoring/alerts.yaml"),
        "run scripts/kubernetes-alerts --write"
    );
}
