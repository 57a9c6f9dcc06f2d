//! Locates and runs the `rsc` binary.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// The exit code.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Parses standard output as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts exit code 0.
    pub fn expect_success(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }
}

/// Returns the path of the binary: `RSC_TEST_BINARY`, or the one that Cargo builds for the root
/// package's integration tests.
pub fn rsc_path() -> String {
    std::env::var("RSC_TEST_BINARY")
        .or_else(|_| std::env::var("CARGO_BIN_EXE_rsc"))
        .unwrap_or_else(|_| panic!("run the test with Cargo, or set RSC_TEST_BINARY to the path of rsc"))
}

/// Builds a command that does not inherit any `RSC_*` variable.
pub(super) fn isolated(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("RSC_")) {
        command.env_remove(name);
    }
    command
}

/// Returns the environment variable that sets a configuration key.
pub(super) fn config_variable(section: &str, key: &str) -> String {
    format!("RSC_{section}__{key}").to_uppercase().replace('-', "_")
}

/// Runs `command` to completion with `input` on standard input.
pub(super) async fn run(mut command: Command, input: &str) -> CommandOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let input = input.to_owned();
    let task = tokio::task::spawn_blocking(move || {
        let mut child = command.spawn().unwrap();
        // The command may exit without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    });
    let output = task.await.unwrap();
    CommandOutput {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Returns a command that runs a test class of the Java library, which `scripts/java build` has compiled.
pub fn java_worker(class: &str) -> Command {
    let class_path =
        ["classes", "test-classes", "dependency/*"].map(|part| format!("java/client/target/{part}"));
    let mut command = Command::new("java");
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", &class_path.join(":")]);
    command.arg(format!("-Drsc.program={}", rsc_path())).arg(format!("dev.rsc.{class}"));
    command
}

/// Returns a command that runs a program in `go/internal/workers`, which `scripts/go build` has compiled.
pub fn go_worker(name: &str) -> Command {
    let target = std::env::var("CARGO_TARGET_DIR").unwrap_or_else(|_| "target".to_owned());
    let mut command = Command::new(format!("{target}/go/{name}"));
    // The worker finds `rsc` on the path.
    let directory = Path::new(&rsc_path()).parent().unwrap().display().to_string();
    command.env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap()));
    // Otherwise a worker would go on after a data race, and sleep for a second before it exits.
    command.env("GORACE", "halt_on_error=1 atexit_sleep_ms=0");
    command
}
