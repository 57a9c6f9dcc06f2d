//! The operators' commands: the real binary with a home directory of its own.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::daemon::Daemon;
use super::tool::CommandOutput;

/// Runs `rsc` as one operator.
pub(crate) struct Cli {
    home: TempDir,
    coordinators: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Cli {
    /// Asks this daemon.
    pub(crate) fn for_daemon(daemon: &Daemon) -> Self {
        Cli::for_urls(&[&daemon.url()])
    }

    /// Asks these, in this order.
    pub(crate) fn for_urls(urls: &[&str]) -> Self {
        let coordinators = urls.iter().map(|&url| url.to_owned()).collect();
        Cli { home: tempfile::tempdir().unwrap(), coordinators, environment: Vec::new() }
    }

    /// One more variable of the environment.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Where tokens are kept.
    pub(crate) fn sessions_dir(&self) -> PathBuf {
        self.home.path().join("config/rsc/sessions")
    }

    /// The command, not started yet, without standard input.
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

    /// Runs `rsc` with these arguments to its end; the test's other tasks go on meanwhile.
    pub(crate) async fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_stdin(arguments, "").await
    }

    /// The same with this on standard input.
    pub(crate) async fn run_with_stdin(&self, arguments: &[&str], input: &str) -> CommandOutput {
        let mut command = self.command(&[env!("CARGO_BIN_EXE_rsc")], arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let input = input.to_owned();
        let output = tokio::task::spawn_blocking(move || {
            let mut child = command.spawn().unwrap();
            // Whoever does not read it has closed it.
            let _ = std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes());
            child.wait_with_output().unwrap()
        });
        let output = output.await.unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let (stdout, stderr) = (text(output.stdout), text(output.stderr));
        CommandOutput { code: output.status.code().unwrap(), stdout, stderr }
    }
}
