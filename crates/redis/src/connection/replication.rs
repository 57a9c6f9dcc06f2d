//! Writes that count only once replicas have confirmed them (ADR 0018).
//!
//! `WAIT` covers the writes of its own connection and blocks that connection, so the waits of
//! concurrent callers would add up. Each server therefore has one *round* in flight: a pipeline with
//! the commands of all callers that were ready, followed by one short `WAIT` and `INFO`.
//!
//! A write that a slow replica has not confirmed stays for the next rounds, and is not sent again. One
//! long `WAIT` would delay all other callers, and hide the loss of a replica or of the connection.
//! Before Redis 7.2, a later `WAIT` also waits for everything that other clients have written since, so
//! the replicas' offsets in `INFO` confirm such a write too.
//!
//! A caller that was just answered usually has its next write ready a moment later. A round that started at
//! once would make that write wait for two, so a shared round is followed by a short [pause](Rounds::pause).
//!
//! A write needs every [in-sync replica](super::in_sync), and at least the minimum of its policy.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

use super::master_info::{MasterInfo, Position};
use super::reconnect::{Connection, Deadlines, Reply};
use super::replica_policy::{Placement, ReplicaPolicy, ReplicaWait};
use super::replica_watch::{Inquiry, Purpose, Reason, ReplicaWatch, Status, Wait};
use super::witness::Witness;
use crate::error::{Cause, CommandError, ErrorDetail, RedisClientError, ReplicationError};

/// How often the in-sync replicas are refreshed between rounds.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// How long a caller whose time is up waits for the last round, which tells it what was missing.
const LAST_ROUND_GRACE: Duration = Duration::from_millis(200);

/// A shorter round does not wait for other threads, because the timer's next tick can be a millisecond away.
const MIN_ROUND_FOR_TIMER: Duration = Duration::from_millis(4);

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
    pub(super) watch: ReplicaWatch,
    /// The number of responsive replicas after the last round. Before the first, enough are assumed.
    responsive_replicas: AtomicUsize,
    /// True while a pause waits for other threads.
    is_pausing: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Queue {
    requests: Vec<Request>,
    next_id: u64,
    /// Whether a task is sending rounds. It ends when no request is left.
    has_sender: bool,
}

/// Lets the next request start another sending task if this one panics.
struct SenderGuard<'a>(&'a Rounds);

impl Drop for SenderGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.queue.lock().has_sender = false;
            self.0.is_pausing.send_replace(false);
        }
    }
}

#[derive(Debug)]
struct Request {
    id: u64,
    commands: Vec<Cmd>,
    /// See [`ReplicaPolicy::minimum`].
    minimum: u32,
    /// When the caller stops waiting for the replicas.
    confirm_by: Instant,
    /// How long the master may take to answer one round.
    reply_timeout: Duration,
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

    /// Returns whether this many responsive replicas can still confirm the request, however slow they are.
    fn can_be_confirmed_by(&self, responsive_replicas: usize) -> bool {
        usize::try_from(self.minimum).is_ok_and(|minimum| minimum <= responsive_replicas)
    }

    /// Returns the longest `WAIT` that the request allows in a round that starts at `now`.
    fn max_wait(&self, usual: Duration, responsive_replicas: usize, now: Instant) -> Duration {
        let longest = self.reply_timeout / 4;
        let wait = if self.can_be_confirmed_by(responsive_replicas) { usual.min(longest) } else { longest };
        // A connection that waits must not look like one that was dropped.
        let wait = self.max_silence.map_or(wait, |limit| wait.min(limit / 2));
        wait.min(self.confirm_by.saturating_duration_since(now))
    }

    fn finish(self, replies: NodeReplies) {
        // The caller may have given up.
        drop(self.reply.send(replies));
    }
}

/// A request that the master has executed, and that waits for the replicas.
struct Written {
    request: Request,
    replies: Vec<Reply>,
    /// The [generation](Connection::generation) of the connection that has carried it.
    generation: u64,
    /// The master's position after the request. `None` during its own round, and without `INFO`.
    position: Option<Position>,
    /// The result of the last round that could have confirmed the request.
    unconfirmed: Option<ReplicationError>,
}

impl Written {
    fn finish(self) {
        self.request.finish(NodeReplies { replies: Ok(self.replies), unconfirmed: self.unconfirmed });
    }
}

/// The replies to a round's `WAIT` and `INFO`.
struct Confirmations<'a> {
    generation: u64,
    status: &'a Status,
    /// `None` if `INFO` is denied, or the server is no master.
    master: Option<MasterInfo<'a>>,
    /// It has seen that `INFO`.
    watch: &'a ReplicaWatch,
}

impl Confirmations<'_> {
    /// Returns whether the round has used the connection and the master that executed `written`.
    fn cover(&self, written: &Written) -> bool {
        let is_same_master = match (&self.master, &written.position) {
            (Some(master), Some(position)) => master.has_produced(position),
            _ => true,
        };
        is_same_master && self.generation == written.generation
    }

    /// Returns the result of `WAIT`. It fails if the server has become a replica, for example.
    fn wait_count(&self) -> Option<usize> {
        match self.status.wait {
            // No replica was known before the round.
            None => self.master.as_ref().map(|_| 0),
            Some(_) => self.status.wait_count(),
        }
    }

    /// Checks that enough replicas have a write that the round [covers](Self::cover).
    fn check(&self, written: &Written) -> Result<(), ReplicationError> {
        let configured = written.request.minimum;
        if let Some(Err(error)) = &self.status.wait
            && error.rules_out_wait()
        {
            // A server without `WAIT` must stay usable, unless the operator has asked for a minimum.
            let error = ReplicationError::WaitUnavailable(Box::new(error.clone()));
            return if configured == 0 { Ok(()) } else { Err(error) };
        }
        let wait_count = self.wait_count().unwrap_or(0);
        let (in_sync, confirmed) =
            self.watch.count_replicas(self.master.as_ref(), wait_count, written.position.as_ref());
        let [in_sync, confirmed] = [in_sync, confirmed].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let required = configured.max(in_sync);
        if confirmed >= required {
            return Ok(());
        }
        let slow_replicas =
            self.master.as_ref().map(|master| master.slow_replicas(written.position.as_ref()));
        let slow_replicas = slow_replicas.unwrap_or_default();
        Err(ReplicationError::Shortfall { required, configured, confirmed, slow_replicas })
    }
}

impl Rounds {
    pub(super) fn new(connection: Connection, witness: Witness) -> Self {
        let connection = Arc::new(connection);
        let watch = ReplicaWatch::new(witness);
        Rounds {
            connection,
            queue: Mutex::default(),
            watch,
            responsive_replicas: usize::MAX.into(),
            is_pausing: watch::Sender::new(false),
        }
    }

    /// Starts to watch the master if `policy` asks for that, and returns whether its writes need a round.
    pub(super) fn engage(self: &Arc<Self>, policy: &ReplicaPolicy, placement: &impl Placement) -> bool {
        if *policy == ReplicaPolicy::Never {
            return false;
        }
        if !self.watch.is_running() {
            let Some(reason) = reason_to_watch(policy, placement) else { return false };
            if self.watch.start(reason) {
                self.connection.runtime().spawn(Self::poll_between_rounds(Arc::downgrade(self)));
            }
        }
        policy.minimum() > 0 || self.watch.holds_writes()
    }

    /// Sends `commands` in the next round.
    pub(crate) async fn send(
        self: &Arc<Self>,
        commands: Vec<Cmd>,
        wait: ReplicaWait<'_>,
        deadlines: Deadlines<'_>,
    ) -> NodeReplies {
        let Some(send_by) = deadlines.send_deadline() else { return self.too_late() };
        let (reply, mut receiver) = oneshot::channel();
        let now = Instant::now();
        let confirm_by = now + wait.timeout;
        let mut request = Request {
            id: 0,
            commands,
            minimum: wait.policy.minimum(),
            confirm_by,
            reply_timeout: deadlines.deadline().saturating_duration_since(now),
            send_by,
            send_by_wall_clock: SystemTime::now() + send_by.saturating_duration_since(now),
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
            received = timeout_at(deadlines.deadline().max(confirm_by + LAST_ROUND_GRACE), receiver).await;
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
        let _guard = SenderGuard(&self);
        let mut waiting = Vec::new();
        while let Some(deadline) = self.latest_deadline(&waiting) {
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
            if connected.is_err() {
                waiting.drain(..).for_each(Written::finish);
            }
            let callers = round.len();
            let sent_at = Instant::now();
            waiting = self.send_round(round, waiting).await;
            self.pause(callers, sent_at.elapsed()).await;
        }
    }

    /// Lets the `callers` of a round that has taken `round_time` queue their next writes.
    async fn pause(&self, callers: usize, round_time: Duration) {
        let is_shared = callers + self.queue.lock().requests.len() > 1;
        if !is_shared {
            return;
        }
        if round_time >= MIN_ROUND_FOR_TIMER {
            self.is_pausing.send_replace(true);
            sleep(Duration::from_micros(1)).await;
            self.is_pausing.send_replace(false);
        }
        // This returns once the other tasks of this thread, such as a producer's, have nothing left to do.
        yield_now().await;
    }

    /// Waits until the next round is about to take its requests, if the last one has just ended.
    pub(super) async fn end_of_pause(&self) {
        // The sender lives as long as `self`.
        drop(self.is_pausing.subscribe().wait_for(|is_pausing| !is_pausing).await);
    }

    /// Connects, and finds out which replicas a round on this connection needs.
    async fn prepare(&self, deadline: Instant) -> Result<(), RedisClientError> {
        let is_new_connection = self.watch.connect(&self.connection, deadline).await?;
        if is_new_connection {
            self.watch.refresh(&self.connection).await;
        }
        Ok(())
    }

    /// Lets an idle process notice a replica that joins or disappears, and inquires about a master in doubt.
    async fn poll_between_rounds(rounds: Weak<Self>) {
        let mut inquiry = Inquiry::default();
        while let Some(rounds) = rounds.upgrade() {
            if rounds.watch.is_poll_due() {
                rounds.watch.inquire(&mut inquiry, &rounds.connection).await;
                Arc::clone(&rounds).refresh_if_idle();
            }
            drop(rounds);
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    fn refresh_if_idle(self: Arc<Self>) {
        let has_sender = std::mem::replace(&mut self.queue.lock().has_sender, true);
        if !has_sender {
            // In a task, because rounds may follow without a pause, and the witness must be asked meanwhile.
            self.connection.runtime().clone().spawn(async move {
                self.watch.refresh(&self.connection).await;
                self.send_rounds().await;
            });
        }
    }

    /// Returns the latest deadline for the next round. If nothing is queued or `waiting`, the sending task
    /// must end.
    fn latest_deadline(&self, waiting: &[Written]) -> Option<Instant> {
        let mut queue = self.queue.lock();
        let deadline = reply_deadline(&queue.requests, waiting);
        queue.has_sender = deadline.is_some();
        deadline
    }

    /// Sends the commands of `round`, and returns the writes that go on waiting for the replicas.
    async fn send_round(&self, mut round: Vec<Request>, mut waiting: Vec<Written>) -> Vec<Written> {
        let Some(deadline) = reply_deadline(&round, &waiting) else { return Vec::new() };
        let sent_at = Instant::now();
        let responsive_before = self.responsive_replicas.load(Ordering::Relaxed);
        let requests = || round.iter().chain(waiting.iter().map(|written| &written.request));
        let purpose = if waiting.is_empty() { Purpose::FirstRound } else { Purpose::LaterRound };
        let for_set = self.watch.next_wait(purpose, &self.connection);
        let minimum = requests().map(|request| request.minimum).max().unwrap_or(0);
        let timeout =
            requests().map(|request| request.max_wait(for_set.timeout, responsive_before, sent_at)).min();
        let wait = Wait {
            replicas: for_set.replicas.max(usize::try_from(minimum).unwrap_or(usize::MAX)),
            timeout: timeout.unwrap_or_default(),
        };
        let max_silence = requests().filter_map(|request| request.max_silence).min();

        let counts: Vec<usize> = round.iter().map(|request| request.commands.len()).collect();
        let mut commands: Vec<Cmd> =
            round.iter_mut().flat_map(|request| request.commands.drain(..)).collect();
        let own_commands_start = commands.len();
        commands.extend(wait.commands());
        let send_budget = || {
            let time_to_send = round.iter().map(Request::time_to_send).min();
            time_to_send.unwrap_or_else(|| deadline.saturating_duration_since(Instant::now()))
        };
        let deadlines = Deadlines::with_send_budget(&send_budget, deadline).with_max_silence(max_silence);
        let result = self.connection.pipeline(commands, deadlines).await;

        let mut replies = match result {
            Ok(replies) => replies,
            Err(failure) => {
                round.into_iter().for_each(|request| request.finish(Err(failure.clone()).into()));
                waiting.into_iter().for_each(Written::finish);
                return Vec::new();
            }
        };
        let status = Status::new(wait, replies.split_off(own_commands_start.min(replies.len())), sent_at);
        let master = status.master();
        if own_commands_start > 0 {
            self.watch.note_write(&self.connection);
        }
        self.watch.observe(&status, master.as_ref(), &self.connection);
        // Only this task reopens the connection, so it is still the one that has carried the round.
        let generation = self.connection.generation();
        let confirmations = Confirmations { generation, status: &status, master, watch: &self.watch };
        let responsive = confirmations.master.as_ref().map_or(0, MasterInfo::responsive_replicas);
        self.responsive_replicas.store(responsive, Ordering::Relaxed);

        let mut replies = replies.into_iter();
        waiting.extend(round.into_iter().zip(counts).map(|(request, count)| Written {
            request,
            replies: replies.by_ref().take(count).collect(),
            generation: confirmations.generation,
            position: None,
            unconfirmed: None,
        }));
        // A write that has had only a short `WAIT` when the replicas stop responding still gets the long one.
        settle(waiting, &confirmations, responsive.max(responsive_before))
    }
}

/// Returns the deadline for the reply to a round that starts now, or `None` if no round is needed.
fn reply_deadline(new: &[Request], waiting: &[Written]) -> Option<Instant> {
    let now = Instant::now();
    let of_waiting = waiting.iter().map(|written| now + written.request.reply_timeout);
    new.iter().map(|request| request.deadline).chain(of_waiting).max()
}

/// Returns `None` if a process with `policy` need not watch the master at `placement`.
fn reason_to_watch(policy: &ReplicaPolicy, placement: &impl Placement) -> Option<Reason> {
    let (masters, requested_at) = match policy {
        ReplicaPolicy::Never => return None,
        ReplicaPolicy::Discovered { minimum } => {
            return Some(Reason::Discovery { minimum: usize::try_from(*minimum).unwrap_or(usize::MAX) });
        }
        ReplicaPolicy::Announced { masters, requested_at, .. } => (masters, *requested_at),
    };
    match masters.iter().find(|master| placement.owns(master.slot)) {
        Some(master) if master.replication_id.is_empty() && master.replicas == 0 => Some(Reason::Uncounted),
        Some(master) => Some(Reason::Announced(master.clone(), requested_at)),
        // After a reshard, the coordinator may name this master by a slot that it no longer has.
        None => (policy.minimum() > 0 || placement.has_replicas()).then_some(Reason::Uncounted),
    }
}

/// Answers the writes that are confirmed or have no reason to wait any longer. Returns the others.
fn settle(
    writes: Vec<Written>,
    confirmations: &Confirmations<'_>,
    responsive_replicas: usize,
) -> Vec<Written> {
    let now = Instant::now();
    let mut waiting = Vec::new();
    for mut written in writes {
        if !confirmations.cover(&written) {
            written.finish();
            continue;
        }
        written.unconfirmed = confirmations.check(&written).err();
        let request = &written.request;
        let has_time = now < request.confirm_by && !request.reply.is_closed();
        // Otherwise the caller should look for the server that has replaced this one.
        let is_master = confirmations.wait_count().is_some() && !confirmations.watch.is_isolated();
        let has_replicas = request.can_be_confirmed_by(responsive_replicas);
        if written.unconfirmed.is_some() && has_time && is_master && has_replicas {
            written.position =
                written.position.or_else(|| confirmations.master.as_ref().map(MasterInfo::position));
            waiting.push(written);
        } else {
            written.finish();
        }
    }
    waiting
}
