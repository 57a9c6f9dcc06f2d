//! Executes those of the core's actions that wait: its timer, its requests and the application's callbacks.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::callbacks::{Interrupted, run_isolated};
use super::member::Member;
use crate::consumer::core::{Callback, Event, Request, RequestId, SessionId};
use crate::consumer::io::arrivals::Subscription;
use crate::consumer::io::shard::ShardIo;

/// Work for the background task. Most variants are the core's actions of the same name.
pub(super) enum Job {
    WakeAt(Duration),
    /// Another consumer of the process has woken this one.
    Tick,
    Send(RequestId, Box<Request>, Arc<ShardIo>),
    Abort(RequestId),
    RunCallback(SessionId, Callback, Arc<ShardIo>),
    CancelCallback(SessionId),
    StartWatching(SessionId, Arc<ShardIo>),
    StopWatching(SessionId),
}

struct Background {
    member: Arc<Member>,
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
        tasks: JoinSet::new(),
        requests: HashMap::new(),
        callbacks: HashMap::new(),
        watched: HashMap::new(),
    };
    while AssertUnwindSafe(background.work(&mut jobs)).catch_unwind().await.is_err() {
        background.abort_member();
    }
}

impl Background {
    async fn work(&mut self, jobs: &mut UnboundedReceiver<Job>) {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut is_timer_set = false;
        loop {
            tokio::select! {
                job = jobs.recv() => match job {
                    Some(Job::WakeAt(time)) => {
                        let delay = time.saturating_sub(self.member.context.clock.now());
                        timer.as_mut().reset(Instant::now() + delay);
                        is_timer_set = true;
                    }
                    Some(job) => self.start(job),
                    None => return,
                },
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok(Some(request)) => drop(self.requests.remove(&request)),
                    Err(error) if error.is_panic() => self.abort_member(),
                    Ok(None) | Err(_) => {}
                },
                () = &mut timer, if is_timer_set => {
                    is_timer_set = false;
                    self.member.driver.handle(Event::Tick);
                }
            }
        }
    }

    /// If the member kept sending heartbeats after a panic, it could own a shard that it never reads.
    fn abort_member(&self) {
        log!(error, self.member.context.group, "shard task panicked; aborting member");
        self.member.abort();
    }

    fn start(&mut self, job: Job) {
        let member = &self.member;
        match job {
            Job::WakeAt(_) | Job::Tick => member.driver.handle(Event::Tick),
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
                let arrivals = Arc::new(member.arrivals.subscribe(&member.context, &shard.lease.stream_key));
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
    let mut task = member.context.application.spawn(run_isolated(callback));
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
