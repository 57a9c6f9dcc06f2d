//! A Redis Cluster: three masters, each with one replica.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use redis::{FromRedisValue, RedisResult};

use super::bus::{Bus, Link};
use super::commands::parse_info;
use super::server::{Options, RedisServer};
use super::slot_move::SlotMove;
use crate::os::ports::BUS_OFFSET;
use crate::proxy::{Hook, Proxy};
use crate::wait::wait_for;

/// The addresses that nodes announce to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Announced {
    /// Their real addresses.
    #[default]
    Reachable,
    /// Ports that only other nodes can connect to, as behind NAT.
    Ports,
    /// Unresolvable host names with the real ports. Needs Redis 7.
    HostNames,
}

/// Options of a [`RedisCluster`].
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The number of masters, each of which has one replica. Default: 3.
    pub masters: usize,
    /// The addresses that nodes announce.
    pub announced: Announced,
    /// Extra `redis-server` arguments. Without `--appendonly yes`, a master that restarts before
    /// failover comes back empty.
    pub arguments: Vec<String>,
    /// Whether the bus runs through proxies, which [`RedisCluster::cut_bus`] needs.
    pub has_cuttable_bus: bool,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        ClusterSettings {
            masters: 3,
            announced: Announced::default(),
            arguments: Vec::new(),
            has_cuttable_bus: false,
        }
    }
}

/// A running cluster, killed on drop. Nodes are identified by index, and the first half start as masters.
pub struct RedisCluster {
    nodes: Vec<RedisServer>,
    /// The `host:port` that each node announces.
    announced: Vec<String>,
    /// Time of each node's last observed election.
    elections: Mutex<BTreeMap<usize, Instant>>,
    bus: Option<Bus>,
    _proxies: Vec<Proxy>,
}

const SLOTS: usize = 16_384;
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

impl RedisCluster {
    /// Starts a cluster and waits until it is healthy.
    pub fn start() -> Self {
        Self::start_with(ClusterSettings::default())
    }

    /// Like [`Self::start`], with custom settings.
    pub fn start_with(settings: ClusterSettings) -> Self {
        let (mut nodes, mut announced, mut proxies) = (Vec::new(), Vec::new(), Vec::new());
        let bus = settings.has_cuttable_bus.then(|| Bus::start(2 * settings.masters));
        for index in 0..2 * settings.masters {
            let (proxy, node) = start_node(index, &settings, bus.as_ref());
            announced.push(match settings.announced {
                Announced::Reachable => format!("127.0.0.1:{}", node.port()),
                Announced::Ports => format!("127.0.0.1:{}", proxy.as_ref().unwrap().port()),
                Announced::HostNames => format!("{}:{}", host_name(index), node.port()),
            });
            if let Some(proxy) = &proxy {
                proxy.set_upstream(Some(node.port()));
            }
            nodes.push(node);
            proxies.extend(proxy);
        }
        let cluster = RedisCluster { nodes, announced, elections: Mutex::default(), bus, _proxies: proxies };
        cluster.create();
        cluster.wait_until_healthy();
        cluster
    }

    /// Returns the real URLs of the nodes.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(RedisServer::url).collect()
    }

    /// Maps each announced `host:port` to the real one.
    pub fn mappings(&self) -> BTreeMap<String, String> {
        let real = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port()));
        self.announced.iter().cloned().zip(real).collect()
    }

    /// Returns the node at `index`.
    pub fn node(&self, index: usize) -> &RedisServer {
        &self.nodes[index]
    }

    /// Indices of all nodes.
    pub fn indices(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// Runs a command on one node without following redirections.
    pub fn try_command<T: FromRedisValue>(&self, index: usize, args: &[&str]) -> RedisResult<T> {
        self.nodes[index].try_query(args)
    }

    /// Like [`Self::try_command`], but panics on error.
    pub fn command<T: FromRedisValue>(&self, index: usize, args: &[&str]) -> T {
        self.nodes[index].query(args)
    }

    /// Runs a command on the master of `key`.
    pub fn command_for<T: FromRedisValue>(&self, key: &str, args: &[&str]) -> T {
        self.command(self.master_of(key), args)
    }

    /// Returns the hash slot of `key`.
    pub fn slot_of(&self, key: &str) -> u16 {
        self.command(self.reachable_node(), &["CLUSTER", "KEYSLOT", key])
    }

    /// Returns the master of `key`, once all running nodes agree.
    pub fn master_of(&self, key: &str) -> usize {
        self.master_of_slot(self.slot_of(key))
    }

    /// Returns the master of `slot`, once all running nodes agree.
    pub fn master_of_slot(&self, slot: u16) -> usize {
        wait_for(&format!("the nodes agree on the master of slot {slot}"), || {
            let mut masters = self.views()?.into_iter().map(|view| view.master_of_slot(slot));
            let first = masters.next().ok_or("no node is running")?.ok_or("slot is unassigned")?;
            if masters.all(|other| other.as_ref() == Some(&first)) {
                self.index_of(&first)
            } else {
                Err("nodes disagree".into())
            }
        })
    }

    /// Returns the running masters in ascending order.
    pub fn masters(&self) -> Vec<usize> {
        self.indices().filter(|&index| self.nodes[index].is_master()).collect()
    }

    /// Returns a running replica of `master`, which may itself be down.
    pub fn replica_of(&self, master: usize) -> usize {
        let id = self.id(master);
        wait_for(&format!("node {master} has a replica"), || {
            let view = View::of(&self.nodes[self.reachable_node()])?;
            let replicas = view.rows.iter().filter(|row| row.master == id);
            let indices = replicas.map(|row| self.index_of(&row.id)).collect::<Result<Vec<_>, _>>()?;
            indices
                .into_iter()
                .find(|&index| self.nodes[index].is_alive())
                .ok_or_else(|| "no running replica".into())
        })
    }

    /// Kills a node.
    pub fn kill(&self, index: usize) {
        self.wait_for_successor_vote_expiry(index);
        self.nodes[index].kill();
    }

    /// Restarts a killed node, which rejoins the cluster.
    pub fn restart(&self, index: usize) {
        self.nodes[index].start_again();
        self.elections.lock().remove(&index);
    }

    /// Sends SIGSTOP to a node.
    pub fn pause(&self, index: usize) {
        self.wait_for_successor_vote_expiry(index);
        self.nodes[index].pause();
    }

    /// Sends SIGCONT to a node.
    pub fn resume(&self, index: usize) {
        self.nodes[index].resume();
    }

    /// Cuts the bus between the node `index` and each of `others`. Connections stay open, and
    /// replication goes on.
    pub fn cut_bus(&self, index: usize, others: &[usize]) {
        let link =
            |sender: usize, receiver_index| Link { sender_port: self.nodes[sender].port(), receiver_index };
        let links = others.iter().flat_map(|&other| [link(index, other), link(other, index)]);
        self.bus.as_ref().unwrap().set_cut(links.collect());
    }

    /// Ends [`Self::cut_bus`]. The data that was held back arrives.
    pub fn repair_bus(&self) {
        self.bus.as_ref().unwrap().set_cut(BTreeSet::new());
    }

    /// Returns the `pong-recv` that the node `index` lists for `other`.
    pub fn pong_received(&self, index: usize, other: usize) -> SystemTime {
        let port = self.announced_port(other);
        let view = View::of(&self.nodes[index]).unwrap();
        view.rows.iter().find(|row| row.port == port).unwrap().pong_received
    }

    /// Promotes `replica` without data loss (`CLUSTER FAILOVER`) and waits until the cluster is
    /// healthy.
    pub fn take_over(&self, replica: usize) {
        let (id, master) = (self.id(replica), self.master_of_replica(replica));
        let slot = self.first_slot_of(master);
        self.wait_for_vote_expiry(replica);
        // Masters vote once per two node timeouts, and a manual failover without votes is aborted
        // after 5 s. Retry in that case.
        let mut requested: Option<Instant> = None;
        wait_for(&format!("node {replica} is a master"), || {
            if self.views()?.iter().all(|view| view.master_of_slot(slot).as_ref() == Some(&id)) {
                return Ok(());
            }
            if !self.nodes[replica].is_master()
                && requested.is_none_or(|at| at.elapsed() > Duration::from_secs(6))
            {
                self.command::<()>(replica, &["CLUSTER", "FAILOVER"]);
                requested = Some(Instant::now());
            }
            Err("not all nodes see it".into())
        });
        self.record_election(replica);
        self.wait_until_healthy();
    }

    /// Waits until `slot` has failed over from the node `from`, and returns the new master.
    pub fn wait_for_failover(&self, slot: u16, from: usize) -> usize {
        let former = self.id(from);
        let successor = wait_for(&format!("slot {slot} fails over from node {from}"), || {
            let views = self.views_except(from)?;
            let master = views
                .first()
                .ok_or("no node is running")?
                .master_of_slot(slot)
                .ok_or("slot is unassigned")?;
            if master == former { Err("master is unchanged".into()) } else { self.index_of(&master) }
        });
        wait_for("all other nodes see the failover", || self.is_serving(&self.views_except(from)?));
        assert!(self.nodes[successor].is_master());
        self.record_election(successor);
        successor
    }

    /// Waits until all running nodes report `cluster_state:ok` and agree on the slot map.
    pub fn wait_until_serving(&self) {
        wait_for("the cluster serves all slots", || self.is_serving(&self.views()?));
    }

    /// Waits until all nodes are up and agree on the topology, and all replicas are in sync.
    /// Failover needs this state.
    pub fn wait_until_healthy(&self) {
        let nodes = self.nodes.len();
        wait_for("the cluster is healthy", || {
            let views = self.views()?;
            if views.len() < nodes || views.iter().any(|view| view.rows.len() < nodes) {
                return Err(format!("{} of {nodes} nodes are up; discovery is incomplete", views.len()));
            }
            if let Some(row) = views.iter().flat_map(|view| &view.rows).find(|row| !row.is_healthy) {
                return Err(format!("{row:?}"));
            }
            self.is_serving(&views)?;
            // Replica roles propagate last. Until then, a node omits replicas from its slot map.
            let replication = views[0].replication();
            if replication.len() != nodes / 2 || views.iter().any(|view| view.replication() != replication) {
                return Err(format!("nodes disagree on the replicas: {views:?}"));
            }
            let replicas = self.nodes.iter().filter(|node| !node.is_master());
            replicas.map(RedisServer::check_synced).collect::<Result<Vec<_>, _>>().map(drop)
        });
    }

    /// Starts migrating `slot` to the master `to`. Keys move only through the returned
    /// [`SlotMove`].
    pub fn start_slot_move(&self, slot: u16, to: usize) -> SlotMove<'_> {
        SlotMove::begin(self, slot, to)
    }

    /// Returns the node's cluster id.
    pub(super) fn id(&self, index: usize) -> String {
        let port = self.announced_port(index);
        wait_for(&format!("the id of node {index} is known"), || {
            let view = View::of(&self.nodes[self.reachable_node()])?;
            let row = view.rows.into_iter().find(|row| row.port == port);
            row.map(|row| row.id).ok_or_else(|| "unknown node".into())
        })
    }

    pub(super) fn announced_port(&self, index: usize) -> String {
        self.announced[index].rsplit_once(':').unwrap().1.to_owned()
    }

    fn record_election(&self, index: usize) {
        self.elections.lock().insert(index, Instant::now());
    }

    /// Keeps two elections of the same node apart.
    ///
    /// Redis 7.0 resets `failover_auth_count` only four node timeouts after an election. A node
    /// that runs again sooner counts its old votes and claims the slots with an epoch that the
    /// others ignore.
    fn wait_for_vote_expiry(&self, candidate: usize) {
        let elected = self.elections.lock().get(&candidate).copied();
        let wait = elected.map(|at| (NODE_TIMEOUT * 4 + NODE_TIMEOUT / 2).saturating_sub(at.elapsed()));
        sleep(wait.unwrap_or_default());
    }

    /// Waits for every recently elected node, because the replicas of `master` may still be
    /// changing.
    fn wait_for_successor_vote_expiry(&self, master: usize) {
        if self.nodes[master].is_master() {
            self.indices()
                .filter(|&index| index != master)
                .for_each(|index| self.wait_for_vote_expiry(index));
        }
    }

    fn master_of_replica(&self, replica: usize) -> usize {
        wait_for(&format!("node {replica} is a replica"), || {
            let view = View::of(&self.nodes[replica])?;
            let row = view.rows.iter().find(|row| row.is_myself).ok_or("no `myself` row")?;
            self.index_of(&row.master)
        })
    }

    fn first_slot_of(&self, master: usize) -> u16 {
        let id = self.id(master);
        wait_for(&format!("node {master} serves slots"), || {
            let view = View::of(&self.nodes[self.reachable_node()])?;
            let row = view.rows.iter().find(|row| row.id == id).ok_or("unknown node")?;
            row.slots.first().map(|slots| slots.0).ok_or_else(|| "no slots".into())
        })
    }

    fn index_of(&self, id: &str) -> Result<usize, String> {
        let view = View::of(&self.nodes[self.reachable_node()])?;
        let row = view.rows.iter().find(|row| row.id == id).ok_or_else(|| format!("unknown node {id}"))?;
        let matches = |address: &String| address.rsplit_once(':').unwrap().1 == row.port;
        self.announced.iter().position(matches).ok_or_else(|| format!("unexpected node {row:?}"))
    }

    fn reachable_node(&self) -> usize {
        wait_for("a node is reachable", || {
            self.indices()
                .find(|&index| {
                    self.nodes[index].is_running() && self.try_command::<String>(index, &["PING"]).is_ok()
                })
                .ok_or_else(|| "no reply to PING".into())
        })
    }

    fn views(&self) -> Result<Vec<View>, String> {
        self.nodes.iter().filter(|node| node.is_running()).map(View::of).collect()
    }

    fn views_except(&self, index: usize) -> Result<Vec<View>, String> {
        let others =
            self.nodes.iter().enumerate().filter(|(other, node)| *other != index && node.is_running());
        others.map(|(_, node)| View::of(node)).collect()
    }

    fn is_serving(&self, views: &[View]) -> Result<(), String> {
        let first = views.first().ok_or("no node is running")?;
        for view in views {
            if view.state != "ok" || view.slot_owners() != first.slot_owners() {
                return Err(format!("{view:?} is not {first:?}"));
            }
        }
        Ok(())
    }

    /// Forms the cluster. `redis-cli --cluster create` would need reachable announced addresses.
    fn create(&self) {
        let nodes = self.nodes.len();
        let masters = nodes / 2;
        for (index, node) in self.nodes.iter().enumerate() {
            // Distinct epochs skip the slow resolution of epoch collisions.
            node.query::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index < masters {
                let first = index * SLOTS / masters;
                let slots: Vec<String> =
                    (first..(index + 1) * SLOTS / masters).map(|slot| slot.to_string()).collect();
                let slots = slots.iter().map(String::as_str);
                node.query::<()>(&["CLUSTER", "ADDSLOTS"].into_iter().chain(slots).collect::<Vec<_>>());
            }
            let bus = bus_port(0, self.nodes[0].port(), self.bus.as_ref()).to_string();
            node.query::<()>(&["CLUSTER", "MEET", "127.0.0.1", &self.announced_port(0), &bus]);
        }
        wait_for("all nodes have met", || {
            let views = self.views()?;
            let is_met = |view: &View| view.rows.len() == nodes && view.rows.iter().all(|row| row.is_healthy);
            if views.iter().all(is_met) { Ok(()) } else { Err(format!("{views:?}")) }
        });
        for replica in masters..nodes {
            let master = self.id(replica - masters);
            self.command::<()>(replica, &["CLUSTER", "REPLICATE", &master]);
        }
    }
}

fn host_name(index: usize) -> String {
    format!("node-{index}.invalid")
}

/// Source address of node-to-node connections, which distinguishes them from clients.
const NODE_SOURCE_IP: &str = "127.0.0.86";

/// Rejects connections that do not come from another node.
#[derive(Clone)]
struct NodesOnly;

impl Hook for NodesOnly {
    fn accept(&self, peer: SocketAddr) -> bool {
        peer.ip().to_string() == NODE_SOURCE_IP
    }
}

/// Returns the bus port that a node announces, given its real client port.
fn bus_port(index: usize, port: u16, bus: Option<&Bus>) -> u16 {
    bus.map_or(port + BUS_OFFSET, |bus| bus.proxy(index).port())
}

fn start_node(index: usize, settings: &ClusterSettings, bus: Option<&Bus>) -> (Option<Proxy>, RedisServer) {
    let proxy = (settings.announced == Announced::Ports).then(|| Proxy::with_hook(None, NodesOnly));
    let node = RedisServer::launch(|port| {
        let mut arguments = Vec::new();
        let mut set =
            |name: &str, value: &dyn ToString| arguments.extend([format!("--{name}"), value.to_string()]);
        set("cluster-enabled", &"yes");
        set("cluster-node-timeout", &NODE_TIMEOUT.as_millis());
        set("cluster-announce-ip", &"127.0.0.1");
        // Let stale replicas take over, because tests kill nodes in quick succession.
        set("cluster-replica-validity-factor", &0);
        if proxy.is_some() || bus.is_some() {
            set("cluster-announce-bus-port", &bus_port(index, port, bus));
        }
        if let Some(proxy) = &proxy {
            set("cluster-announce-port", &proxy.port());
            set("bind-source-addr", &NODE_SOURCE_IP);
        } else if settings.announced == Announced::HostNames {
            set("cluster-announce-hostname", &host_name(index));
            set("cluster-preferred-endpoint-type", &"hostname");
        }
        arguments.extend_from_slice(&settings.arguments);
        Options { arguments, ..Options::default() }
    });
    if let Some(bus) = bus {
        bus.proxy(index).set_upstream(Some(node.port() + BUS_OFFSET));
    }
    (proxy, node)
}

/// One node's view of the cluster.
#[derive(Debug)]
struct View {
    state: String,
    rows: Vec<Row>,
}

/// One line of `CLUSTER NODES`.
#[derive(Debug)]
struct Row {
    id: String,
    port: String,
    is_myself: bool,
    /// Neither failing nor unknown, and its bus is connected.
    is_healthy: bool,
    /// `-` for masters.
    master: String,
    pong_received: SystemTime,
    /// First and last slot of each range.
    slots: Vec<(u16, u16)>,
}

impl View {
    fn of(node: &RedisServer) -> Result<Self, String> {
        let query = |args: &[&str]| {
            node.try_query::<String>(args).map_err(|error| format!("port {}: {error}", node.port()))
        };
        let state = parse_info(&query(&["CLUSTER", "INFO"])?).remove("cluster_state").unwrap_or_default();
        let rows = query(&["CLUSTER", "NODES"])?.lines().map(Row::parse).collect::<Option<_>>();
        Ok(View { state, rows: rows.ok_or("malformed CLUSTER NODES reply")? })
    }

    fn master_of_slot(&self, slot: u16) -> Option<String> {
        let serves = |row: &&Row| row.slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
        self.rows.iter().find(serves).map(|row| row.id.clone())
    }

    fn slot_owners(&self) -> BTreeMap<&str, &[(u16, u16)]> {
        let serving = self.rows.iter().filter(|row| !row.slots.is_empty());
        serving.map(|row| (row.id.as_str(), row.slots.as_slice())).collect()
    }

    /// The master of each replica.
    fn replication(&self) -> BTreeMap<&str, &str> {
        let replicas = self.rows.iter().filter(|row| row.master != "-");
        replicas.map(|row| (row.id.as_str(), row.master.as_str())).collect()
    }
}

impl Row {
    /// Parses `id ip:port@bus,host flags master ping pong epoch link slots...`, skipping migrating
    /// slots (`[slot->-id]`).
    fn parse(line: &str) -> Option<Self> {
        let args: Vec<&str> = line.split(' ').collect();
        let (id, address, flags, master, link) =
            (args.first()?, args.get(1)?, args.get(2)?, args.get(3)?, args.get(7)?);
        let port = address.split('@').next()?.rsplit_once(':')?.1;
        let slots = args.iter().skip(8).filter(|word| !word.starts_with('['));
        let range = |word: &&str| {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            Some((first.parse().ok()?, last.parse().ok()?))
        };
        Some(Row {
            id: (*id).to_owned(),
            port: port.to_owned(),
            is_myself: flags.contains("myself"),
            is_healthy: *link == "connected"
                && !flags.split(',').any(|flag| matches!(flag, "fail" | "fail?" | "handshake")),
            master: (*master).to_owned(),
            pong_received: UNIX_EPOCH + Duration::from_millis(args.get(5)?.parse().ok()?),
            slots: slots.map(range).collect::<Option<_>>()?,
        })
    }
}
