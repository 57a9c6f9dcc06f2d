//! Lends the terminal to a command that needs it, such as one that has entered a debugger.
//!
//! Only one process group can read a terminal. The kernel suspends any other group that tries.
//! We learn only of the command's own suspension, so this fails behind `timeout`, which ignores it.

use std::fs::File;
use std::io;

use rustix::process::{Pid, Signal, getpgrp, kill_current_process_group, kill_process_group, setpgid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

/// The controlling terminal of this process.
const TERMINAL: &str = "/dev/tty";

/// Resumes the process group `command`, if the terminal has suspended it with `signal`.
pub(super) fn resume(command: Pid, signal: Signal) -> io::Result<()> {
    let terminal = File::open(TERMINAL)?;
    let is_in_foreground = tcgetpgrp(&terminal)? == getpgrp();
    match signal {
        Signal::TTIN | Signal::TTOU if is_in_foreground => tcsetpgrp(&terminal, command)?,
        // The user's shell watches only our process group. This call returns after `fg` or `bg`.
        Signal::TTIN | Signal::TTOU | Signal::TSTP => kill_current_process_group(signal)?,
        _ => return Ok(()),
    }
    Ok(kill_process_group(command, Signal::CONT)?)
}

/// Takes the terminal back, if the process group `command` has it. That group must still exist.
pub(super) fn take_back(command: Pid) -> io::Result<()> {
    let terminal = File::open(TERMINAL)?;
    if tcgetpgrp(&terminal)? != command {
        return Ok(());
    }
    // Only a member of the group can pass the terminal on without being suspended.
    let own_group = getpgrp();
    setpgid(None, Some(command))?;
    let passed_on = tcsetpgrp(&terminal, own_group);
    setpgid(None, Some(own_group))?;
    Ok(passed_on?)
}
