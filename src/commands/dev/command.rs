//! Runs the user's command, and ends it together with the processes that it has started.
//!
//! The command has its own process group. Each of its processes therefore gets a signal exactly once,
//! whether that was sent to `rsc` alone or by the terminal. A second one would abort a consumer's drain.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use rsc_process::{log_writer, stdio};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, kill_process_group, test_kill_process_group, waitid,
    waitpgid,
};
use tokio::time::{sleep, timeout};

use super::endpoints::Endpoints;
use super::stop::StopRequests;
use super::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the command's child processes may outlive it. A consumer drains for up to 20 s by default.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(30);

// The exit codes that shells use.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNAL_OFFSET: i32 = 128;

/// Kills the process group `$0` when standard input closes, as it does even after `kill -9` of `rsc`.
const GUARD_SCRIPT: &str = r#"read -r _; kill -s KILL -- "-$0""#;

/// Runs the command, and returns its exit code once its child processes have ended too.
pub(super) async fn run(
    program: &OsStr,
    arguments: &[OsString],
    endpoints: &Endpoints,
    stop: &mut StopRequests,
) -> anyhow::Result<ExitCode> {
    // A container's first process may never collect orphans, which would then seem to be running.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));

    let mut command = Command::new(program);
    endpoints.pass_to(&mut command);
    let leader = match command.args(arguments).process_group(0).spawn() {
        Ok(leader) => leader,
        Err(error) => {
            stdio::print_error(&format!("cannot run {}: {error}", program.display()));
            let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            return Ok(code.into());
        }
    };
    let mut group = ProcessGroup::guard(leader).context("failed to spawn /bin/sh")?;
    let status = group.wait_for_leader(stop).await.context("failed to wait for the command")?;
    let code = status.code().unwrap_or_else(|| SIGNAL_OFFSET + status.signal().unwrap_or_default());
    // Ctrl-C goes straight to a command that has the terminal.
    group.is_stopping |= code == SIGNAL_OFFSET + Signal::INT.as_raw();
    // After the timeout, dropping the group kills them.
    let _ = timeout(CHILDREN_TIMEOUT, group.stop_children(stop)).await;
    Ok(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// The command and its child processes, which are killed when this is dropped.
struct ProcessGroup {
    id: Pid,
    leader: Child,
    /// The shell that runs [`GUARD_SCRIPT`].
    guard: Child,
    /// Whether the processes have had a signal to stop.
    is_stopping: bool,
}

impl ProcessGroup {
    fn guard(mut leader: Child) -> io::Result<Self> {
        let guard = Command::new("/bin/sh")
            .args(["-c", GUARD_SCRIPT, &leader.id().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .inspect_err(|_| drop(leader.kill()))?;
        Ok(ProcessGroup { id: Pid::from_child(&leader), leader, guard, is_stopping: false })
    }

    async fn wait_for_leader(&mut self, stop: &mut StopRequests) -> io::Result<ExitStatus> {
        // `NOWAIT` keeps an exited leader, and so its group, until we have the terminal back.
        let options =
            WaitIdOptions::EXITED | WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        loop {
            self.forward_requests_briefly(stop).await;
            let Some(change) = waitid(WaitId::Pid(self.id), options)? else { continue };
            // Both calls fail if there is no terminal, and then have nothing to do.
            if let Some(signal) = change.stopping_signal().and_then(Signal::from_named_raw) {
                let _ = terminal::resume(self.id, signal);
            } else {
                let _ = terminal::take_back(self.id);
                return self.leader.wait();
            }
        }
    }

    /// Waits for the processes that the leader has left, such as the worker that a script started.
    async fn stop_children(&mut self, stop: &mut StopRequests) {
        if !self.is_stopping {
            self.stop(Signal::TERM);
        }
        self.forward_requests_briefly(stop).await;
        if self.has_processes() {
            log_writer::print_line("waiting for the command's child processes; press Ctrl-C to kill them");
        }
        while self.has_processes() {
            self.forward_requests_briefly(stop).await;
        }
    }

    fn has_processes(&self) -> bool {
        while let Ok(Some(_exited_orphan)) = waitpgid(self.id, WaitOptions::NOHANG) {}
        test_kill_process_group(self.id).is_ok()
    }

    async fn forward_requests_briefly(&mut self, stop: &mut StopRequests) {
        tokio::select! {
            signal = stop.next() => self.stop(signal),
            () = sleep(POLL_INTERVAL) => {}
        }
    }

    /// Sends `signal` the first time, and kills the processes after that.
    fn stop(&mut self, signal: Signal) {
        let signal = if self.is_stopping { Signal::KILL } else { signal };
        self.is_stopping = true;
        // A suspended process must continue to handle the signal. The calls fail if all have exited.
        let _ = kill_process_group(self.id, signal);
        let _ = kill_process_group(self.id, Signal::CONT);
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = terminal::take_back(self.id);
        // Waiting closes the guard's standard input.
        let _ = self.guard.wait();
    }
}
