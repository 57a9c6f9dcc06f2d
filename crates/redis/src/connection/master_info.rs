//! Reads what a master says about itself and its replicas in `INFO`.

use std::time::Duration;

use redis::Cmd;
use tokio::time::Instant;

/// A replica acknowledges every second. One that is silent for longer than this may be cut off.
pub(super) const MAX_LAG: Duration = Duration::from_secs(2);

/// A server's process, according to the `INFO server` with which a connection begins.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerProcess {
    /// Changes with every restart. Empty if the server does not say.
    pub(super) run_id: String,
    /// Its uptime, and when that was received.
    uptime: Option<(Duration, Instant)>,
}

impl ServerProcess {
    pub(super) fn parse(text: &str, received_at: Instant) -> Self {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
        let uptime = field("uptime_in_seconds:").and_then(|seconds| seconds.parse().ok());
        ServerProcess {
            run_id: field("run_id:").unwrap_or_default().to_owned(),
            uptime: uptime.map(|seconds| (Duration::from_secs(seconds), received_at)),
        }
    }

    /// Returns whether both have identified themselves, as two servers. One that is busy with a script does not.
    pub(super) fn differs_from(&self, other: &ServerProcess) -> bool {
        !self.run_id.is_empty() && !other.run_id.is_empty() && self.run_id != other.run_id
    }

    /// Returns whether it had started by `time`, or does not say.
    pub(super) fn was_running_at(&self, time: Instant) -> bool {
        // Redis subtracts whole seconds, so the uptime can be a second too high.
        self.uptime.is_none_or(|(uptime, received_at)| {
            received_at.saturating_duration_since(time) <= uptime.saturating_sub(Duration::from_secs(1))
        })
    }
}

/// A master's reply to `INFO replication`.
#[derive(Debug, Default)]
pub(crate) struct MasterInfo<'a> {
    /// Changes whenever a server becomes the master, by a promotion or a restart.
    pub(super) replication_id: &'a str,
    pub(super) offset: u64,
    /// Where it has left the history that it was promoted from, or has restarted from.
    pub(super) fork: Option<Fork<'a>>,
    /// Whether it keeps a backlog for replicas. It does after a promotion, and for an hour after its last
    /// replica has left.
    pub(super) has_backlog: bool,
    pub(super) replicas: Vec<ListedReplica<'a>>,
}

/// The end of the part of an earlier master's history that a master has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fork<'a> {
    pub(super) replication_id: &'a str,
    pub(super) offset: u64,
}

/// A place in one master's replication stream.
#[derive(Debug)]
pub(super) struct Position {
    replication_id: String,
    pub(super) offset: u64,
}

/// A replica that is connected to the master.
#[derive(Debug)]
pub(super) struct ListedReplica<'a> {
    pub(super) host: &'a str,
    pub(super) port: &'a str,
    /// `false` while the master sends it a full copy of its data.
    pub(super) is_online: bool,
    /// 0 until its first acknowledgement on this connection, and if the master reports no offsets.
    pub(super) offset: u64,
    pub(super) lag_seconds: u64,
}

impl<'a> MasterInfo<'a> {
    /// Returns the command whose reply [`Self::parse`] takes.
    pub(crate) fn command() -> Cmd {
        redis::cmd("INFO").arg("replication").to_owned()
    }

    /// Returns `None` unless the server is a master.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut is_master = false;
        let mut info = MasterInfo::default();
        let mut earlier_id = None;
        let mut first_own_offset = None;
        for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
            match name {
                "role" => is_master = value == "master",
                "master_replid" => info.replication_id = value,
                "master_repl_offset" => info.offset = value.parse().unwrap_or(0),
                "master_replid2" => earlier_id = Some(value),
                // It is -1 if there is no earlier history.
                "second_repl_offset" => first_own_offset = value.parse::<u64>().ok(),
                "repl_backlog_active" => info.has_backlog = value == "1",
                _ if name.starts_with("slave") => info.replicas.extend(ListedReplica::parse(value)),
                _ => {}
            }
        }
        let fork = earlier_id.zip(first_own_offset);
        info.fork =
            fork.map(|(replication_id, offset)| Fork { replication_id, offset: offset.saturating_sub(1) });
        is_master.then_some(info)
    }

    /// Returns whether the offsets mean anything. Some servers leave them at 0, or leave them out.
    pub(super) fn has_offsets(&self) -> bool {
        self.offset > 0
    }

    /// Counts the replicas that the master has heard from recently.
    pub(crate) fn responsive_replicas(&self) -> usize {
        self.online_replicas().filter(|replica| !replica.is_silent()).count()
    }

    /// Returns the position that follows every write before this reply.
    pub(super) fn position(&self) -> Position {
        Position { replication_id: self.replication_id.to_owned(), offset: self.offset }
    }

    /// Returns whether `position` is this master's. Another master's offsets stand for other writes.
    pub(super) fn has_produced(&self, position: &Position) -> bool {
        self.replication_id == position.replication_id
    }

    /// Counts the replicas that have acknowledged `offset`.
    pub(super) fn replicas_at(&self, offset: u64) -> usize {
        self.online_replicas().filter(|replica| replica.offset >= offset).count()
    }

    /// Returns an offset that follows the writes for which a `WAIT` before this reply has returned `count`.
    ///
    /// `WAIT` does not name the replicas that it has counted, but they are those with the highest offsets.
    pub(super) fn offset_confirmed_by(&self, count: usize) -> Option<u64> {
        let mut offsets: Vec<u64> = self.online_replicas().map(|replica| replica.offset).collect();
        offsets.sort_unstable();
        offsets.into_iter().nth_back(count.checked_sub(1)?).filter(|offset| *offset > 0)
    }

    /// Returns the addresses of the replicas that have not reached `position`, or else of the silent ones.
    pub(super) fn slow_replicas(&self, position: Option<&Position>) -> Vec<String> {
        let is_slow = |replica: &&ListedReplica<'_>| match position {
            Some(position) => replica.offset < position.offset,
            None => replica.is_silent(),
        };
        self.online_replicas().filter(is_slow).map(ListedReplica::address).collect()
    }

    fn online_replicas(&self) -> impl Iterator<Item = &ListedReplica<'a>> {
        self.replicas.iter().filter(|replica| replica.is_online)
    }
}

impl<'a> ListedReplica<'a> {
    /// Parses a value such as `ip=10.0.0.2,port=6379,state=online,offset=42,lag=0`.
    fn parse(value: &'a str) -> Option<Self> {
        let field = |name: &str| value.split(',').find_map(|field| field.strip_prefix(name));
        let offset = field("offset=").and_then(|offset| offset.parse().ok());
        // Dragonfly has no offset, and its lag counts writes. Redis reads two clocks, so its lag can be -1.
        let lag_seconds = offset.and(field("lag=")).and_then(|lag| lag.parse().ok());
        Some(ListedReplica {
            host: field("ip=")?,
            port: field("port=")?,
            is_online: matches!(field("state=")?, "online" | "stable_sync"),
            offset: offset.unwrap_or(0),
            lag_seconds: lag_seconds.unwrap_or(0),
        })
    }

    pub(super) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.lag_seconds > MAX_LAG.as_secs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEHIND: &str = "slave0:ip=::1,port=1,state=online,offset=41,lag=0";
    const CURRENT: &str = "slave1:ip=::1,port=2,state=online,offset=42,lag=0,type=replica";

    #[test]
    fn offsets_count_only_on_the_master_that_has_produced_them() {
        let text =
            |id| format!("role:master\nmaster_replid:{id}\n{BEHIND}\n{CURRENT}\nmaster_repl_offset:42");
        let old = text("old");
        let master = MasterInfo::parse(&old).unwrap();
        let position = master.position();
        assert_eq!(master.replicas_at(position.offset), 1);
        assert_eq!(master.slow_replicas(Some(&position)), ["::1:1"]);
        assert!(master.has_produced(&position));
        assert!(!MasterInfo::parse(&text("new")).unwrap().has_produced(&position));
    }

    #[test]
    fn wait_has_counted_the_replicas_with_the_highest_offsets() {
        let text = format!("role:master\n{BEHIND}\n{CURRENT}\nmaster_repl_offset:79");
        let master = MasterInfo::parse(&text).unwrap();
        let offsets = [0, 1, 2, 3].map(|count| master.offset_confirmed_by(count));
        assert_eq!(offsets, [None, Some(42), Some(41), None]);
    }

    #[test]
    fn replica_with_a_negative_lag_is_responsive() {
        let text = "role:master\nslave0:ip=::1,port=1,state=online,offset=42,lag=-1";
        assert_eq!(MasterInfo::parse(text).unwrap().responsive_replicas(), 1);
    }

    #[test]
    fn reply_of_a_replica_is_ignored() {
        assert!(MasterInfo::parse(&format!("role:slave\r\n{CURRENT}\r\n")).is_none());
    }
}
