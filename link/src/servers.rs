//! The servers behind the store: one, or the nodes of a cluster. Whoever sends a command names its key and nothing else.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ::redis::{Cmd, Value};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::dial::{Dialer, Endpoint};
use super::home::{self, Here};
use super::link::{Answer, Failure, Link, Patience, Target};
use crate::error::LinkError;

/// Connections for commits that wait for replicas: each is blocked while one of them waits.
const DURABLE_CONNECTIONS: usize = 8;

/// Which connection of a server a command goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Critical sections and what belongs to them.
    Work,
    /// What people read: a large answer delays no commit.
    Monitoring,
    /// Commits that wait for replicas; a wait blocks its connection.
    Durable,
    /// Commands that block, such as `XREADGROUP … BLOCK`: every key has a connection of its own, made when it is first
    /// needed and closed by [`Servers::end_blocking`].
    Blocking,
}

/// The connections to one server.
#[derive(Debug)]
pub struct Node {
    work: Vec<Arc<Link>>,
    /// Of threads that keep connections, by their number.
    kept: Mutex<HashMap<usize, Arc<Link>>>,
    monitoring: Arc<Link>,
    durable: Vec<Arc<Link>>,
    /// By key.
    blocking: Mutex<HashMap<String, Arc<Link>>>,
    dialer: Arc<Dialer>,
    target: Target,
    /// The last wait for replicas of this server came short: the next ones only look whether they are back.
    replicas_are_short: AtomicBool,
}

impl Node {
    /// Connections that are made when they are first needed.
    pub fn new(dialer: &Arc<Dialer>, target: &Target, connections: usize) -> Self {
        let link = || Arc::new(Link::new(Arc::clone(dialer), target.clone()));
        let some = |count| (0..count).map(|_| link()).collect();
        Node {
            work: some(connections),
            kept: Mutex::default(),
            monitoring: link(),
            durable: some(connections.max(DURABLE_CONNECTIONS)),
            blocking: Mutex::default(),
            dialer: Arc::clone(dialer),
            target: target.clone(),
            replicas_are_short: AtomicBool::new(false),
        }
    }

    /// All calls of one thread that concern one key go through one connection of a lane.
    pub fn link(&self, lane: Lane, key: &str) -> Arc<Link> {
        let links = match lane {
            Lane::Work => match home::here() {
                Some(here) => return self.kept_by(here),
                None => &self.work,
            },
            Lane::Durable => &self.durable,
            Lane::Monitoring => return Arc::clone(&self.monitoring),
            Lane::Blocking => {
                let mut blocking = self.blocking();
                let made = || Arc::new(Link::new(Arc::clone(&self.dialer), self.target.clone()));
                return Arc::clone(blocking.entry(key.to_owned()).or_insert_with(made));
            }
        };
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let at = usize::try_from(hasher.finish() % links.len() as u64).unwrap_or_default();
        Arc::clone(&links[at])
    }

    fn kept_by(&self, here: Here) -> Arc<Link> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let made = || Arc::new(Link::on(here.runtime, Arc::clone(&self.dialer), self.target.clone()));
        Arc::clone(kept.entry(here.number).or_insert_with(made))
    }

    fn blocking(&self) -> MutexGuard<'_, HashMap<String, Arc<Link>>> {
        self.blocking.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the command that blocks on a key's connection of [`Lane::Blocking`], if one does.
    pub(crate) async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, Failure> {
        let blocked = self.blocking().get(key).and_then(|link| link.client_id());
        let Some(id) = blocked else { return Ok(false) };
        let mut command = ::redis::cmd("CLIENT");
        command.arg("UNBLOCK").arg(id);
        let answer = self.link(Lane::Work, key).command(&command, deadline).await?;
        Ok(answer == Value::Int(1))
    }

    /// Forgets the connection of [`Lane::Blocking`] that a key has.
    pub(crate) fn end_blocking(&self, key: &str) {
        self.blocking().remove(key);
    }

    /// Whether the last wait for its replicas came short.
    pub fn replicas_are_short(&self) -> &AtomicBool {
        &self.replicas_are_short
    }

    /// All of them.
    pub fn links(&self) -> impl Iterator<Item = Arc<Link>> {
        let mut others: Vec<_> = self.blocking().values().cloned().collect();
        others.extend(self.kept.lock().unwrap_or_else(PoisonError::into_inner).values().cloned());
        self.work.iter().chain([&self.monitoring]).chain(&self.durable).cloned().chain(others)
    }
}

/// The servers behind the store.
#[derive(Debug)]
pub enum Servers {
    /// One server, or whichever is the master.
    One(Arc<Node>),
    /// The nodes of a cluster.
    Cluster(Arc<Cluster>),
}

impl Servers {
    /// Sends commands that concern one key at once, and waits for their answers until `deadline`. One that the server
    /// refuses is in its place in the list.
    pub async fn pipeline(
        &self,
        lane: Lane,
        key: &str,
        commands: &[Cmd],
        deadline: Instant,
    ) -> Result<Vec<Answer>, Failure> {
        match self {
            Servers::One(node) => node.link(lane, key).pipeline(commands, deadline).await,
            Servers::Cluster(cluster) => cluster.pipeline(lane, key, commands, deadline).await,
        }
    }

    /// Sends commands about one key that each stand for themselves, at once; in their order, what became of each. Only what
    /// was certainly not carried out is sent again elsewhere, and never behind a later one that was carried out: the order
    /// stays.
    pub async fn each(
        &self,
        lane: Lane,
        key: &str,
        commands: &[Cmd],
        patience: Patience<'_>,
    ) -> Vec<Result<Value, Failure>> {
        match self {
            Servers::One(node) => match node.link(lane, key).pipeline(commands, patience).await {
                Ok(answers) => every_one(answers, commands.len()),
                Err(failure) => vec![Err(failure); commands.len()],
            },
            Servers::Cluster(cluster) => cluster.each(lane, key, commands, patience).await,
        }
    }

    /// Sends one command and waits for its answer until `deadline`.
    pub async fn command(
        &self,
        lane: Lane,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Value, Failure> {
        match self {
            Servers::One(node) => node.link(lane, key).command(command, deadline).await,
            Servers::Cluster(cluster) => {
                let answers =
                    Box::pin(cluster.pipeline(lane, key, std::slice::from_ref(command), deadline)).await?;
                first(answers)
            }
        }
    }

    /// Sends commands that each concern a key of their own, and waits for all answers until `deadline`; in the order
    /// of the commands. One that a server refuses is in its place in the list.
    pub async fn commands(
        &self,
        lane: Lane,
        commands: &[(String, Cmd)],
        deadline: Instant,
    ) -> Result<Vec<Answer>, Failure> {
        match self {
            Servers::One(node) => {
                let Some((key, _)) = commands.first() else { return Ok(Vec::new()) };
                let all: Vec<Cmd> = commands.iter().map(|(_, command)| command.clone()).collect();
                node.link(lane, key).pipeline(&all, deadline).await
            }
            Servers::Cluster(cluster) => cluster.commands(lane, commands, deadline).await,
        }
    }

    /// Of `keys` one for every master that is known, and that holds it; the first one if there is one server.
    pub fn one_for_each_master(&self, keys: impl Iterator<Item = String>) -> Vec<String> {
        match self {
            Servers::One(_) => keys.take(1).collect(),
            Servers::Cluster(cluster) => cluster.one_for_each_master(keys),
        }
    }

    /// Whether the last wait for replicas of a key's server came short.
    pub fn replicas_are_short(&self, key: &str) -> bool {
        match self {
            Servers::One(node) => node.replicas_are_short().load(Ordering::Relaxed),
            Servers::Cluster(cluster) => {
                cluster.known_node(key).is_some_and(|node| node.replicas_are_short().load(Ordering::Relaxed))
            }
        }
    }

    /// Remembers what the last wait for replicas of a key's server has come to.
    pub fn note_replicas(&self, key: &str, are_short: bool) {
        match self {
            Servers::One(node) => node.replicas_are_short().store(are_short, Ordering::Relaxed),
            Servers::Cluster(cluster) => {
                if let Some(node) = cluster.known_node(key) {
                    node.replicas_are_short().store(are_short, Ordering::Relaxed);
                }
            }
        }
    }

    /// Ends the command that blocks on a key's connection of [`Lane::Blocking`], as if its time were over; `false` if none
    /// does (yet: a command may be on its way).
    ///
    /// # Errors
    /// When a server does not answer, or does not let this user do it (`CLIENT|UNBLOCK`); the command ends in its own time.
    pub async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, Failure> {
        match self {
            Servers::One(node) => node.unblock(key, deadline).await,
            Servers::Cluster(cluster) => {
                // A node that is away must not keep the others from being asked.
                let (mut unblocked, mut trouble) = (false, None);
                for node in cluster.every_node() {
                    match node.unblock(key, deadline).await {
                        Ok(ended) => unblocked |= ended,
                        Err(failure) => trouble = Some(failure),
                    }
                }
                if let Some(failure) = trouble.filter(|_| !unblocked) {
                    return Err(failure);
                }
                Ok(unblocked)
            }
        }
    }

    /// Closes the connection of [`Lane::Blocking`] that a key has, as soon as no command is under way on it.
    pub fn end_blocking(&self, key: &str) {
        match self {
            Servers::One(node) => node.end_blocking(key),
            Servers::Cluster(cluster) => cluster.every_node().iter().for_each(|node| node.end_blocking(key)),
        }
    }

    /// Failures to connect no longer stand for the next requests.
    pub fn forget_failures(&self) {
        if let Servers::One(node) = self {
            node.links().for_each(|link| link.forget_failure());
        }
    }

    /// Connects to every master, or says what keeps it from that.
    pub async fn connect(&self, deadline: Instant) -> Result<(), LinkError> {
        match self {
            Servers::One(node) => node.link(Lane::Work, "").connect(deadline).await,
            Servers::Cluster(cluster) => cluster.connect(deadline).await,
        }
    }
}

/// The answers to so many commands; those that lack are unknown.
pub(crate) fn every_one(answers: Vec<Answer>, count: usize) -> Vec<Result<Value, Failure>> {
    let lacking = || Err(Failure::Unknown(LinkError::Unexpected("fewer answers than commands".to_owned())));
    let answers = answers.into_iter().map(|answer| answer.map_err(Failure::Refused));
    answers.chain(std::iter::repeat_with(lacking)).take(count).collect()
}

/// The answer to the only command of a pipeline.
fn first(answers: Vec<Answer>) -> Result<Value, Failure> {
    match answers.into_iter().next() {
        Some(Ok(value)) => Ok(value),
        Some(Err(refusal)) => Err(Failure::Refused(refusal)),
        None => Err(Failure::Unknown(LinkError::Unexpected("fewer answers than commands".to_owned()))),
    }
}

/// The node of a fixed address.
pub(crate) fn fixed(dialer: &Arc<Dialer>, endpoint: Endpoint, connections: usize) -> Node {
    Node::new(dialer, &Target::Server(endpoint), connections)
}
