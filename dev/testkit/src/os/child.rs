//! Child processes that do not outlive the test.

use std::process::{Child, ChildStdin, Output};

use rustix::process::{Pid, Signal, kill_process};

use crate::wait::wait_until;

/// A child process that is killed on drop.
pub struct ChildGuard(Option<Child>);

impl ChildGuard {
    /// Takes ownership of `child`.
    pub fn new(child: Child) -> Self {
        ChildGuard(Some(child))
    }

    fn child(&mut self) -> &mut Child {
        self.0.as_mut().unwrap()
    }

    /// Takes the child's standard input.
    pub fn stdin(&mut self) -> ChildStdin {
        self.child().stdin.take().unwrap()
    }

    /// Sends a signal.
    pub fn signal(&mut self, signal: Signal) {
        let id = i32::try_from(self.child().id()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Checks `/proc` for an installed handler of the given signal number.
    pub fn handles_signal(&mut self, number: u32) -> bool {
        let path = format!("/proc/{}/status", self.child().id());
        let status = std::fs::read_to_string(path).unwrap_or_default();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = caught.and_then(|caught| u64::from_str_radix(caught.trim(), 16).ok());
        caught.is_some_and(|caught| caught & (1 << (number - 1)) != 0)
    }

    /// Returns the process id.
    pub fn id(&mut self) -> u32 {
        self.child().id()
    }

    /// Returns whether the child has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child().try_wait().unwrap().is_some()
    }

    /// Waits for the child to exit. Its output must fit in the pipe buffer.
    pub async fn wait(mut self) -> Output {
        wait_until("the process exits", async || self.has_exited()).await;
        self.output()
    }

    /// Blocks until the child exits, collecting its output.
    pub fn output(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
