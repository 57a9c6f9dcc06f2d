//! Executes those of the core's actions that wait: its timer, its requests and the application's callbacks.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rsc_consumer_core::{CallId, Callback, Event, Request, RequestId, SessionId};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, Sleep, sleep};

use super::callbacks::{Interrupted, run_isolated};
use super::member::Member;
use crate::consumer::io::arrivals::Subscription;
use crate::consumer::io::shard::ShardIo;

/// Timers stop while the machine is suspended but the core's clock does not, so tick regularly.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// Work for the background task. Most variants are the core's actions of the same name.
pub(super) enum Job {
    WakeAt(Duration),
    /// The timer has expired, or another consumer of the process has woken this one.
    Tick,
    Send(RequestId, Box<Request>, Arc<ShardIo>),
    Abort(RequestId),
    RunCallback(SessionId, Callback, Arc<ShardIo>),
    CancelCallback(SessionId),
    StartWatching(SessionId, Arc<ShardIo>),
    StopWatching(SessionId),
    /// A call was cancelled whose handler cannot be asked to stop.
    ConfirmCancellation(CallId),
    /// The core has panicked.
    AbortMember,
}

struct Background {
    member: Arc<Member>,
    timer: Pin<Box<Sleep>>,
    is_timer_set: bool,
    /// Each task returns its request, if it has one.
    tasks: JoinSet<Option<RequestId>>,
    requests: HashMap<RequestId, AbortHandle>,
    /// Cancels the last callback of a session.
    callbacks: HashMap<SessionId, oneshot::Sender<()>>,
    watched: HashMap<SessionId, Watched>,
}

/// A shard that is being read.
struct Watched {
    arrivals: Arc<Subscription>,
    cleanup: AbortHandle,
}

/// Runs for as long as the consumer's runtime does.
pub(super) async fn run(member: Arc<Member>, mut jobs: UnboundedReceiver<Job>) {
    let mut background = Background {
        member,
        timer: Box::pin(sleep(Duration::ZERO)),
        is_timer_set: false,
        tasks: JoinSet::new(),
        requests: HashMap::new(),
        callbacks: HashMap::new(),
        watched: HashMap::new(),
    };
    loop {
        tokio::select! {
            Some(job) = jobs.recv() => background.start(job),
            Some(ended) = background.tasks.join_next() => match ended {
                Ok(Some(request)) => drop(background.requests.remove(&request)),
                Err(error) if error.is_panic() => background.member.fail("request"),
                Ok(None) | Err(_) => {}
            },
            () = &mut background.timer, if background.is_timer_set => {
                background.is_timer_set = false;
                background.start(Job::Tick);
            }
        }
    }
}

impl Background {
    fn start(&mut self, job: Job) {
        let member = &self.member;
        match job {
            Job::WakeAt(time) => {
                let delay = time.saturating_sub(member.context.clock.now());
                self.timer.as_mut().reset(Instant::now() + delay.min(MAX_SLEEP));
                self.is_timer_set = true;
            }
            Job::Tick => member.driver.handle(Event::Tick),
            Job::ConfirmCancellation(call) => member.driver.handle(Event::CancellationDelivered(call)),
            Job::AbortMember => member.fail("core"),
            Job::Send(id, request, shard) => {
                let driver = Arc::clone(&member.driver);
                let arrivals = self.watched.get(&id.session).map(|watched| Arc::clone(&watched.arrivals));
                let task = self.tasks.spawn(async move {
                    let answer = shard.execute(&request, arrivals.as_deref()).await;
                    driver.handle(Event::Answered(id, answer));
                    Some(id)
                });
                self.requests.insert(id, task);
            }
            Job::Abort(id) => self.requests.remove(&id).iter().for_each(AbortHandle::abort),
            Job::RunCallback(session, callback, shard) => {
                let (cancel, cancelled) = oneshot::channel();
                self.callbacks.insert(session, cancel);
                let member = Arc::clone(member);
                self.tasks.spawn(async move {
                    invoke(&member, &shard, callback, cancelled).await;
                    member.driver.handle(Event::CallbackEnded(session));
                    None
                });
            }
            Job::CancelCallback(session) => drop(self.callbacks.remove(&session)),
            Job::StartWatching(session, shard) => {
                let arrivals = Arc::new(Subscription::new(&member.context, &shard.lease.stream_key));
                let cleanup = self.tasks.spawn(async move {
                    shard.remove_idle_consumers().await;
                    None
                });
                self.watched.insert(session, Watched { arrivals, cleanup });
            }
            Job::StopWatching(session) => {
                self.callbacks.remove(&session);
                if let Some(watched) = self.watched.remove(&session) {
                    watched.cleanup.abort();
                }
            }
        }
    }
}

/// Runs a callback on the application's runtime until it returns, or the sender of `cancelled` is dropped.
async fn invoke(member: &Member, shard: &ShardIo, event: Callback, cancelled: oneshot::Receiver<()>) {
    let Some(callback) = (member.listener)(event, &shard.lease) else { return };
    let group = &member.context.group;
    let shard = &shard.lease.stream_key;
    let mut task = member.context.application.spawn(run_isolated(Arc::clone(&member.driver), callback));
    tokio::select! {
        result = &mut task => if let Ok(Err(Interrupted::Panicked(panic))) = result {
            log!(error, group, shard, ?event, panic, "callback panicked");
        },
        _ = cancelled => {
            task.abort();
            log!(error, group, shard, ?event, "callback timed out and was cancelled");
        }
    }
}
