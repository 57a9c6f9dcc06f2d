//! Asks whether a master that has lost a replica is still the one that the others follow (protocol:
//! "In-sync replicas").
//!
//! The witnesses are those who would elect a new master: the sentinels, or the masters of a cluster.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::reconnect::{Connection, MasterResolver};
use crate::config::address::Endpoint;
use crate::error::ReplyClass;
use crate::values::text;

/// A witness's answer about a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Testimony {
    /// A majority has heard from the master at this time or later.
    HeardAt(Instant),
    /// No majority is known to follow the master.
    Unheard,
    /// The master knows that it cannot reach a majority.
    Isolated,
    /// There is no witness, or this user may not ask it.
    Unavailable,
}

impl Testimony {
    /// Concludes from how long each of some `voters` had not heard from the master at `asked_at`.
    pub(crate) fn of_majority(mut silences: Vec<Duration>, voters: usize, asked_at: Instant) -> Self {
        silences.sort_unstable();
        let heard_at = silences.get(voters / 2).and_then(|silence| asked_at.checked_sub(*silence));
        heard_at.map_or(Testimony::Unheard, Testimony::HeardAt)
    }
}

/// The servers that can vouch for one master.
#[derive(Debug)]
pub(super) enum Witness {
    Sentinels(Arc<dyn MasterResolver>),
    /// The master's own record of the other masters' replies, read on this connection.
    Cluster(Arc<Connection>, Mutex<DirectPongs>),
    /// Behind a single address, the service that promotes replicas cannot be asked.
    None,
}

impl Witness {
    /// Asks about the master at `master`. Ends within a limited time.
    pub(super) async fn testify(&self, master: &Endpoint) -> Testimony {
        match self {
            Witness::Sentinels(sentinels) => sentinels.testify(master).await,
            Witness::Cluster(connection, pongs) => ask_cluster_node(connection, pongs).await,
            Witness::None => Testimony::Unavailable,
        }
    }
}

async fn ask_cluster_node(connection: &Arc<Connection>, pongs: &Mutex<DirectPongs>) -> Testimony {
    let asked_at = Instant::now();
    let commands =
        [redis::cmd("CLUSTER").arg("NODES").to_owned(), redis::cmd("INFO").arg("server").to_owned()];
    let Ok(replies) = connection.pipeline(&commands, asked_at + connection.connect_timeout()).await else {
        return Testimony::Unheard;
    };
    let mut texts = Vec::new();
    for reply in replies {
        match reply {
            Ok(value) => texts.extend(text(value)),
            Err(error) if error.class() == ReplyClass::Busy => return Testimony::Unheard,
            Err(_) => return Testimony::Unavailable,
        }
    }
    let [nodes, server] = &texts[..] else { return Testimony::Unavailable };
    let server_time = server.lines().find_map(|line| line.strip_prefix("server_time_usec:")?.parse().ok());
    let Some(server_time) = server_time.map(Duration::from_micros) else { return Testimony::Unavailable };
    pongs.lock().testimony(nodes, server_time, asked_at)
}

/// A master counts as cut off once a ping to it has gone unanswered for this long.
const MAX_PING_TIME: Duration = Duration::from_secs(1);

/// After a partition, pongs count only from this time on. An election that it has started is over by then.
const ELECTION_TIME: Duration = Duration::from_secs(3);

/// The results of a cluster node's own pings of the other masters, by their IDs.
///
/// `pong-recv` also rises when a third node reports a pong, which shows nothing about a partition between the
/// two. Such gossip carries whole seconds. It soon overwrites a direct pong, so those are remembered.
#[derive(Debug, Default)]
pub(super) struct DirectPongs {
    heard_at: HashMap<String, Instant>,
    cut_off: HashSet<String>,
    /// When a master that had been cut off last came back.
    healed_at: Option<Instant>,
}

impl DirectPongs {
    /// Interprets the reply to `CLUSTER NODES` of a master whose clock then showed `server_time`.
    pub(super) fn testimony(&mut self, nodes: &str, server_time: Duration, asked_at: Instant) -> Testimony {
        let mut earlier = std::mem::take(&mut self.heard_at);
        let cut_off_earlier = std::mem::take(&mut self.cut_off);
        let mut voters = 0;
        let mut reachable = 0;
        let mut silences = Vec::new();
        for line in nodes.lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            let [id, _address, flags, _master, ping_sent, pong_received, _epoch, _link, slots @ ..] =
                &fields[..]
            else {
                continue;
            };
            // Only masters with slots vote. A slot in brackets is being moved.
            if slots.iter().all(|slot| slot.starts_with('[')) {
                continue;
            }
            voters += 1;
            let has_flag = |name: &str| flags.split(',').any(|flag| flag == name);
            let is_failing = has_flag("fail") || has_flag("fail?");
            let ping_sent =
                ping_sent.parse().ok().filter(|milliseconds| *milliseconds > 0).map(Duration::from_millis);
            if is_failing || ping_sent.is_some_and(|sent| sent + MAX_PING_TIME <= server_time) {
                self.cut_off.insert((*id).to_owned());
            } else if cut_off_earlier.contains(*id) {
                self.healed_at = Some(asked_at);
            }
            if is_failing {
                continue;
            }
            reachable += 1;
            if has_flag("myself") {
                silences.push(Duration::ZERO);
                continue;
            }
            let direct_pong = pong_received.parse().ok().filter(|milliseconds| milliseconds % 1_000 != 0);
            let silence = direct_pong
                .map(|milliseconds| server_time.saturating_sub(Duration::from_millis(milliseconds)));
            if let Some(heard_at) =
                silence.and_then(|silence| asked_at.checked_sub(silence)).or(earlier.remove(*id))
            {
                self.heard_at.insert((*id).to_owned(), heard_at);
                silences.push(asked_at.saturating_duration_since(heard_at));
            }
        }
        if reachable * 2 <= voters {
            return Testimony::Isolated;
        }
        if self.healed_at.is_some_and(|at| asked_at < at + ELECTION_TIME) {
            return Testimony::Unheard;
        }
        Testimony::of_majority(silences, voters, asked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the testimony of a master whose clock shows 100 s, beside a replica and a master without slots.
    fn testimony_with(other_masters: &[(&str, u64)], asked_at: Instant) -> Testimony {
        let mut lines = vec![
            "a :1@2 myself,master - 0 0 1 connected 0-99 [5->-b]".to_owned(),
            "r :1@2 slave a 0 100000 1 connected".to_owned(),
            "e :1@2 master - 0 100000 0 connected".to_owned(),
        ];
        let line =
            |(flags, pong): &(&str, u64)| format!("b{pong} :1@2 {flags} - 0 {} 2 connected 100", pong + 1);
        lines.extend(other_masters.iter().map(line));
        DirectPongs::default().testimony(&lines.join("\n"), Duration::from_millis(100_001), asked_at)
    }

    #[test]
    fn cluster_has_heard_from_a_master_when_most_masters_have_answered_it() {
        let now = Instant::now() + Duration::from_secs(100);
        let heard_ago = |seconds| Testimony::HeardAt(now - Duration::from_secs(seconds));
        assert_eq!(testimony_with(&[], now), heard_ago(0));
        assert_eq!(testimony_with(&[("master", 93_000)], now), heard_ago(7));
        assert_eq!(testimony_with(&[("master", 93_000), ("master", 98_000)], now), heard_ago(2));
        assert_eq!(testimony_with(&[("master", 93_000), ("master,fail", 98_000)], now), heard_ago(7));
    }

    #[test]
    fn pong_from_gossip_neither_counts_nor_hides_a_direct_one() {
        let now = Instant::now() + Duration::from_secs(100);
        let mut pongs = DirectPongs::default();
        let mut testimony = |pong: u64| {
            let nodes =
                format!("a :1@2 myself,master - 0 0 1 connected 0\nb :1@2 master - 0 {pong} 2 connected 1");
            pongs.testimony(&nodes, Duration::from_secs(100), now)
        };
        let heard = Testimony::HeardAt(now - Duration::from_millis(2_500));
        assert_eq!([99_000, 97_500, 99_000].map(&mut testimony), [Testimony::Unheard, heard, heard]);
    }

    #[test]
    fn pongs_count_only_three_seconds_after_a_partition_has_healed() {
        let start = Instant::now() + Duration::from_secs(100);
        let mut pongs = DirectPongs::default();
        let mut vouches = |(second, ping_and_pong): (u64, &str)| {
            let nodes = format!(
                "a :1@2 myself,master - 0 0 1 connected 0\nb :1@2 master - {ping_and_pong} 2 connected 1"
            );
            let asked_at = start + Duration::from_secs(second);
            matches!(pongs.testimony(&nodes, Duration::from_secs(100), asked_at), Testimony::HeardAt(_))
        };
        let replies = [(0, "95500 94000"), (1, "0 99500"), (3, "0 99500"), (4, "0 99500")];
        assert_eq!(replies.map(&mut vouches), [false, false, false, true]);
    }

    #[test]
    fn master_that_suspects_half_of_the_masters_is_isolated() {
        let now = Instant::now();
        assert_eq!(testimony_with(&[("master,fail?", 99_000)], now), Testimony::Isolated);
        assert_eq!(testimony_with(&[("master,fail?", 0), ("master,fail", 0)], now), Testimony::Isolated);
    }
}
