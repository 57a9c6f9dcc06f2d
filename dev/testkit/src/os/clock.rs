//! Shifts the wall clock of child processes by preloading `shifted_clock.c`. Needs Linux and `cc`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use tempfile::TempDir;

use super::preload;

/// A wall clock whose offset can change while the processes that use it are running.
pub struct ShiftedClock {
    /// Holds the offset in nanoseconds.
    shift: File,
    directory: TempDir,
}

impl ShiftedClock {
    /// Creates a clock that is `seconds` ahead of the system clock.
    pub fn with_offset_secs(seconds: i64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        preload::compile("shifted_clock", directory.path());
        let shift = File::create(directory.path().join("shift")).unwrap();
        let clock = ShiftedClock { shift, directory };
        clock.set_offset_ms(seconds * 1_000);
        clock
    }

    /// Changes the offset from the system clock.
    pub fn set_offset_ms(&self, ms: i64) {
        // Write in place, because the processes have the file mapped.
        self.shift.write_all_at(&(ms * 1_000_000).to_ne_bytes(), 0).unwrap();
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let path = |name: &str| self.directory.path().join(name).to_str().unwrap().to_owned();
        vec![
            ("LD_PRELOAD".to_owned(), path("shifted_clock.so")),
            ("SHIFTED_CLOCK_FILE".to_owned(), path("shift")),
        ]
    }
}
