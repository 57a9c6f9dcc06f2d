//! Writes that count only once replicas have confirmed them (ADR 0018).
//!
//! `WAIT` covers the writes of its own connection and blocks that connection, so the waits of
//! concurrent callers would add up. Each server therefore has one *round* in flight: a pipeline with
//! the commands of all callers that were ready, followed by one `WAIT`.
//!
//! Behind sentinels, a round also needs every [in-sync replica](super::in_sync), and ends with `INFO`.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::in_sync::MasterInfo;
use super::reconnect::{Connection, Deadlines, Reply, Target};
use super::replica_watch::ReplicaWatch;
use crate::error::{Cause, CommandError, ErrorDetail, RedisClientError, ReplicationError};

/// How often the in-sync replicas are refreshed between rounds.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The arguments of `WAIT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaWait {
    /// The least number of replicas that must confirm a write. With 0, no `WAIT` is sent. Otherwise a
    /// master behind sentinels also needs every in-sync replica (protocol: "In-sync replicas").
    pub replicas: u32,
    /// How long the server waits for them.
    pub timeout: Duration,
}

impl ReplicaWait {
    /// Waits for a quarter of `command_timeout`, which leaves time for the round ahead.
    #[must_use]
    pub fn new(replicas: u32, command_timeout: Duration) -> Self {
        ReplicaWait { replicas, timeout: command_timeout / 4 }
    }

    fn command(self) -> Cmd {
        // A timeout of 0 would block forever.
        let timeout_ms = u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX).max(1);
        redis::cmd("WAIT").arg(self.replicas).arg(timeout_ms).to_owned()
    }

    /// Interprets the reply to `WAIT`.
    fn check(self, reply: Option<&Reply>, in_sync_replicas: u32) -> Result<(), ReplicationError> {
        let required = self.replicas.max(in_sync_replicas);
        let confirmed = match reply {
            Some(Ok(Value::Int(count))) => u32::try_from(*count).unwrap_or(0),
            Some(Err(error)) if error.rules_out_wait() => {
                return Err(ReplicationError::WaitUnavailable(Box::new(error.clone())));
            }
            // For example, the server became a replica while it waited.
            _ => 0,
        };
        if confirmed < required {
            return Err(ReplicationError::Shortfall { required, confirmed });
        }
        Ok(())
    }
}

/// The result of [`send_replicated`](crate::RedisClient::send_replicated).
#[derive(Debug)]
pub struct Replicated {
    /// The primary's reply to each command.
    pub replies: Vec<Result<Value, CommandError>>,
    /// Set if a failover may still undo the commands that succeeded.
    pub unconfirmed: Option<ReplicationError>,
}

impl Replicated {
    /// Returns one result per command, in which an unconfirmed success is a lost reply.
    ///
    /// Such a result is [`CommandError::Unknown`], and its error has a
    /// [`replication_error`](crate::RedisClientError::replication_error).
    #[must_use]
    pub fn into_results(self) -> Vec<Result<Value, CommandError>> {
        let Some(error) = self.unconfirmed else { return self.replies };
        let lost = CommandError::Unknown(error.into());
        self.replies.into_iter().map(|reply| reply.and_then(|_| Err(lost.clone()))).collect()
    }
}

/// One caller's replies from one server.
#[derive(Debug)]
pub(crate) struct NodeReplies {
    pub(crate) replies: Result<Vec<Reply>, CommandError>,
    pub(crate) unconfirmed: Option<ReplicationError>,
}

impl From<Result<Vec<Reply>, CommandError>> for NodeReplies {
    fn from(replies: Result<Vec<Reply>, CommandError>) -> Self {
        NodeReplies { replies, unconfirmed: None }
    }
}

/// Sends the replicated writes to one server, on a connection of their own.
#[derive(Debug)]
pub(crate) struct Rounds {
    pub(crate) connection: Arc<Connection>,
    queue: Mutex<Queue>,
    /// Only for a master behind sentinels. It starts with the first round.
    watch: Option<ReplicaWatch>,
}

#[derive(Debug, Default)]
struct Queue {
    requests: Vec<Request>,
    next_id: u64,
    /// Whether a task is sending rounds. It ends when no request is left.
    has_sender: bool,
}

#[derive(Debug)]
struct Request {
    id: u64,
    commands: Vec<Cmd>,
    wait: ReplicaWait,
    send_by: Instant,
    /// `send_by` on a clock that keeps running while the machine is suspended.
    send_by_wall_clock: SystemTime,
    deadline: Instant,
    max_silence: Option<Duration>,
    reply: oneshot::Sender<NodeReplies>,
}

impl Request {
    fn time_to_send(&self) -> Duration {
        let by_wall_clock = self.send_by_wall_clock.duration_since(SystemTime::now()).unwrap_or_default();
        self.send_by.saturating_duration_since(Instant::now()).min(by_wall_clock)
    }

    fn finish(self, replies: NodeReplies) {
        // The caller may have given up.
        drop(self.reply.send(replies));
    }
}

impl Rounds {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        let watch = match connection.target() {
            Target::Master(sentinels) => Some(ReplicaWatch::new(Arc::clone(sentinels))),
            Target::Server(_) => None,
        };
        Rounds { connection, queue: Mutex::default(), watch }
    }

    /// Sends `commands` in the next round.
    pub(crate) async fn send(
        self: &Arc<Self>,
        commands: Vec<Cmd>,
        wait: ReplicaWait,
        deadlines: Deadlines<'_>,
    ) -> NodeReplies {
        let Some(send_by) = deadlines.send_deadline() else { return self.too_late() };
        let (reply, mut receiver) = oneshot::channel();
        let mut request = Request {
            id: 0,
            commands,
            wait,
            send_by,
            send_by_wall_clock: SystemTime::now() + send_by.saturating_duration_since(Instant::now()),
            deadline: deadlines.deadline(),
            max_silence: deadlines.max_silence(),
            reply,
        };
        let (id, has_sender) = {
            let mut queue = self.queue.lock();
            queue.next_id += 1;
            request.id = queue.next_id;
            queue.requests.push(request);
            (queue.next_id, std::mem::replace(&mut queue.has_sender, true))
        };
        if !has_sender {
            // In a task, so that cancelling one caller does not lose the replies of the others.
            self.connection.runtime().spawn(Arc::clone(self).send_rounds());
        }

        let mut received = timeout_at(send_by, &mut receiver).await;
        if received.is_err() {
            if self.withdraw(id) {
                return self.too_late();
            }
            received = timeout_at(deadlines.deadline(), receiver).await;
        }
        let cause = match received {
            Ok(Ok(replies)) => return replies,
            Ok(Err(_)) => Cause::ShuttingDown,
            Err(_) => Cause::Request(std::io::Error::from(std::io::ErrorKind::TimedOut).into()),
        };
        Err(CommandError::Unknown(ErrorDetail::at(self.connection.target(), cause).unavailable())).into()
    }

    /// Removes a request from the queue. Returns `false` if a round has already taken it.
    fn withdraw(&self, id: u64) -> bool {
        let mut queue = self.queue.lock();
        let position = queue.requests.iter().position(|request| request.id == id);
        position.map(|position| queue.requests.remove(position)).is_some()
    }

    fn too_late(&self) -> NodeReplies {
        let detail = ErrorDetail::at(self.connection.target(), Cause::SendDeadline);
        Err(CommandError::NotSent(detail.unavailable())).into()
    }

    async fn send_rounds(self: Arc<Self>) {
        while let Some(deadline) = self.latest_deadline() {
            // Connect first, so that the requests are sent right after their deadlines are checked.
            let connected = self.prepare(deadline).await;
            let queued = std::mem::take(&mut self.queue.lock().requests);
            let mut round = Vec::with_capacity(queued.len());
            for request in queued {
                match &connected {
                    Err(error) => request.finish(Err(CommandError::NotSent(error.clone())).into()),
                    Ok(()) if request.reply.is_closed() || request.time_to_send().is_zero() => {
                        request.finish(self.too_late());
                    }
                    Ok(()) => round.push(request),
                }
            }
            self.send_round(round).await;
        }
    }

    /// Connects, and finds out which replicas a round on this connection needs.
    async fn prepare(self: &Arc<Self>, deadline: Instant) -> Result<(), RedisClientError> {
        self.connection.connect(deadline).await?;
        let Some(watch) = &self.watch else { return Ok(()) };
        if !watch.is_started() {
            watch.start().await;
            self.connection.runtime().spawn(Self::refresh_between_rounds(Arc::downgrade(self)));
        }
        if watch.is_outdated(&self.connection) {
            watch.refresh(&self.connection).await;
        }
        Ok(())
    }

    /// Lets an idle client notice a replica that joins or disappears. Runs until `rounds` is dropped.
    // Boxed, because this future and that of `send_rounds` would otherwise be defined by each other.
    fn refresh_between_rounds(rounds: Weak<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                let Some(rounds) = rounds.upgrade() else { return };
                let Some(watch) = &rounds.watch else { return };
                let has_sender = std::mem::replace(&mut rounds.queue.lock().has_sender, true);
                if !has_sender {
                    watch.refresh(&rounds.connection).await;
                    rounds.send_rounds().await;
                }
            }
        })
    }

    /// Returns the latest deadline in the queue. If it is empty, the sending task must end.
    fn latest_deadline(&self) -> Option<Instant> {
        let mut queue = self.queue.lock();
        queue.has_sender = !queue.requests.is_empty();
        queue.requests.iter().map(|request| request.deadline).max()
    }

    async fn send_round(&self, mut round: Vec<Request>) {
        let Some(first) = round.first() else { return };
        let mut wait = first.wait;
        let mut deadline = first.deadline;
        for request in &round {
            wait.replicas = wait.replicas.max(request.wait.replicas);
            wait.timeout = wait.timeout.min(request.wait.timeout);
            deadline = deadline.max(request.deadline);
        }
        let max_silence = round.iter().filter_map(|request| request.max_silence).min();
        // A connection that waits must not look like one that was dropped.
        wait.timeout = max_silence.map_or(wait.timeout, |limit| wait.timeout.min(limit / 2));
        let sent_at = Instant::now();
        if let Some((in_sync_replicas, limit)) = self.watch.as_ref().map(|watch| watch.plan_wait(sent_at))
            && in_sync_replicas > wait.replicas
        {
            wait = ReplicaWait { replicas: in_sync_replicas, timeout: wait.timeout.min(limit) };
        }

        let counts: Vec<usize> = round.iter().map(|request| request.commands.len()).collect();
        let mut commands: Vec<Cmd> =
            round.iter_mut().flat_map(|request| request.commands.drain(..)).collect();
        let own_commands_start = commands.len();
        commands.push(wait.command());
        commands.extend(self.watch.as_ref().map(|_| MasterInfo::command()));
        let send_budget = || round.iter().map(Request::time_to_send).min().unwrap_or_default();
        let deadlines = Deadlines::with_send_budget(&send_budget, deadline).with_max_silence(max_silence);
        let result = self.connection.pipeline(&commands, deadlines).await;

        let mut replies = match result {
            Ok(replies) => replies,
            Err(failure) => {
                round.into_iter().for_each(|request| request.finish(Err(failure.clone()).into()));
                return;
            }
        };
        let mut own_replies = replies.split_off(own_commands_start.min(replies.len())).into_iter();
        let wait_reply = own_replies.next();
        // `WAIT` counts any replica. One that is new to the set must not stand in for a missing one.
        if let Some((watch, info)) = self.watch.as_ref().zip(own_replies.next()) {
            watch.observe(info, sent_at);
        }
        let in_sync_replicas = self.watch.as_ref().map_or(0, ReplicaWatch::required);
        let mut replies = replies.into_iter();
        for (request, count) in round.into_iter().zip(counts) {
            let unconfirmed = request.wait.check(wait_reply.as_ref(), in_sync_replicas).err();
            request.finish(NodeReplies { replies: Ok(replies.by_ref().take(count).collect()), unconfirmed });
        }
    }
}
