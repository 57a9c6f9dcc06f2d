//! Reports on standard error how far a long command has got.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use rsc_process::log_writer::print_line;

/// The time between two progress lines, if standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A line that disappears when this is dropped, or a line now and then if there is no terminal.
pub(crate) struct Progress {
    /// `None` if standard error is not a terminal.
    line: Option<ProgressBar>,
    printed_at: Instant,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let line = io::stderr().is_terminal().then(|| {
            ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
                .with_style(ProgressStyle::default_spinner())
                .with_finish(ProgressFinish::AndClear)
        });
        Progress { line, printed_at: Instant::now() }
    }

    pub(crate) fn show(&mut self, text: String) {
        if let Some(line) = &self.line {
            line.set_message(text);
        } else if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            print_line(&text);
            self.printed_at = Instant::now();
        }
    }
}
