//! Models a client or coordinator: its connection, its polls, and one write at a time.
//!
//! One write in flight is the worst case for noticing a slow replica.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

use super::plan::{Deployment, Mistake};
use super::world::World;
use crate::connection::in_sync::{InSyncReplicas, Report, WaitCount};
use crate::connection::master_info::{Position, ServerProcess};
use crate::connection::witness::{DirectPongs, Testimony};

const POLL_MS: u64 = 300;
const RANKING_MS: u64 = 10_000;
const COMMAND_TIMEOUT_MS: u64 = 2_000;
pub(super) const PUBLISH_TIMEOUT_MS: u64 = 10_000;

/// A client asks the sentinels for the master this often, which is far less often than a real one does.
const SENTINEL_CHECK_MS: u64 = 1_500;

#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) started_ms: u64,
    pub(super) ended_ms: Option<u64>,
    pub(super) is_confirmed: bool,
}

struct Connection {
    server: usize,
    epoch: u32,
    process: ServerProcess,
    replied_at_ms: u64,
    /// The offset of its latest write.
    written: Option<u64>,
    /// The master's position after the write that awaits the replicas.
    position: Option<Position>,
}

impl Connection {
    fn open(world: &mut World) -> Option<Self> {
        let index = world.dial()?;
        let server = &world.servers.0[index];
        let mut description = server.describe_process(world.now_ms);
        if world.makes(Mistake::IgnoresUptime) {
            description = description.replace("uptime", "");
        }
        Some(Connection {
            server: index,
            epoch: server.connection_epoch,
            process: ServerProcess::parse(&description, world.instant(world.now_ms)),
            replied_at_ms: world.now_ms,
            written: None,
            position: None,
        })
    }
}

#[derive(Default)]
struct Watch {
    in_sync: InSyncReplicas,
    pongs: DirectPongs,
}

#[derive(Default)]
pub(super) struct Process {
    /// The latest announcement, and when it was asked for. A coordinator has none.
    pub(super) announcement: Option<(ReplicatedMaster, Instant)>,
    /// The index of the write in flight.
    pub(super) write: Option<usize>,
    connection: Option<Connection>,
    /// A cluster's client has one for each node, and any other has one in all.
    watches: BTreeMap<usize, Watch>,
    current_watch: usize,
    polled_at_ms: u64,
}

fn has_offsets(world: &World) -> bool {
    world.plan.deployment != Deployment::MovedNameWithoutOffsets
}

impl Process {
    pub(super) fn announce(&self, now: Instant) -> Option<(ReplicatedMaster, Instant)> {
        Some((self.watches.get(&self.current_watch)?.in_sync.announcement(0, now), now))
    }

    pub(super) fn step(&mut self, world: &mut World, writes: &mut [Write]) {
        let now_ms = world.now_ms;
        if let Some(timed_out) =
            self.write.take_if(|write| writes[*write].started_ms + PUBLISH_TIMEOUT_MS <= now_ms)
        {
            writes[timed_out].ended_ms = Some(now_ms);
            match &mut self.connection {
                // A write that is not confirmed makes a cluster's client read the slot map again.
                Some(_) if world.plan.deployment == Deployment::Cluster => self.connection = None,
                Some(connection) => connection.position = None,
                None => {}
            }
        }
        self.check_connection(world);
        let is_poll = self.polled_at_ms + POLL_MS <= now_ms;
        if is_poll {
            self.polled_at_ms = now_ms;
            self.inquire(world);
        }
        if !is_poll && self.write.is_none() {
            return;
        }
        if self.connection.is_none() {
            self.connection = Connection::open(world);
        }
        if self.send_round(world)
            && let Some(confirmed) = self.write.take()
        {
            writes[confirmed].ended_ms = Some(now_ms);
            writes[confirmed].is_confirmed = true;
        }
    }

    fn check_connection(&mut self, world: &World) {
        self.connection.take_if(|connection| {
            let is_closed = world.servers.0[connection.server].connection_epoch != connection.epoch;
            let has_timed_out = connection.replied_at_ms + COMMAND_TIMEOUT_MS <= world.now_ms;
            let asks_sentinels = world.plan.deployment == Deployment::Sentinel
                && world.now_ms.is_multiple_of(SENTINEL_CHECK_MS);
            is_closed || has_timed_out || (asks_sentinels && connection.server != world.named)
        });
    }

    /// Does what the real polling task does while the master is in doubt.
    fn inquire(&mut self, world: &mut World) {
        let Some(Watch { in_sync, pongs }) = self.watches.get_mut(&self.current_watch) else { return };
        let now = world.instant(world.now_ms);
        let deployment = world.plan.deployment;
        let needs_ranking = in_sync.replicas().is_some_and(|replicas| replicas.depends_on_ranking());
        if deployment == Deployment::Sentinel && (needs_ranking || world.now_ms % RANKING_MS < POLL_MS) {
            in_sync.rank(vec![world.ranking()]);
        }
        let Some(server) = self.connection.as_ref().map(|connection| connection.server) else { return };
        if !in_sync.is_in_doubt() || !world.servers.0[server].answers_clients() {
            return;
        }
        if deployment.is_one_address()
            && !world.makes(Mistake::OpensNoFreshConnections)
            && let Some(scout) = Connection::open(world)
            && in_sync
                .prefers(&world.servers.info(scout.server, has_offsets(world), world.now_ms), &scout.process)
        {
            self.connection = Some(scout);
            return;
        }
        if !world.makes(Mistake::DoesNotListen) {
            // Behind a NAT, a server does not know the address by which the sentinels name it.
            let has_nat = world.plan.seed.is_multiple_of(3);
            in_sync.overhear(world.hello(server), (!has_nat).then(|| world.servers.0[server].address()));
        }
        if in_sync.needs_witness(now) {
            let testimony = match deployment {
                _ if world.makes(Mistake::IgnoresWitness) => Testimony::Unavailable,
                Deployment::Sentinel => {
                    world.heard_by_sentinels(server).map_or(Testimony::Unheard, Testimony::HeardAt)
                }
                Deployment::Cluster => {
                    pongs.testimony(&world.cluster_nodes(server), Duration::from_millis(world.now_ms), now)
                }
                _ => Testimony::Unavailable,
            };
            in_sync.hear(testimony, now);
        }
    }

    fn start_watch(announcement: Option<&(ReplicatedMaster, Instant)>, world: &World) -> Watch {
        let announcement = announcement.filter(|_| !world.makes(Mistake::IgnoresAnnouncement));
        let announced = announcement.map(|(master, at)| InSyncReplicas::announced(master, *at));
        let mut in_sync = announced.unwrap_or_default();
        if world.plan.deployment == Deployment::Sentinel {
            in_sync.rank(vec![world.ranking()]);
        }
        Watch { in_sync, pongs: DirectPongs::default() }
    }

    /// Sends the write unless this connection has carried it, and `WAIT` and `INFO`. Returns whether the write is
    /// confirmed.
    fn send_round(&mut self, world: &mut World) -> bool {
        let now_ms = world.now_ms;
        let Some(connection) = &mut self.connection else { return false };
        let server = &mut world.servers.0[connection.server];
        if !server.answers_clients() {
            return false;
        }
        connection.replied_at_ms = now_ms;
        server.wants_acknowledgements |= self.write.is_some();
        if self.write.is_some() && connection.position.is_none() {
            server.append(self.write, now_ms);
            connection.written = Some(server.offset());
        }
        let wait_count = connection.written.map(|offset| server.replicas_at(offset));

        self.current_watch = if world.plan.deployment == Deployment::Cluster { connection.server } else { 0 };
        let start = || Self::start_watch(self.announcement.as_ref(), world);
        let in_sync = &mut self.watches.entry(self.current_watch).or_insert_with(start).in_sync;
        let now = world.instant(now_ms);
        let info = world.servers.info(connection.server, has_offsets(world), now_ms);
        let wait = wait_count.map(|confirmed| WaitCount { asked: info.replicas.len().max(1), confirmed });
        let report =
            Report { info: &info, process: &connection.process, wait, sent_at: now, received_at: now };
        in_sync.observe(&report);
        if in_sync.is_unverified() && world.makes(Mistake::TrustsAnyNewMaster) {
            *in_sync = InSyncReplicas::default();
            in_sync.observe(&report);
        }

        if self.write.is_none() {
            return false;
        }
        let position = connection.position.get_or_insert_with(|| info.position());
        let is_covered = info.has_produced(position);
        let has_replicas = match world.makes(Mistake::ConfirmsByOffsetZero) {
            true => info.replicas_at(position.offset),
            false => in_sync.confirmations(&info, wait_count.unwrap_or(0), Some(position)),
        };
        let is_confirmed = is_covered && has_replicas >= in_sync.required();
        if is_confirmed || !is_covered {
            connection.position = None;
        }
        is_confirmed
    }
}
