//! Pins the actix 0.13 behaviour that the design depends on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use actix::{
    Actor, ActorContext, ActorFutureExt, Arbiter, ArbiterHandle, AsyncContext, Context, Handler, Message,
    WrapFuture,
};
use tokio::sync::{mpsc, oneshot};

/// Runs a test inside an actix system, and fails it after a generous timeout.
fn in_system(test: impl Future<Output = ()>) {
    let test = async { tokio::time::timeout(Duration::from_secs(100), test).await };
    actix::System::new().block_on(test).expect("the test timed out");
}

#[derive(Message)]
#[rtype(result = "()")]
struct Note(u32);

#[derive(Message)]
#[rtype(result = "()")]
struct Panic;

#[derive(Message)]
#[rtype(result = "()")]
struct StartWork(oneshot::Receiver<()>);

/// Reports the order in which it handles events.
struct Recorder {
    seen: mpsc::UnboundedSender<String>,
    ended: Arc<AtomicUsize>,
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.ended.fetch_add(1, Ordering::SeqCst);
    }
}

impl Actor for Recorder {
    type Context = Context<Self>;

    fn stopped(&mut self, _: &mut Self::Context) {
        let _closed = self.seen.send("stopped".to_owned());
    }
}

impl Handler<Note> for Recorder {
    type Result = ();
    fn handle(&mut self, Note(number): Note, _: &mut Self::Context) {
        let _closed = self.seen.send(format!("note {number}"));
    }
}

impl Handler<Panic> for Recorder {
    type Result = ();
    fn handle(&mut self, _: Panic, _: &mut Self::Context) {
        panic!("injected panic");
    }
}

impl Handler<StartWork> for Recorder {
    type Result = ();
    fn handle(&mut self, StartWork(work): StartWork, ctx: &mut Self::Context) {
        ctx.spawn(work.into_actor(self).map(|_, actor, ctx| {
            let _closed = actor.seen.send("work done".to_owned());
            ctx.stop();
        }));
    }
}

fn recorder(
    arbiter: &ArbiterHandle,
) -> (actix::Addr<Recorder>, mpsc::UnboundedReceiver<String>, Arc<AtomicUsize>) {
    let (seen, events) = mpsc::unbounded_channel();
    let ended = Arc::new(AtomicUsize::new(0));
    let counter = ended.clone();
    let actor = Recorder::start_in_arbiter(arbiter, move |_| Recorder { seen, ended: counter });
    (actor, events, ended)
}

#[test]
fn spawned_future_does_not_block_messages() {
    in_system(async {
        let (actor, mut events, _) = recorder(&Arbiter::new().handle());
        let (done, work) = oneshot::channel();
        actor.do_send(StartWork(work));
        actor.do_send(Note(1));
        assert_eq!(events.recv().await.unwrap(), "note 1", "handled while the future is pending");
        done.send(()).unwrap();
        assert_eq!(events.recv().await.unwrap(), "work done");
        assert_eq!(events.recv().await.unwrap(), "stopped");
    });
}

#[test]
fn mailbox_is_drained_before_futures() {
    in_system(async {
        let arbiter = Arbiter::new().handle();
        let (actor, mut events, _) = recorder(&arbiter);
        let (done, work) = oneshot::channel();
        actor.do_send(StartWork(work));
        actor.do_send(Note(0));
        assert_eq!(events.recv().await.unwrap(), "note 0");
        // Block the arbiter, complete the future, and only then send the messages.
        let (release, held) = std::sync::mpsc::channel::<()>();
        let (blocked, is_blocked) = oneshot::channel();
        arbiter.spawn_fn(move || {
            let _sent = blocked.send(());
            let _released = held.recv();
        });
        is_blocked.await.unwrap();
        done.send(()).unwrap();
        for number in 1..=100 {
            actor.do_send(Note(number));
        }
        release.send(()).unwrap();
        for number in 1..=100 {
            assert_eq!(events.recv().await.unwrap(), format!("note {number}"));
        }
        assert_eq!(events.recv().await.unwrap(), "work done", "the reason requests use the inbox");
    });
}

#[test]
fn do_send_ignores_inbox_capacity() {
    in_system(async {
        let arbiter = Arbiter::new().handle();
        let (actor, mut events, _) = recorder(&arbiter);
        let (release, held) = std::sync::mpsc::channel::<()>();
        let (blocked, is_blocked) = oneshot::channel();
        arbiter.spawn_fn(move || {
            let _sent = blocked.send(());
            let _released = held.recv();
        });
        is_blocked.await.unwrap();
        let mut taken = 0;
        while actor.try_send(Note(taken)).is_ok() {
            taken += 1;
            assert!(taken < 100, "the default capacity is small");
        }
        actor.do_send(Note(taken));
        release.send(()).unwrap();
        for number in 0..=taken {
            assert_eq!(events.recv().await.unwrap(), format!("note {number}"));
        }
    });
}

#[test]
fn panic_drops_actor_but_not_arbiter() {
    in_system(async {
        let arbiter = Arbiter::current();
        let (actor, mut events, ended) = recorder(&arbiter);
        actor.do_send(Note(1));
        assert_eq!(events.recv().await.unwrap(), "note 1");
        actor.do_send(Panic);
        while events.recv().await.is_some() {}
        assert_eq!(ended.load(Ordering::SeqCst), 1);
        assert!(!actor.connected());
        actor.do_send(Note(2));
        let (other, mut other_events, _) = recorder(&arbiter);
        other.do_send(Note(3));
        assert_eq!(other_events.recv().await.unwrap(), "note 3");
    });
}

#[test]
fn system_stop_does_not_wait_for_arbiters() {
    let finished = Arc::new(AtomicBool::new(false));
    let seen = finished.clone();
    in_system(async move {
        let arbiter = Arbiter::new();
        let (started, is_started) = oneshot::channel();
        arbiter.spawn(async move {
            let _sent = started.send(());
            std::future::pending::<()>().await;
            seen.store(true, Ordering::SeqCst);
        });
        is_started.await.unwrap();
    });
    assert!(!finished.load(Ordering::SeqCst), "the reason shutdown tracks every actor");
}
