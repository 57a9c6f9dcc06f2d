//! Runs the client library's examples.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rsc_testkit::{ChildGuard, Daemon, RedisServer, Stream, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::wait_until_acked;

/// Builds the examples, which `cargo test --tests` skips, and returns their paths.
fn build_examples(names: [&str; 2]) -> [PathBuf; 2] {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from(env!("CARGO")));
    let mut command = Command::new(cargo);
    command.args(["build", "--locked", "--offline", "--workspace", "--examples", "--message-format", "json"]);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    // Inheriting these variables would make cargo rebuild dependencies.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_BIN_EXE_"))
        {
            command.env_remove(name);
        }
    }
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).unwrap();
    let artifacts: Vec<Value> = lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    names.map(|name| {
        let matches = |artifact: &&Value| {
            artifact["target"]["name"] == name && artifact["target"]["kind"][0] == "example"
        };
        let found = artifacts.iter().find(matches).unwrap_or_else(|| panic!("no example {name}"));
        PathBuf::from(found["executable"].as_str().unwrap())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_publish_and_consume() {
    let [consume, produce] =
        tokio::task::spawn_blocking(|| build_examples(["consume", "produce"])).await.unwrap();
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 4, &["g"]).await;
    let start = |program: &PathBuf, names: &[&str]| {
        let mut command = Command::new(program);
        command.args(names).args([daemon.url(), redis.url()]).stdin(Stdio::null());
        ChildGuard::new(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    };
    let mut consumer = start(&consume, &["orders", "g"]);
    let published = start(&produce, &["orders"]).wait().await;
    let stdout = String::from_utf8(published.stdout).unwrap();
    assert!(published.status.success(), "{stdout}");
    assert!(stdout.contains("10 published in a batch"), "{stdout}");
    assert_eq!(
        stdout.lines().filter(|line| line.starts_with("customer-") && line.contains(" orders:")).count(),
        100
    );
    wait_until("all messages are delivered", async || {
        let mut delivered = 0;
        for shard in 0..4 {
            let key = format!("orders:{shard}");
            let groups: Vec<std::collections::HashMap<String, redis::Value>> =
                redis.command(&["XINFO", "GROUPS", &key]).await;
            delivered += match groups[0].get("entries-read") {
                Some(redis::Value::Int(count)) => *count,
                _ => 0,
            };
        }
        delivered == 110
    })
    .await;
    wait_until_acked(&redis, 4).await;
    consumer.signal(Signal::INT);
    let output = consumer.wait().await;
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{stdout}");
    let count = |prefix: &str| stdout.lines().filter(|line| line.starts_with(prefix)).count();
    assert!(count("+ orders:") == 4 && count("! orders:") == 0, "{stdout}");
    assert_eq!(count("+ orders:"), count("- orders:"), "{stdout}");
    assert_eq!(stdout.lines().filter(|line| line.ends_with(" fields")).count(), 110, "{stdout}");
    assert!(stdout.contains("abandoned []"), "{stdout}");
}
