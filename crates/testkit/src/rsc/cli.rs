//! Runs the `rsc` subcommands that call the HTTP API.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::daemon::Daemon;
use super::tool::CommandOutput;

/// An `rsc` command-line environment with a temporary home directory.
pub(crate) struct Cli {
    home: TempDir,
    coordinators: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Cli {
    /// Targets `daemon`.
    pub(crate) fn for_daemon(daemon: &Daemon) -> Self {
        Cli::for_urls(&[&daemon.url()])
    }

    /// Targets these coordinators, in order.
    pub(crate) fn for_urls(urls: &[&str]) -> Self {
        let coordinators = urls.iter().map(|&url| url.to_owned()).collect();
        Cli { home: tempfile::tempdir().unwrap(), coordinators, environment: Vec::new() }
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the directory in which login tokens are stored.
    pub(crate) fn sessions_dir(&self) -> PathBuf {
        self.home.path().join("config/rsc/sessions")
    }

    /// Builds a command in this environment, with empty standard input.
    pub(crate) fn command(&self, program: &[&str], arguments: &[&str]) -> Command {
        let mut command = Command::new(program[0]);
        command.args(&program[1..]).args(arguments);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("RSC_")) {
            command.env_remove(name);
        }
        command.env("HOME", self.home.path()).env("XDG_CONFIG_HOME", self.home.path().join("config"));
        command.env_remove("NO_COLOR").env("TERM", "xterm");
        command.env("RSC_COORDINATOR", self.coordinators.join(","));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command
    }

    /// Runs `rsc` to completion.
    pub(crate) async fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_stdin(arguments, "").await
    }

    /// Runs `rsc` to completion with `input` on standard input.
    pub(crate) async fn run_with_stdin(&self, arguments: &[&str], input: &str) -> CommandOutput {
        let mut command = self.command(&[env!("CARGO_BIN_EXE_rsc")], arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let input = input.to_owned();
        let output = tokio::task::spawn_blocking(move || {
            let mut child = command.spawn().unwrap();
            // The command may exit without reading its input.
            let _ = std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes());
            child.wait_with_output().unwrap()
        });
        let output = output.await.unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let (stdout, stderr) = (text(output.stdout), text(output.stderr));
        CommandOutput { code: output.status.code().unwrap(), stdout, stderr }
    }
}
