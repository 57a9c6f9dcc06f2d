//! Subcommands of the real binary that run beside a test.

use std::process::{Child, ChildStdin, Output};

use rustix::process::{Pid, Signal, kill_process};

use super::wait::wait_until;

/// A child that ends with the test.
pub(crate) struct ChildGuard(Option<Child>);

impl ChildGuard {
    /// From now on it ends with this.
    pub(crate) fn new(child: Child) -> Self {
        ChildGuard(Some(child))
    }

    fn child(&mut self) -> &mut Child {
        self.0.as_mut().unwrap()
    }

    /// Its standard input, once.
    pub(crate) fn stdin(&mut self) -> ChildStdin {
        self.child().stdin.take().unwrap()
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        let id = i32::try_from(self.child().id()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Whether the process handles the signal of this number, as `/proc` tells.
    pub(crate) fn handles_signal(&mut self, number: u32) -> bool {
        let path = format!("/proc/{}/status", self.child().id());
        let status = std::fs::read_to_string(path).unwrap_or_default();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = caught.and_then(|caught| u64::from_str_radix(caught.trim(), 16).ok());
        caught.is_some_and(|caught| caught & (1 << (number - 1)) != 0)
    }

    /// The process's id.
    pub(crate) fn id(&mut self) -> u32 {
        self.child().id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child().try_wait().unwrap().is_some()
    }

    /// Waits for its end, while the test's other tasks go on. What it says must fit into a pipe.
    pub(crate) async fn wait(mut self) -> Output {
        wait_until("it has ended", async || self.has_exited()).await;
        self.output()
    }

    /// Reads what it says to its end.
    pub(crate) fn output(mut self) -> Output {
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
