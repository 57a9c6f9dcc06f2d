//! Follows docs/production.md.

use std::path::Path;
use std::process::Command;

use rsc_testkit::{free_port, rsc_path};

use super::root;

#[test]
fn production_page_leads_to_a_secured_deployment() {
    let home = tempfile::tempdir().unwrap();
    let binary = rsc_path();
    let directory = Path::new(&binary).parent().unwrap();
    let output = Command::new("bash")
        .arg("tests/operator/packaging/production.sh")
        .args([free_port(), free_port(), free_port()].map(|port| port.to_string()))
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
