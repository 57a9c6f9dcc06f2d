//! Runs the `rsc` subcommands that call the HTTP API.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::rsc::command::{CommandOutput, isolated, rsc_path, run};
use crate::rsc::daemon::Daemon;

/// An `rsc` command-line environment with a temporary home directory.
pub struct Cli {
    home: TempDir,
    coordinators: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Cli {
    /// Targets `daemon`.
    pub fn for_daemon(daemon: &Daemon) -> Self {
        Cli::for_urls(&[&daemon.url()])
    }

    /// Targets these coordinators, in order.
    pub fn for_urls(urls: &[&str]) -> Self {
        let coordinators = urls.iter().map(|&url| url.to_owned()).collect();
        Cli { home: tempfile::tempdir().unwrap(), coordinators, environment: Vec::new() }
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the directory in which login tokens are stored.
    pub fn sessions_dir(&self) -> PathBuf {
        self.home.path().join("config/rsc/sessions")
    }

    /// Builds a command in this environment, with empty standard input.
    pub fn command(&self, program: &[&str], arguments: &[&str]) -> Command {
        let mut command = isolated(program[0]);
        command.args(&program[1..]).args(arguments);
        command.env("HOME", self.home.path()).env("XDG_CONFIG_HOME", self.home.path().join("config"));
        command.env_remove("NO_COLOR").env("TERM", "xterm");
        command.env("RSC_COORDINATOR", self.coordinators.join(","));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command
    }

    /// Runs `rsc` to completion.
    pub async fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_stdin(arguments, "").await
    }

    /// Runs `rsc` to completion with `input` on standard input.
    pub async fn run_with_stdin(&self, arguments: &[&str], input: &str) -> CommandOutput {
        run(self.command(&[&rsc_path()], arguments), input).await
    }
}
