//! Runs `legacy_client.py`, which uses none of the optional protocol fields. Needs `python3`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rsc_protocol::GroupKey;
use rsc_testkit::{OwnershipJournal, ReadInterval, wait_until_blocking};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tempfile::TempDir;

/// A running legacy client, killed on drop.
pub(crate) struct LegacyClient {
    child: Child,
    member_id: String,
    log: PathBuf,
    _directory: TempDir,
}

/// A log line: the client reads `reading` from `at` until the next line or `until`, whichever comes
/// first.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct LogLine {
    at: f64,
    until: f64,
    pub(crate) event: String,
    pub(crate) reading: BTreeSet<u32>,
}

impl LegacyClient {
    /// Starts a client that leaves after one minute.
    pub(crate) fn start(url: &str, group: &GroupKey, member_id: &str, lease_seconds: f64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenario/support/legacy_client.py");
        let child = Command::new("python3")
            .arg(script)
            .args(["--url", url, "--stream", group.stream_prefix(), "--group", group.consumer_group()])
            .args(["--member", member_id, "--seconds", "60", "--interval", "0.2"])
            .args(["--lease", &lease_seconds.to_string(), "--log"])
            .arg(&log)
            .stdin(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("failed to run python3: {error}"));
        LegacyClient { child, member_id: member_id.to_owned(), log, _directory: directory }
    }

    /// Returns the complete log lines so far.
    pub(crate) fn lines(&self) -> Vec<LogLine> {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the shards being read if the last status was `OK`, otherwise an empty set.
    pub(crate) fn settled_shards(&self) -> BTreeSet<u32> {
        self.lines().pop().filter(|line| line.event == "OK").map(|line| line.reading).unwrap_or_default()
    }

    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits for the client to leave the group.
    pub(crate) fn leave(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        wait_until_blocking("the legacy client exits", || self.child.try_wait().unwrap())
    }

    /// Adds the client's read intervals to `journal`. The client must have exited.
    pub(crate) fn record_in(&self, journal: &OwnershipJournal) {
        let us = |ms: f64| (ms * 1_000.0) as u64;
        let reader = format!("{}#{}", self.member_id, self.child.id());
        let record = |shard: u32, from_us: u64, until_us: u64| {
            journal.record(ReadInterval { shard, reader: reader.clone(), from_us, until_us });
        };
        let mut reading: BTreeMap<u32, u64> = BTreeMap::new();
        let mut until = 0.0;
        for line in self.lines() {
            let lease_ran_out = line.at > until;
            let stopped: Vec<u32> = reading
                .keys()
                .copied()
                .filter(|shard| lease_ran_out || !line.reading.contains(shard))
                .collect();
            for shard in stopped {
                let from_us = reading.remove(&shard).unwrap();
                record(shard, from_us, us(line.at.min(until)));
            }
            if line.at < line.until {
                for &shard in &line.reading {
                    reading.entry(shard).or_insert(us(line.at));
                }
            }
            until = line.until;
        }
        for (shard, from_us) in reading {
            record(shard, from_us, us(until));
        }
    }
}

impl Drop for LegacyClient {
    fn drop(&mut self) {
        self.kill();
    }
}
