//! Reads a master's replicas from its reply to `INFO replication`.

use redis::Cmd;

/// A replica acknowledges every second. One that is silent for longer than this may be cut off.
pub(super) const MAX_LAG_SECONDS: u64 = 2;

/// A master's reply to `INFO replication`.
#[derive(Debug, Default)]
pub(crate) struct MasterInfo<'a> {
    /// Changes whenever a server becomes the master, by a promotion or a restart.
    pub(super) replication_id: &'a str,
    pub(super) offset: u64,
    /// Whether it keeps a backlog for replicas. It does after a promotion, and for an hour after its last
    /// replica has left.
    pub(super) has_backlog: bool,
    pub(super) replicas: Vec<Replica<'a>>,
}

/// A place in one master's replication stream.
#[derive(Debug)]
pub(super) struct Position {
    replication_id: String,
    pub(super) offset: u64,
}

/// A replica that is connected to the master.
#[derive(Debug)]
pub(super) struct Replica<'a> {
    pub(super) host: &'a str,
    pub(super) port: &'a str,
    /// `false` while the master sends it a full copy of its data.
    pub(super) is_online: bool,
    /// 0 until its first acknowledgement on this connection.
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
        for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
            match name {
                "role" => is_master = value == "master",
                "master_replid" => info.replication_id = value,
                "master_repl_offset" => info.offset = value.parse().unwrap_or(0),
                "repl_backlog_active" => info.has_backlog = value == "1",
                _ if name.starts_with("slave") => info.replicas.extend(Replica::parse(value)),
                _ => {}
            }
        }
        is_master.then_some(info)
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
    pub(super) fn replicas_at(&self, offset: u64) -> u32 {
        let count = self.online_replicas().filter(|replica| replica.offset >= offset).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Returns an offset that follows the writes for which a `WAIT` before this reply has returned `count`.
    ///
    /// `WAIT` does not name the replicas that it has counted, but they are those with the highest offsets.
    pub(super) fn offset_confirmed_by(&self, count: u32) -> Option<u64> {
        let mut offsets: Vec<u64> = self.online_replicas().map(|replica| replica.offset).collect();
        offsets.sort_unstable();
        offsets.into_iter().nth_back(usize::try_from(count).ok()?.checked_sub(1)?)
    }

    /// Returns the addresses of the replicas that have not reached `position`, or else of the silent ones.
    pub(super) fn slow_replicas(&self, position: Option<&Position>) -> Vec<String> {
        let is_slow = |replica: &&Replica<'_>| match position {
            Some(position) => replica.offset < position.offset,
            None => replica.is_silent(),
        };
        self.online_replicas().filter(is_slow).map(Replica::address).collect()
    }

    fn online_replicas(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.replicas.iter().filter(|replica| replica.is_online)
    }
}

impl<'a> Replica<'a> {
    /// Parses a value such as `ip=10.0.0.2,port=6379,state=online,offset=42,lag=0`.
    fn parse(value: &'a str) -> Option<Self> {
        let field = |name: &str| value.split(',').find_map(|field| field.strip_prefix(name));
        Some(Replica {
            host: field("ip=")?,
            port: field("port=")?,
            is_online: field("state=")? == "online",
            offset: field("offset=")?.parse().ok()?,
            // Redis reads two clocks, so the lag can be -1 just after a second has begun.
            lag_seconds: u64::try_from(field("lag=")?.parse::<i64>().ok()?).unwrap_or(0),
        })
    }

    pub(super) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.lag_seconds > MAX_LAG_SECONDS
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
