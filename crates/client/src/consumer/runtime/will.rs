//! Keeps a last will with the coordinator that serves the member's heartbeats (protocol: "Last will").
//!
//! Like an [MQTT will], it is left with the server in advance and executed when its connection
//! ends: it frees the member's shards. Unlike in MQTT, a network failure does not count, because a
//! member that is cut off may still run handlers. Only the FIN at the end of its process does.
//!
//! [MQTT will]: https://docs.oasis-open.org/mqtt/mqtt/v5.0/os/mqtt-v5.0-os.html#_Toc3901040

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rsc_protocol::backoff::{Backoff, jitter};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::member::Member;
use crate::consumer::incarnation::Incarnation;
use crate::transport::will::{OpenWill, WillConnector, WillError};

/// The time for one attempt, from the name lookup to the response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const REFUSED_RETRY_DELAY: Duration = Duration::from_mins(10);

/// Starts the task that keeps the will until the member has terminated and retains no key. Call it before
/// the first heartbeat.
pub(super) fn spawn(member: &Arc<Member>, incarnation: &Arc<Incarnation>, connector: WillConnector) {
    let keeper = WillKeeper {
        member: Arc::clone(member),
        incarnation: Arc::clone(incarnation),
        confirmations: incarnation.confirmations(),
        connector,
        will: None,
        has_warned: false,
    };
    let owner = Arc::clone(member);
    tokio::spawn(member.supervise("will", async move {
        tokio::select! {
            _ = owner.work_ended() => {}
            () = keeper.run() => {}
        }
    }));
}

struct WillKeeper {
    member: Arc<Member>,
    incarnation: Arc<Incarnation>,
    confirmations: watch::Receiver<()>,
    connector: WillConnector,
    will: Option<OpenWill>,
    /// Whether the log says that the member has no will.
    has_warned: bool,
}

impl WillKeeper {
    async fn run(mut self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        // The first `OK` may already have arrived.
        let _ = self.confirmations.changed().await;
        loop {
            let instance = self.member.coordinator.instance();
            let attempt =
                timeout(ATTEMPT_TIMEOUT, register(&self.member, &self.incarnation, &self.connector));
            match attempt.await.unwrap_or_else(|elapsed| Err(WillError::failed(elapsed))) {
                Ok(will) => {
                    let since = Instant::now();
                    self.hold(will, instance).await;
                    // A coordinator at its connection limit soon closes a will again.
                    if since.elapsed() >= MAX_BACKOFF {
                        backoff.reset();
                    }
                }
                Err(error @ WillError::Refused(_)) => {
                    self.warn_once(&error);
                    let moved = heartbeats_moved(&self.member, &mut self.confirmations, instance);
                    let _ = timeout(REFUSED_RETRY_DELAY, moved).await;
                    continue;
                }
                // The heartbeats report an outage. Only a failure that lasts is news.
                Err(error) if backoff.delay_after(backoff.retries()) == MAX_BACKOFF => self.warn_once(&error),
                Err(error) => {
                    log!(debug, self.member.context.group, %error, "failed to set up crash detection")
                }
            }
            if self.member.is_terminated() {
                // No heartbeat finds another instance any more.
                self.member.coordinator.fail_over(instance);
            }
            tokio::select! {
                () = sleep(jitter(backoff.next_delay(), rand::random())) => {}
                () = next_confirmation(&mut self.confirmations) => {}
            }
        }
    }

    /// Keeps `will` until it ends or the heartbeats move to another instance, because the one that has
    /// it may then be hanging.
    async fn hold(&mut self, will: OpenWill, instance: usize) {
        let member = &self.member;
        if std::mem::take(&mut self.has_warned) {
            log!(info, member.context.group, consumer = member.id(), "crash detection is on");
        } else {
            log!(debug, member.context.group, consumer = member.id(), "crash detection is on");
        }
        self.incarnation.has_will.store(true, Ordering::Relaxed);
        tokio::select! {
            () = self.will.insert(will).ended() => {}
            () = heartbeats_moved(member, &mut self.confirmations, instance) => {}
        }
        self.incarnation.has_will.store(false, Ordering::Relaxed);
        self.will = None;
    }

    fn warn_once(&mut self, error: &WillError) {
        if !std::mem::replace(&mut self.has_warned, true) {
            let member = &self.member;
            log!(
                warn,
                member.context.group,
                consumer = member.id(),
                %error,
                "crash detection is off; after a crash the shards wait until this consumer times out"
            );
        }
    }
}

impl Drop for WillKeeper {
    /// A consumer that ends without leaving keeps its shards for one lease, because its handlers may
    /// still be running. If the process ends sooner, as after a panic in `main`, the will frees them.
    fn drop(&mut self) {
        if let Some(will) = &self.will
            && self.incarnation.may_own_shards()
        {
            will.keep_for(self.member.context.lease.duration());
        }
    }
}

async fn register(
    member: &Member,
    incarnation: &Incarnation,
    connector: &WillConnector,
) -> Result<OpenWill, WillError> {
    let request = member.coordinator.will_request(member.id(), ATTEMPT_TIMEOUT).await;
    connector.open(request.map_err(WillError::failed)?, &incarnation.secret).await
}

async fn next_confirmation(confirmations: &mut watch::Receiver<()>) {
    confirmations.mark_unchanged();
    // The keeper's incarnation has the sender, so the channel stays open.
    let _ = confirmations.changed().await;
}

/// Waits until a heartbeat succeeds at another instance than `instance`.
async fn heartbeats_moved(member: &Member, confirmations: &mut watch::Receiver<()>, instance: usize) {
    loop {
        next_confirmation(confirmations).await;
        if member.coordinator.instance() != instance {
            return;
        }
    }
}
