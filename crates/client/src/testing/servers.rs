//! Runs Redis and a coordinator with `rsc dev`, which cannot outlive its parent.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use super::error::TestError;

/// Both servers. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Servers {
    pub(super) coordinator_url: String,
    pub(super) redis_url: String,
    _process: Process,
}

impl Servers {
    /// Blocks until both servers are ready. `config` is TOML.
    pub(super) fn start(program: &Path, config: &str) -> Result<Servers, TestError> {
        let mut command = Command::new(program);
        command.arg("dev").arg(format!("--for-tests={config}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A Ctrl-C for the test's process group does not reach another one.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = Process(command.spawn().map_err(|error| {
            let hint = "install the rsc command, or pass its path to DeploymentBuilder::program";
            TestError::Servers(format!("cannot run {}: {error}\nhint: {hint}", program.display()))
        })?);

        // A full pipe would block the coordinator.
        let stderr = process.0.stderr.take();
        let errors = thread::spawn(move || stderr.and_then(|stderr| io::read_to_string(stderr).ok()));
        let line = process.0.stdout.as_mut().and_then(|stdout| BufReader::new(stdout).lines().next()?.ok());
        let Some((coordinator_url, redis_url)) = line.as_deref().and_then(|line| line.split_once(' ')) else {
            drop(process);
            return Err(TestError::Servers(errors.join().ok().flatten().unwrap_or_default()));
        };
        Ok(Servers {
            coordinator_url: coordinator_url.to_owned(),
            redis_url: redis_url.to_owned(),
            _process: process,
        })
    }
}

#[derive(Debug)]
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Closing the pipe is not enough if another child has inherited it. An error means that the
        // process has already ended.
        if let Some(mut stdin) = self.0.stdin.take() {
            let _ = stdin.write_all(b"\n");
        }
        let _ = self.0.wait();
    }
}
