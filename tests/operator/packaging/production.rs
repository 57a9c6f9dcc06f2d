//! Follows docs/production.md, and the runbooks that use `redis-cli`.

use std::path::Path;
use std::process::Command;

use rsc_testkit::{free_port, rsc_path};

use super::root;

/// Runs a script of this directory in an empty home, with `arguments` and then four free ports.
fn follow(script: &str, arguments: &[&str]) {
    let home = tempfile::tempdir().unwrap();
    let binary = rsc_path();
    let directory = Path::new(&binary).parent().unwrap();
    let output = Command::new("bash")
        .arg(format!("tests/operator/packaging/{script}"))
        .args(arguments)
        .args([(); 4].map(|()| free_port().to_string()))
        .current_dir(root())
        .env_clear()
        .env("HOME", home.path())
        .env("PATH", format!("{}:{}", directory.display(), std::env::var("PATH").unwrap()))
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{stderr}");
}

#[test]
fn production_page_leads_to_a_secured_deployment() {
    follow("production.sh", &[]);
}

#[test]
fn moving_to_a_new_server_loses_nothing() {
    follow("runbooks.sh", &["move"]);
}

#[test]
fn erasing_a_key_leaves_no_trace_and_no_problem() {
    follow("runbooks.sh", &["erase_customer"]);
}

mod long {
    use super::*;

    #[test]
    fn copying_keys_leaves_an_old_server_that_refuses_publishes() {
        follow("runbooks.sh", &["copy_keys"]);
    }
}
