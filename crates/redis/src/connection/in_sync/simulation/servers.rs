//! Models Redis servers, and the replication between them.

use std::collections::BTreeMap;

use super::plan::Fault;
use crate::connection::master_info::{Fork, ListedReplica, MasterInfo};

pub(super) const HOST: &str = "redis";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// `None` for a command that needs no confirmation, such as a lease renewal.
    pub(super) write: Option<usize>,
    at_ms: u64,
}

/// A master's record of a connected replica.
#[derive(Clone, Copy, Debug)]
struct Link {
    copied_at_ms: u64,
    acknowledged: u64,
    acknowledged_at_ms: u64,
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) port: String,
    pub(super) fault: Option<Fault>,
    /// Counts the restarts, and the changes of its role, which also close its connections.
    pub(super) connection_epoch: u32,
    pub(super) started_ms: Option<u64>,
    /// `None` for a master.
    pub(super) master: Option<usize>,
    /// When it last got anything from its master.
    pub(super) linked_at_ms: u64,
    /// When it last became a replica that is fit to be in sync.
    pub(super) recovered_at_ms: Option<u64>,
    /// The offset of an entry is its position plus 1.
    pub(super) log: Vec<Entry>,
    /// Whether a `WAIT` has asked the replicas to acknowledge.
    pub(super) wants_acknowledgements: bool,
    replication_id: String,
    fork: Option<(String, u64)>,
    has_backlog: bool,
    links: BTreeMap<usize, Link>,
}

impl Server {
    pub(super) fn address(&self) -> String {
        format!("{HOST}:{}", self.port)
    }

    pub(super) fn offset(&self) -> u64 {
        self.log.len() as u64
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.fault, Some(Fault::Crash { .. }))
    }

    pub(super) fn answers_clients(&self) -> bool {
        !self.is_down() && self.fault != Some(Fault::Freeze)
    }

    pub(super) fn answers_peers(&self) -> bool {
        self.answers_clients() && self.fault != Some(Fault::Partition)
    }

    pub(super) fn is_serving_master(&self) -> bool {
        self.master.is_none() && self.answers_clients()
    }

    pub(super) fn append(&mut self, write: Option<usize>, now_ms: u64) {
        self.log.push(Entry { write, at_ms: now_ms });
    }

    /// Returns the result of a `WAIT` on a connection whose last write has `offset`.
    pub(super) fn replicas_at(&self, offset: u64) -> usize {
        self.links.values().filter(|link| link.acknowledged >= offset).count()
    }

    /// Returns its reply to `INFO server`.
    pub(super) fn describe_process(&self, now_ms: u64) -> String {
        let uptime = self.started_ms.map_or(3_600, |started_ms| now_ms / 1_000 - started_ms / 1_000);
        format!("run_id:{}-{:?}\nuptime_in_seconds:{uptime}", self.port, self.started_ms)
    }

    fn start_history(&mut self, keeps_earlier: bool, now_ms: u64) {
        let new_id = format!("{}-{now_ms}-{}", self.port, self.connection_epoch);
        let earlier_id = std::mem::replace(&mut self.replication_id, new_id);
        self.fork = keeps_earlier.then(|| (earlier_id, self.offset()));
    }

    pub(super) fn set_fault(&mut self, fault: Option<Fault>, now_ms: u64) {
        if let Some(Fault::Crash { has_snapshot }) = self.fault {
            self.started_ms = Some(now_ms);
            self.has_backlog = has_snapshot;
            self.start_history(has_snapshot, now_ms);
        }
        self.fault = fault;
        if self.is_down() {
            self.connection_epoch += 1;
            self.links.clear();
        }
    }

    pub(super) fn promote(&mut self, now_ms: u64) {
        self.master = None;
        self.has_backlog = true;
        self.connection_epoch += 1;
        self.start_history(true, now_ms);
    }

    pub(super) fn follow(&mut self, master: usize) {
        self.master = Some(master);
        self.connection_epoch += 1;
        self.links.clear();
    }
}

#[derive(Debug)]
pub(super) struct Servers(pub(super) Vec<Server>);

impl Servers {
    /// Returns a master and its replicas, which have been in sync for long.
    pub(super) fn new(count: usize) -> Self {
        let link = Link { copied_at_ms: 0, acknowledged: 1, acknowledged_at_ms: 0 };
        let server = |index: usize| Server {
            port: index.to_string(),
            fault: None,
            connection_epoch: 0,
            started_ms: None,
            master: (index > 0).then_some(0),
            linked_at_ms: 0,
            recovered_at_ms: None,
            log: vec![Entry { write: None, at_ms: 0 }],
            wants_acknowledgements: false,
            replication_id: "first".to_owned(),
            fork: None,
            has_backlog: true,
            links: (1..count).filter(|_| index == 0).map(|replica| (replica, link)).collect(),
        };
        Servers((0..count).map(server).collect())
    }

    /// Returns the reply to `INFO replication` of the master at `index`.
    pub(super) fn info(&self, index: usize, has_offsets: bool, now_ms: u64) -> MasterInfo<'_> {
        let master = &self.0[index];
        let shown = |number: u64| if has_offsets { number } else { 0 };
        let list = |(replica, link): (&usize, &Link)| ListedReplica {
            host: HOST,
            port: &self.0[*replica].port,
            is_online: link.copied_at_ms <= now_ms,
            offset: shown(link.acknowledged),
            // Redis subtracts whole seconds.
            lag_seconds: shown(now_ms / 1_000 - link.acknowledged_at_ms / 1_000),
        };
        MasterInfo {
            replication_id: &master.replication_id,
            offset: shown(master.offset()),
            fork: master
                .fork
                .as_ref()
                .map(|(id, offset)| Fork { replication_id: id, offset: shown(*offset) }),
            has_backlog: master.has_backlog,
            replicas: master.links.iter().map(list).collect(),
        }
    }

    pub(super) fn replicate(&mut self, copy_ms: u64, now_ms: u64) {
        for master in 0..self.0.len() {
            for replica in (0..self.0.len()).filter(|replica| *replica != master) {
                self.exchange(master, replica, copy_ms, now_ms);
            }
        }
        self.0.iter_mut().for_each(|server| server.wants_acknowledgements = false);
    }

    fn exchange(&mut self, master_index: usize, index: usize, copy_ms: u64, now_ms: u64) {
        let [master, replica] = self.0.get_disjoint_mut([master_index, index]).unwrap();
        // A master does not notice that a connection has closed while it is frozen or cut off.
        if master.master.is_some() || !master.answers_peers() {
            return;
        }
        if replica.master != Some(master_index)
            || replica.is_down()
            || replica.fault == Some(Fault::BrokenLink)
        {
            master.links.remove(&index);
            return;
        }
        if !replica.answers_peers() {
            return;
        }
        if !master.links.contains_key(&index) {
            if !std::mem::replace(&mut master.has_backlog, true) {
                master.start_history(false, now_ms);
            }
            let is_before_fork =
                |(id, offset): &(String, u64)| *id == replica.replication_id && replica.offset() <= *offset;
            let can_continue = replica.replication_id == master.replication_id
                || master.fork.as_ref().is_some_and(is_before_fork);
            let copied_at_ms = if can_continue { now_ms } else { now_ms + copy_ms };
            master.links.insert(index, Link { copied_at_ms, acknowledged: 0, acknowledged_at_ms: now_ms });
        }
        let link = master.links.get_mut(&index).unwrap();
        if now_ms < link.copied_at_ms {
            return;
        }
        if link.acknowledged == 0 {
            replica.log.clone_from(&master.log);
            replica.replication_id.clone_from(&master.replication_id);
            replica.recovered_at_ms = Some(now_ms);
        }
        let delay_ms = if let Some(Fault::Delay { milliseconds }) = replica.fault { milliseconds } else { 0 };
        let unsent = &master.log[replica.log.len()..];
        replica.log.extend(unsent.iter().take_while(|entry| entry.at_ms + delay_ms <= now_ms));
        replica.linked_at_ms = now_ms;
        if master.wants_acknowledgements
            || link.acknowledged == 0
            || link.acknowledged_at_ms + 1_000 <= now_ms
        {
            link.acknowledged = replica.offset();
            link.acknowledged_at_ms = now_ms;
        }
    }
}
