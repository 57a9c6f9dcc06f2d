//! `rsc sidecar --child`. The conformance suite and the packages' own tests cover its frames.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

#[test]
fn refuses_a_parent_of_another_version() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["sidecar", "--child", "--stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let hello = json!({ "hello": { "id": 1, "name": "Java", "version": "0.0.1" } });
    writeln!(child.stdin.take().unwrap(), "{hello}").unwrap();
    let output = child.wait_with_output().unwrap();
    let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
    let message = reply["failure"]["message"].as_str().unwrap();
    assert!(message.starts_with("the Java library has version 0.0.1, but the rsc program has "), "{message}");
    assert!(!output.status.success());
}
